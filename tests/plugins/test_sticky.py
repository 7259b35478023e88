"""sticky: a client stays with its backend but cannot choose one."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from lb.errors import OperatorError
from lb.plugin import Plugin
from lb.testing import Sent, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "sticky.py"
SECRET = "a secret of some length"
BACKENDS = ("10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80")


def cookie_of(made: Plugin[Any], backend: str, **more: Any) -> str:
    got = call(made, backends=(backend,), **more).received
    (cookie,) = got.headers.all("set-cookie")
    return cookie


def sent_with(made: Plugin[Any], cookie: str, backends: tuple[str, ...] = BACKENDS) -> Sent:
    sent = call(made, f"GET /\nCookie: {cookie.partition(';')[0]}", backends=backends).sent
    assert sent is not None
    return sent


def test_a_client_comes_back_to_its_backend_and_gets_no_second_cookie() -> None:
    made = make(PLUGIN, {"secret": SECRET})
    cookie = cookie_of(made, "10.0.0.2:80")
    assert "10.0.0.2" not in cookie
    fresh = make(PLUGIN, {"secret": SECRET})  # Another worker.
    assert sent_with(fresh, cookie).preferred == "10.0.0.2:80"
    again = call(fresh, f"GET /\nCookie: {cookie.partition(';')[0]}", backends=BACKENDS)
    assert again.received.headers.all("set-cookie") == []


def test_removed_backend_is_replaced_and_a_new_cookie_is_set() -> None:
    made = make(PLUGIN, {"secret": SECRET})
    cookie = cookie_of(made, "10.0.0.2:80")
    left = ("10.0.0.1:80", "10.0.0.3:80")
    outcome = call(made, f"GET /\nCookie: {cookie.partition(';')[0]}", backends=left)
    assert outcome.received.headers.all("set-cookie")


def test_cookie_matches_a_newly_added_backend() -> None:
    made = make(PLUGIN, {"secret": SECRET})
    assert sent_with(made, "lb_sticky=made-up", BACKENDS[:2]).preferred == ""
    assert sent_with(made, "lb_sticky=made-up", BACKENDS[:2]).preferred == ""
    cookie = cookie_of(make(PLUGIN, {"secret": SECRET}), BACKENDS[2])
    assert sent_with(made, cookie).preferred == BACKENDS[2]


def test_lookup_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    made = make(PLUGIN, {"secret": [SECRET, "the older one of the two"]})
    monkeypatch.setitem(type(made).start.__globals__, "TOKEN_CACHE_SIZE", 8)
    inside: Any = made
    for upstream in range(5):
        backends = tuple(f"10.0.{upstream}.{number}:80" for number in range(3))
        cookie = cookie_of(made, backends[1], upstream=f"u{upstream}")
        head = f"GET /\nCookie: {cookie.partition(';')[0]}"
        sent = call(made, head, backends=backends, upstream=f"u{upstream}").sent
        assert sent is not None
        assert sent.preferred == backends[1]
        assert len(inside._by_token) <= 8
        assert len(inside._tokens) <= 8


@pytest.mark.parametrize("value", ["", "x", "A" * 24, "10.0.0.2:80", "\xe9" * 24])
def test_forged_cookie_selects_no_backend(value: str) -> None:
    made = make(PLUGIN, {"secret": SECRET})
    assert sent_with(made, f"lb_sticky={value}").preferred == ""


def test_cookie_of_another_upstream_is_ignored() -> None:
    made = make(PLUGIN, {"secret": SECRET})
    cookie = cookie_of(made, "10.0.0.2:80", upstream="other")
    assert sent_with(made, cookie).preferred == ""


def test_key_rotation_keeps_existing_sessions() -> None:
    old = make(PLUGIN, {"secret": SECRET})
    cookie = cookie_of(old, "10.0.0.2:80")
    both = make(PLUGIN, {"secret": ["the newer one of the two", SECRET]})
    outcome = call(both, f"GET /\nCookie: {cookie.partition(';')[0]}", backends=BACKENDS)
    assert outcome.sent is not None
    assert outcome.sent.preferred == "10.0.0.2:80"
    (renewed,) = outcome.received.headers.all("set-cookie")
    newer = make(PLUGIN, {"secret": "the newer one of the two"})
    assert sent_with(newer, renewed).preferred == "10.0.0.2:80"
    assert sent_with(newer, cookie).preferred == ""


@pytest.mark.parametrize(
    ("config", "scheme", "words"),
    [
        ({}, "http", "Path=/; HttpOnly; SameSite=Lax"),
        ({}, "https", "SameSite=Lax; Secure"),
        ({"same_site": "None"}, "http", "SameSite=None; Secure"),
        ({"max_age": "500ms"}, "http", "Max-Age=1;"),
        ({"max_age": "1h", "path": "/app"}, "http", "Path=/app; Max-Age=3600"),
    ],
)
def test_cookie_attributes(config: dict[str, Any], scheme: str, words: str) -> None:
    made = make(PLUGIN, {"secret": SECRET, **config})
    assert words in cookie_of(made, "10.0.0.1:80", scheme=scheme)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "secret"),
        ({"secret": "short"}, "at least 16"),
        ({"secret": [SECRET, SECRET, SECRET]}, "one value, or two"),
        ({"secret": [SECRET, SECRET]}, "must be different"),
        ({"secret": SECRET, "path": "/a;b"}, "must not contain a semicolon"),
        ({"secret": SECRET, "cookie": "a=b"}, "not a valid cookie name"),
        ({"secret": SECRET, "same_site": "lax"}, "Lax"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


def test_header_session_stays_with_its_backend() -> None:
    """MCP servers need this, because their clients do not store cookies."""
    begun = call(
        PLUGIN,
        "POST /mcp",
        config={"secret": SECRET},
        backends=("10.0.0.2:80",),
        response="200 OK\nMcp-Session-Id: 5f.lb-x",
    )
    name = begun.received.headers.get("mcp-session-id")
    assert name is not None
    assert "10.0.0.2" not in name

    again = call(PLUGIN, f"POST /mcp\nMcp-Session-Id: {name}", config={"secret": SECRET}, backends=BACKENDS)
    assert again.sent is not None
    assert again.sent.preferred == "10.0.0.2:80"
    assert again.sent.headers.all("mcp-session-id") == ["5f.lb-x"]


def test_foreign_session_header_is_passed_unchanged() -> None:
    sent = call(PLUGIN, "POST /\nX-Session: abc", config={"secret": SECRET, "header": "x-session"})
    assert sent.sent is not None
    assert sent.sent.headers.get("x-session") == "abc"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("", "private"),
        ("Cache-Control: public, max-age=600", "private, max-age=600"),
        ("Cache-Control: max-age=600\nCache-Control: s-maxage=9", "private, max-age=600"),
        ('Cache-Control: private="x-a"', "private"),
        ("Cache-Control: private, max-age=5", "private, max-age=5"),
        ("Cache-Control: no-store", "no-store"),
        ("Surrogate-Control: max-age=600\nCDN-Cache-Control: max-age=600", "private"),
    ],
)
def test_no_shared_cache_keeps_a_cookie(value: str, message: str) -> None:
    made = make(PLUGIN, {"secret": SECRET})
    got = call(made, response=f"200 OK\n{value}".rstrip()).received
    assert ", ".join(got.headers.all("cache-control")) == message
    assert not {"surrogate-control", "cdn-cache-control"} & {name.lower() for name, _ in got.headers}


PODS = tuple(f"kubernetes://shop/web 10.0.0.{number}:80" for number in (1, 2, 3))


@pytest.mark.parametrize("pod", PODS)
def test_cookie_and_session_name_the_endpoint(pod: str) -> None:
    issuer, other = make(PLUGIN, {"secret": SECRET}), make(PLUGIN, {"secret": SECRET})
    got = call(issuer, response="200 OK\nMcp-Session-Id: s", backends=(pod,)).received
    cookie, session = got.headers.get("set-cookie"), got.headers.get("mcp-session-id")

    assert "10.0.0" not in f"{cookie}{session}"
    assert sent_with(other, str(cookie), PODS).preferred == pod
    sent = call(other, f"GET /\nMcp-Session-Id: {session}", backends=PODS).sent
    assert sent is not None
    assert sent.preferred == pod


def test_forged_cookies_for_alternating_host_names_cause_no_further_work() -> None:
    made = make(PLUGIN, {"secret": SECRET})
    tenants = [tuple(f"10.0.{tenant}.{each}:80" for each in range(100)) for tenant in range(2)]

    with patch.object(made, "_make_token", return_value="token") as make_token:
        for backends in tenants * 10:
            call(made, f"GET /\nCookie: lb_sticky={'A' * 24}", backends=backends)

    assert make_token.call_count == 2 * 100 + 20  # Each response also sets a cookie.
