"""The headers and cookies that the built-in authentication plugins declare."""

from pathlib import Path

from lb.testing import make

PLUGINS = Path(__file__).parents[2] / "plugins"


def test_jwt_declares_its_header_and_its_cookie() -> None:
    config = {"algorithms": ["HS256"], "secret": "s" * 32, "header": "Assertion", "cookie": "pass"}
    plugin = make(PLUGINS / "jwt.py", config)

    assert (plugin.credential_headers, plugin.credential_cookies) == (("assertion",), ("pass",))


def test_forward_auth_declares_the_headers_that_may_identify_a_user() -> None:
    headers = {"headers": ["Accept", "User-Agent", "X-Code"], "backend_headers": ["X-Code", "X-User"]}
    plugin = make(PLUGINS / "forward_auth.py", {"url": "http://127.0.0.1:1/", **headers})

    assert plugin.credential_headers == ("x-code",)
    assert plugin.identity_headers == ("x-code", "x-user")
