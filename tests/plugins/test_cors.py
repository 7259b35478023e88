"""cors: allowed origins, preflight requests and response headers."""

from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.builtin.cors.hooks import PREFLIGHT_CACHED_CHARS_MAX, PREFLIGHTS_CACHED_MAX
from lb.errors import ClientError, OperatorError
from lb.testing import Outcome, Received, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "cors.py"
ONE = {"origins": ["https://a.example"]}


def preflight(origin: str, config: dict[str, Any]) -> Received:
    head = f"OPTIONS /\nOrigin: {origin}\nAccess-Control-Request-Method: PUT"
    outcome = call(PLUGIN, f"{head}\nAccess-Control-Request-Headers: x-a, x-b", config=config)
    assert outcome.sent is None
    return outcome.received


def test_preflight_is_handled_by_the_plugin() -> None:
    got = preflight("https://a.example", {**ONE, "credentials": True, "max_age": "1m"})
    assert got.status == 204
    assert got.headers.get("access-control-allow-origin") == "https://a.example"
    assert got.headers.get("access-control-allow-credentials") == "true"
    assert got.headers.get("access-control-allow-headers") == "x-a, x-b"
    assert "PUT" in (got.headers.get("access-control-allow-methods") or "")
    assert got.headers.get("access-control-max-age") == "60"
    assert "Origin" in (got.headers.get("vary") or "")


def test_preflight_from_an_unknown_origin_is_refused() -> None:
    got = preflight("https://evil.example", ONE)
    assert got.status == 403
    assert "access-control-allow-origin" not in got.headers
    assert "Origin" in (got.headers.get("vary") or "")


def test_each_preflight_gets_its_own_requested_headers() -> None:
    plugin = make(PLUGIN, ONE)
    head = "OPTIONS /\nOrigin: https://a.example\nAccess-Control-Request-Method: PUT"

    def ask(names: str) -> Outcome:
        return call(plugin, f"{head}\nAccess-Control-Request-Headers: {names}")

    first, long = ask("x-a").reply, "x" * (PREFLIGHT_CACHED_CHARS_MAX + 1)
    assert ask("x-a").reply is first
    assert ask(long).reply is not ask(long).reply
    for names in (*(f"x-{each}" for each in range(PREFLIGHTS_CACHED_MAX)), long):
        assert ask(names).received.headers.get("access-control-allow-headers") == names
    assert ask("x-a").reply is not first, "the number of stored replies is limited"


def test_options_request_that_is_not_a_preflight_is_forwarded() -> None:
    assert call(PLUGIN, "OPTIONS /\nOrigin: https://a.example", config=ONE).sent is not None


@pytest.mark.parametrize(
    ("pattern", "origin", "may"),
    [
        ("https://a.example", "https://a.example", True),
        ("https://a.example", "HTTPS://A.example", True),
        ("https://a.example", "http://a.example", False),
        ("https://a.example", "https://a.example.evil", False),
        ("https://*.a.example", "https://x.a.example", True),
        ("https://*.a.example", "https://x.y.a.example", True),
        ("https://*.a.example", "https://a.example", False),
        ("https://*.a.example", "https://evil.example/.a.example", False),
        ("https://*.a.example", "https://xa.example", False),
        ("https://*.a.example:8443", "https://x.a.example:8443", True),
        ("null", "null", True),
    ],
)
def test_origin_matching(pattern: str, origin: str, may: bool) -> None:
    got = call(PLUGIN, f"GET /\nOrigin: {origin}", config={"origins": pattern}).received
    assert got.headers.get("access-control-allow-origin") == (origin if may else None)
    assert got.headers.all("vary") == ["Origin"]


def test_wildcard_allows_all_origins() -> None:
    got = call(PLUGIN, "GET /\nOrigin: https://x.example", config={"origins": "*"}).received
    assert got.headers.get("access-control-allow-origin") == "*"
    assert "vary" not in got.headers


def test_wildcard_response_is_the_same_without_an_origin() -> None:
    """It has no Vary, so a cache may give it to a cross-origin request."""
    config = {"origins": "*", "expose": ["X-Total"]}
    plain = call(PLUGIN, "GET /", config=config).received
    crossing = call(PLUGIN, "GET /\nOrigin: https://x.example", config=config).received

    assert plain.headers.get("access-control-allow-origin") == "*"
    assert list(plain.headers) == list(crossing.headers)


def test_backend_cors_headers_are_removed() -> None:
    got = call(
        PLUGIN,
        "GET /\nOrigin: https://evil.example",
        config=ONE,
        response="200 OK\nAccess-Control-Allow-Origin: *\nVary: Origin, Accept",
    ).received
    assert "access-control-allow-origin" not in got.headers
    assert got.headers.all("vary") == ["Origin, Accept"]


@pytest.mark.parametrize(
    ("vary", "becomes"),
    [
        (["X-Original-Host"], ["X-Original-Host", "Origin"]),
        (["Accept", "origin"], ["Accept", "origin"]),
        (["*"], ["*"]),
        ([], ["Origin"]),
    ],
)
def test_vary_is_parsed_as_a_list_of_names(vary: list[str], becomes: list[str]) -> None:
    response = "".join(["200 OK", *(f"\nVary: {value}" for value in vary)])
    assert call(PLUGIN, config=ONE, response=response).received.headers.all("vary") == becomes


@pytest.mark.parametrize(("vary", "becomes"), [("", []), ("\nVary: Cookie", ["Cookie", "Origin"])])
def test_a_304_never_shortens_the_vary_that_a_cache_has_stored(vary: str, becomes: list[str]) -> None:
    got = call(PLUGIN, config=ONE, response=f"304 Not Modified{vary}").received
    assert got.headers.all("vary") == becomes


def test_proxy_errors_include_cors_headers() -> None:
    got = call(PLUGIN, "GET /\nOrigin: https://a.example", config=ONE, backends=()).received
    assert got.status == 503
    assert got.headers.get("access-control-allow-origin") == "https://a.example"
    assert got.headers.all("vary") == ["Origin"]


@given(st.text(st.sampled_from("htps:/.*a@evil-xmple?#\\"), max_size=30))
def test_wildcard_host_matches_only_subdomains(origin: str) -> None:
    config = {"origins": "https://*.a.example"}
    made = make(PLUGIN, config)
    for value in (origin, f"https://{origin}", f"https://{origin}.a.example"):
        try:
            got = call(made, f"GET /\nOrigin: {value}").received
        except ClientError:
            continue
        if "access-control-allow-origin" in got.headers:
            parts = urlsplit(value)
            assert parts.scheme == "https"
            assert (parts.hostname or "").endswith(".a.example")
            assert parts.netloc == parts.hostname


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "origins"),
        ({"origins": []}, "empty"),
        ({"origins": "*", "credentials": True}, "list the origins"),
        ({"origins": "null", "credentials": True}, "cannot be allowed with credentials"),
        ({**ONE, "methods": ["G T"]}, "not a valid HTTP method"),
        ({**ONE, "methods": ["*"]}, "not a valid HTTP method"),
        ({"origins": ["*", "https://a.example"]}, "remove the other entries"),
        ({"origins": "a.example"}, "not a valid origin"),
        ({"origins": "https://a.example/x"}, "not a valid origin"),
        ({"origins": "https://a*.example"}, "whole first label"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
