"""rewrite: changing the path and host sent to the backend."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import ClientError, OperatorError
from lb.http.paths import normalise_path
from lb.testing import call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "rewrite.py"


@pytest.mark.parametrize(
    ("config", "target", "becomes"),
    [
        ({"strip_prefix": "/api"}, "/api/v1?x=1", "/v1?x=1"),
        ({"strip_prefix": "/api/"}, "/api", "/"),
        ({"strip_prefix": "/api"}, "/apis", "/apis"),
        ({"strip_prefix": "/api"}, "/api?q", "/?q"),
        ({"add_prefix": "/v2"}, "/a", "/v2/a"),
        ({"strip_prefix": "/a", "add_prefix": "/b"}, "/a/c", "/b/c"),
        ({"match": r"^/u/(\d+)(.*)", "to": r"/user?id=\1&rest=\2"}, "/u/7/x", "/user?id=7&rest=/x"),
        ({"match": "^/a$", "to": "/b?c=d&{query}"}, "/a?e", "/b?c=d&e"),
        ({"match": "^/no", "to": "/yes"}, "/other", "/other"),
        ({"match": "^/a/(.*)", "to": r"/\1"}, "/a/b", "/b"),
        ({"match": "^/a(/.*)", "to": r"/\1"}, "/a/b", "/b"),
        ({"match": "^/api/", "to": "/"}, "/%61pi/x", "/"),
        ({"strip_prefix": "/api"}, "/%61pi/x", "/x"),
        ({"strip_prefix": "/api"}, "/x/../api/y", "/y"),
        ({"strip_prefix": "/api"}, "/api//evil.example", "/evil.example"),
        ({"strip_prefix": "/caf%c3%a9"}, "/caf%C3%A9/x", "/x"),
        ({"strip_prefix": "/api"}, "/x/../%61", "/x/../%61"),
        ({"strip_prefix": "/a", "add_prefix": "/b"}, "/a", "/b"),
    ],
)
def test_path_is_rewritten(config: dict[str, Any], target: str, becomes: str) -> None:
    sent = call(PLUGIN, f"GET {target}", config=config).sent
    assert sent is not None
    assert sent.target == becomes


def test_host_is_rewritten() -> None:
    sent = call(PLUGIN, "GET /", config={"host": "inner.example:81"}).sent
    assert sent is not None
    assert sent.host == "inner.example:81"
    assert sent.target == "/"


@pytest.mark.parametrize(
    ("to", "target"), [(r"/..\1", "/u/x"), (r"/%\1", "/u/x"), (r"\1", "/u"), (r"/%00\1", "/u")]
)
def test_invalid_rewritten_path_returns_400(to: str, target: str) -> None:
    outcome = call(PLUGIN, f"GET {target}", config={"match": "^/u(.*)", "to": to})
    assert outcome.received.status == 400


SEGMENTS = st.lists(st.sampled_from(["a", "api", "%61pi", "..", ".", "", "%2e%2E", "b%2Fc"]), max_size=6)


@given(SEGMENTS)
def test_rewritten_path_cannot_escape_the_prefix(segments: list[str]) -> None:
    path = "/" + "/".join(segments)
    try:
        seen = normalise_path(path)
    except ClientError:
        return  # Such a path is rejected before it reaches the plugin.
    sent = call(PLUGIN, f"GET {path}", config={"strip_prefix": "/api", "add_prefix": "/v2"}).sent
    assert sent is not None
    assert normalise_path(sent.target).startswith("/v2")
    inside = seen == "/api" or seen.startswith("/api/")
    assert normalise_path(sent.target) == "/v2" + (seen[4:] if inside else seen)


def test_asterisk_target_is_forwarded_unchanged() -> None:
    sent = call(PLUGIN, "OPTIONS *", config={"strip_prefix": "/api"}).sent
    assert sent is not None
    assert sent.target == "*"


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "is configured"),
        ({"match": "("}, "must be set together"),
        ({"match": "(", "to": ""}, "not a valid regular expression"),
        ({"match": "(?:/a)++", "to": "/"}, "not a valid regular expression"),
        ({"match": "a", "to": r"\3"}, "has no group 3"),
        ({"match": "a", "to": r"/\n"}, "must refer to a group"),
        ({"match": r"^/a\?b=(.*)", "to": "/b"}, "sees only the path"),
        ({"match": "^/a[?]b", "to": "/b"}, "sees only the path"),
        ({"match": "a", "to": "/{query}"}, "whole parameters"),
        ({"match": "a", "to": "/b?c={query}"}, "whole parameters"),
        ({"match": "a", "to": "/b", "strip_prefix": "/x"}, "remove those settings"),
        ({"match": "a", "to": "b"}, 'write "/b"'),
        ({"strip_prefix": "x"}, "is not a path"),
        ({"host": "a b"}, "is not a valid host"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


STRIP = {"strip_prefix": "/app"}
SWAP = {"strip_prefix": "/app", "add_prefix": "/v2"}


def response_headers(config: dict[str, Any], *lines: str, target: str = "/app/x") -> list[str]:
    config = {"redirects": True, "cookie_path": True, **config}
    response = "\n".join(["302 Found", *lines])
    got = call(
        PLUGIN, f"GET {target}", config=config, response=response, backends=("10.0.0.1:8000",)
    ).received
    return got.headers.all(lines[0].partition(":")[0])


@pytest.mark.parametrize(
    ("config", "location", "expected"),
    [
        (STRIP, "/login?next=/x#top", "/app/login?next=/x#top"),
        (STRIP, "/", "/app/"),
        (STRIP, "/apple", "/app/apple"),
        (STRIP, "HTTPS://Example.com:443/login", "HTTPS://Example.com:443/app/login"),
        (STRIP, "//example.com?a", "//example.com/app/?a"),
        (STRIP, "http://10.0.0.1:8000/login", "/app/login"),
        (STRIP | {"host": "inner"}, "http://inner/login", "/app/login"),
        (STRIP | {"host": "inner"}, "http://example.com/login", "http://example.com/app/login"),
        *((STRIP, same, same) for same in ("/app/login", "login", "../a", "?a=/b", "myapp://example.com/a")),
        *((STRIP, same, same) for same in ("//other.example/a", "http://example.com:81/a")),
        (SWAP, "/v2/login", "/app/login"),
        (SWAP, "/v2", "/app"),
        (SWAP, "/v22", "/v22"),
        ({"add_prefix": "/v2"}, "/v2?a", "/?a"),
        ({"add_prefix": "/v2"}, "/v2//other.example", "/other.example"),
        ({"add_prefix": "/v2"}, "/v2/\\other.example", "/other.example"),
        ({"add_prefix": "/v2"}, "http://10.0.0.1:8000//other.example", "/other.example"),
        ({"strip_prefix": "/elsewhere"}, "/login", "/login"),
    ],
)
def test_redirect_is_mapped_to_the_public_url(config: dict[str, Any], location: str, expected: str) -> None:
    assert response_headers(config, f"Location: {location}") == [expected]
    assert response_headers(config, f"Content-Location: {location}") == [expected]
    assert response_headers(config, f"Refresh: 5; url='{location}'") == [f"5; url='{expected}'"]


@pytest.mark.parametrize(
    ("config", "location", "expected"),
    [
        ({}, "http://example.com/a/?b", "https://example.com/a/?b"),
        ({}, "HTTP://Example.com:80", "https://example.com/"),
        ({"host": "example.com"}, "http://example.com:443/a", "https://example.com/a"),
        (STRIP, "http://example.com/a", "https://example.com/app/a"),
        *(({}, same, same) for same in ("http://other.example/", "http://example.com:81/", "/a")),
    ],
)
def test_https_client_is_not_redirected_to_plain_http(
    config: dict[str, Any], location: str, expected: str
) -> None:
    response = f"302 Found\nLocation: {location}"
    result = call(
        PLUGIN, "GET /app/x", config=config | {"redirects": True}, response=response, scheme="https"
    )
    assert result.received.headers.all("Location") == [expected]


def test_backend_path_may_start_with_the_stripped_prefix() -> None:
    assert response_headers(STRIP, "Location: /app/", target="/app/app") == ["/app/app/"]


@pytest.mark.parametrize(
    ("config", "cookie", "expected"),
    [
        (STRIP, "a=1; Path=/; Secure", "a=1; Path=/app; Secure"),
        (STRIP, "path=/;path = /admin/", "path=/;path = /app/admin/"),
        *((STRIP, same, same) for same in ("a=1", "a=1; Path=/app", "__Host-a=1; Path=/; Secure")),
        (SWAP, "a=1; Path=/", "a=1; Path=/app"),
        (SWAP, "a=1; Path=/v2/", "a=1; Path=/app"),
        (SWAP, "a=1; Path=/v2/admin", "a=1; Path=/app/admin"),
        ({"add_prefix": "/v2"}, "a=1; Path=/v2", "a=1; Path=/"),
    ],
)
def test_cookie_path_is_mapped(config: dict[str, Any], cookie: str, expected: str) -> None:
    assert response_headers(config, "Set-Cookie: z=0", f"Set-Cookie: {cookie}") == ["z=0", expected]


def test_responses_are_rewritten_only_on_request() -> None:
    assert response_headers(STRIP | {"redirects": False}, "Location: /a") == ["/a"]
    assert response_headers(STRIP | {"cookie_path": False}, "Set-Cookie: a=1; Path=/") == ["a=1; Path=/"]
    assert not hasattr(make(PLUGIN, STRIP), "on_response")


@pytest.mark.parametrize(
    "config", [{"match": "^/a", "to": "/b", "redirects": True}, {"host": "inner", "cookie_path": True}]
)
def test_reversal_without_an_effect_is_rejected(config: dict[str, Any]) -> None:
    with pytest.raises(OperatorError, match="cookie_path"):
        make(PLUGIN, config)


@pytest.mark.usefixtures("behind_shop_example")
def test_redirect_is_mapped_to_the_host_that_a_trusted_proxy_reports() -> None:
    assert response_headers(STRIP, "Location: http://shop.example/a") == ["http://shop.example/app/a"]
    assert response_headers(STRIP, "Location: http://example.com/a") == ["/app/a"], "the proxy's own Host"
