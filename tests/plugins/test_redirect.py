"""redirect: target URLs and protection against open redirects."""

from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import ClientError, OperatorError
from lb.testing import call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "redirect.py"


def where(head: str, config: dict[str, Any], **more: Any) -> tuple[int, str | None]:
    got = call(PLUGIN, head, config=config, **more).received
    return got.status, got.headers.get("location")


@pytest.mark.parametrize(
    ("config", "head", "expected"),
    [
        ({"https": True}, "GET /a?b=c", (308, "https://example.com/a?b=c")),
        ({"https": True}, "GET /\nHost: [::1]:80", (308, "https://[::1]/")),
        ({"https": True}, "GET /\nHost: [::1]", (308, "https://[::1]/")),
        ({"to": "/new", "status": 301}, "GET /old", (301, "/new")),
        ({"to": "https://b.example{path}?{query}"}, "GET /a?x=1", (308, "https://b.example/a?x=1")),
        ({"to": "/n/\\1", "match": "^/o/(.*)"}, "GET /o/7", (308, "/n/7")),
        ({"to": "/n", "match": "^/o"}, "GET /p", (200, None)),
        ({"https": True}, "GET /\nHost: x.example:8080", (308, "https://x.example/")),
        ({"https": True, "match": "^/(?!open)"}, "GET /open/x", (200, None)),
        ({"https": True, "match": "^/(?!open)"}, "GET /shut", (308, "https://example.com/shut")),
        ({"https": True, "https_port": 8443}, "GET /\nHost: a.test:8080", (308, "https://a.test:8443/")),
        ({"https": True, "https_port": 8443}, "GET /\nHost: a.test", (308, "https://a.test/")),
        ({"https": True, "https_port": 0}, "GET /", "refused"),
        ({"to": "/a", "https_port": 8443}, "GET /", "refused"),
        ({"https": True}, "OPTIONS *", (200, None)),
        (
            {"to": "https://{host}:8443{path}"},
            "GET /a\nHost: x.example:8080",
            (308, "https://x.example:8443/a"),
        ),
        ({"to": "https://www.{host}{path}"}, "GET /a", (308, "https://www.example.com/a")),
        ({"to": "https://[2001:db8::1]:8443/x"}, "GET /a", (308, "https://[2001:db8::1]:8443/x")),
        ({"to": "/x?{query}"}, "GET /a?b=\\1", (308, "/x?b=\\1")),
        ({"to": "/x?{query}"}, "GET /a", (308, "/x")),
        ({"to": "/\\2\\1", "match": "^/(a)(b)?"}, "GET /a", (308, "/a")),
        ({"to": "http://b.example:{port}/"}, "GET /\nHost: a.example:81", (308, "http://b.example:81/")),
        ({"to": "http://b.example:{port}/"}, "GET /\nHost: a.example", (308, "http://b.example/")),
        ({"to": "http://{host}:{port}{path}"}, "GET /a\nHost: [::1]", (308, "http://[::1]/a")),
        ({"to": "http://{host}:{port}{path}"}, "GET /a\nHost: [::1]:81", (308, "http://[::1]:81/a")),
        ({"to": "http://b.example{port}/"}, "GET /", "refused"),
        ({"to": "http://b.example:{port}{query}"}, "GET /", "refused"),
        ({"to": "{path}/"}, "GET //evil.example/a", "refused"),
        ({"to": "/{path}"}, "GET /evil.example", (308, "/evil.example")),
        ({"to": "\\1", "match": "x(.*)"}, "GET /", "refused"),
    ],
)
def test_redirect_status_and_location(config: dict[str, Any], head: str, expected: Any) -> None:
    if expected == "refused":
        with pytest.raises(OperatorError):
            make(PLUGIN, config)
    else:
        assert where(head, config) == expected


def test_https_request_is_not_redirected_to_https() -> None:
    assert where("GET /", {"https": True}, scheme="https") == (200, None)


@given(st.text(st.sampled_from("/\\.@a%5Cevil:"), max_size=12))
def test_no_path_leads_to_another_host(rest: str) -> None:
    for config in ({"https": True}, {"to": "/x{path}"}, {"to": "/\\1", "match": "^(.*)$"}):
        try:
            _, location = where(f"GET /{rest}", config)
        except ClientError:
            continue
        if location is not None and not location.startswith("https://example.com/"):
            assert location.startswith("/")
            assert not location.startswith(("//", "/\\"))


ODD = st.text(st.sampled_from("/\\.@:?#a%09\t"), max_size=10)


@given(ODD, ODD)
def test_no_request_chooses_the_host(path: str, query: str) -> None:
    for config, host in (
        ({"to": "https://a.example{path}?{query}"}, "a.example"),
        ({"to": "https://a.example/\\1", "match": "^(.*)$"}, "a.example"),
        ({"to": "https://a.example?{query}"}, "a.example"),
        ({"to": "/{query}"}, "here"),
        ({"to": "/\\1{query}", "match": "^/(.*)$"}, "here"),
        ({"to": "{scheme}://{host}{path}"}, "example.com"),
    ):
        try:
            _, location = where(f"GET /{path}?{query}", config)
        except ClientError:
            continue
        assert location is not None
        # Browsers treat a backslash as a slash and ignore tabs (URL standard, 4.4).
        read = location.replace("\\", "/").replace("\t", "")
        assert urlsplit(urljoin("https://here/b", read)).netloc == host


def test_redirect_that_needs_a_missing_host_returns_400() -> None:
    got = call(PLUGIN, "GET /\nHost: ", config={"https": True}).received
    assert got.status == 400
    assert call(PLUGIN, "GET /\nHost: ", config={"to": "/x"}).received.status == 308


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "exactly one of"),
        ({"https": True, "to": "/x"}, "exactly one of"),
        ({"to": "/x", "status": 200}, "status must be one of"),
        ({"to": "//x"}, "must start with"),
        ({"to": "x"}, "must start with"),
        ({"to": "ftp://x"}, "must start with"),
        ({"to": "/{uri}"}, "not a valid placeholder"),
        ({"to": "https://a.example\\1", "match": "^/o(.*)"}, "choose the host"),
        ({"to": "https://a.example{query}"}, "choose the host"),
        ({"to": "https://{path}"}, "choose the host"),
        ({"to": "https://a.example@b.example/"}, "choose the host"),
        ({"to": "{scheme}://{query}"}, "choose the host"),
        ({"to": "https:///x"}, "choose the host"),
        ({"to": "/\\2", "match": "(a)"}, "has 1 groups"),
        ({"to": "/\\1"}, "group of `match`"),
        ({"to": "/x", "match": "("}, "not a valid regular expression"),
        ({"to": "/x", "match": "(?:/a)++"}, "needs no possessive"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


@pytest.mark.usefixtures("behind_shop_example")
def test_redirect_uses_the_host_that_a_trusted_proxy_reports() -> None:
    assert where("GET /a\nHost: shop.internal:8080", {"https": True}) == (308, "https://shop.example/a")


@pytest.mark.parametrize("name", ["redirect.py", "rewrite.py"])
def test_the_search_in_a_long_path_is_charged(name: str) -> None:
    plugin, config = PLUGIN.with_name(name), {"match": "a.{30}b", "to": "/n"}

    assert call(plugin, "GET /" + "c" * 4000, config=config).received.status == 200
    with pytest.raises(ClientError, match="too ambiguous"):
        call(plugin, "GET /" + "a" * 4000, config=config)
