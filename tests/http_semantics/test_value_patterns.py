"""Patterns for the values of headers, cookies and query parameters."""

from functools import partial
from typing import Any
from urllib.parse import parse_qsl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.cost import cpu_seconds
from lb.errors import ClientError
from lb.http.access.ambiguity import PathReadings, route_request
from lb.http.routes.route_patterns import find_route_conflicts
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import (
    SEARCHES_MAX,
    HeaderCookieQueryLookup,
    ValuePattern,
    redact_pattern_if_secret,
)
from lb.model import Listener, PluginUse, Route


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("beta", ["beta"], ["Beta", "beta2", "a beta", ""]),
        ("", [""], ["a"]),
        ("=*/*", ["*/*"], ["text/html"]),
        ("beta*", ["beta", "beta2"], ["a beta", "bet"]),
        ("*beta", ["beta", "a beta"], ["beta2"]),
        ("*beta*", ["beta", "a beta2"], ["bet a"]),
        ("*", ["", "a"], []),
        ("~Bot", ["A Bot/1"], ["bot"]),
        ("~(?i)^böt$", ["BÖT"], ["a böt", "böt2"]),
        ("~^(a|b)$", ["a", "b"], ["ab", ""]),
        ("~^$", [""], ["a"]),
        (r"~(?s)a.*\s*b", ["a b"], ["a", "b"]),
    ],
)
def test_pattern_matches_any_one_value(pattern: str, matching: list[str], others: list[str]) -> None:
    matches = ValuePattern(pattern).matches

    assert not matches([])
    assert not matches(others)
    for value in matching:
        assert matches([value])
        assert matches([*others, value, *others])


@pytest.mark.parametrize(
    ("header", "values"),
    [
        (b"id=1", ["1"]),
        (b"a=1;id=2 ; b=3", ["2"]),
        (b'id="1"; id=; id = 3', ["1", "", "3"]),
        (b"a=1\r\ncookie: id=2", ["2"]),
        (b"uid=1; ID=2; a=id=3; id", []),
        (b"id=\xc3\xa9\xff", ["é\ufffd"]),
    ],
)
def test_cookie_values(header: bytes, values: list[str]) -> None:
    assert HeaderCookieQueryLookup(b"\r\nCookie: %b\r\n" % header, b"/").get("cookie:id") == values


@given(st.lists(st.sampled_from([*"ab &&==+%?", "%61", "%20", "%26", "%3d", "%C3%A9", "%5c", "\\"])))
def test_query_is_decoded_like_a_form(parts: list[str]) -> None:
    query = "".join(parts).replace(" ", "+")
    pairs = parse_qsl(query, keep_blank_values=True)
    values = HeaderCookieQueryLookup(b"\r\n", b"/?" + query.encode())

    for name in ("a", "ab", "a b", "é"):
        assert values.get(f"query:{name}") == [value for key, value in pairs if key == name]


def test_encoded_line_feed_does_not_separate_values() -> None:
    assert HeaderCookieQueryLookup(b"\r\n", b"/?role=x%0aadmin").get("query:role") == ["x%0aadmin"]


def test_invalid_utf_8_does_not_avoid_a_regular_expression() -> None:
    values = HeaderCookieQueryLookup(b"\r\nUser-Agent: \xff Bot\r\n", b"/").get("user-agent")

    assert ValuePattern("~^.*Bot").matches(values)


@pytest.mark.parametrize(
    ("key", "start", "repeated"),
    [
        ("x", b"\r\nx: ", b"a"),
        ("cookie:a", b"\r\ncookie: ", b"a=a;"),
        ("cookie:a", b"\r\ncookie: a=a", b" "),
        ("query:a", b"/?", b"a=%&"),
    ],
)
def test_matching_takes_linear_time(key: str, start: bytes, repeated: bytes) -> None:
    pattern = ValuePattern("~(a+)+.*b")

    def match(count: int) -> None:
        data = start + repeated * count + b"!"
        assert not pattern.matches(HeaderCookieQueryLookup(data, data).get(key))

    assert cpu_seconds(partial(match, 8000), 5) < 24 * cpu_seconds(partial(match, 1000), 5)


def test_more_specific_pattern_wins() -> None:
    patterns = ["grpc-web", "grpc-web*", "grpc-*", "grpc*", "~g.pc", "*"]
    routes = [Route(f"r{9 - rank}", headers=(("x", each),)) for rank, each in enumerate(patterns)]
    request = ("web", "", "/", "GET", HeaderCookieQueryLookup(b"\r\nx: grpc-web", b"/").get)

    for start, expected in enumerate(routes):
        router = Router(routes[start:], [Listener("web", ())], ())
        assert router.find(*request).route == expected
        assert router.explain(*request)[0].route == expected.name


def test_routes_conflict_only_if_their_conditions_mean_the_same() -> None:
    routes = [
        Route("a", query=(("v", "1"),)),
        Route("b", query=(("v", "=1"),)),
        Route("c", query=(("v", "1*"),)),
        Route("d", cookies=(("v", "1"),)),
        Route("e", headers=(("v", "1"),)),
    ]

    assert find_route_conflicts(routes) == [("a", "b")]


def test_patterns_that_may_contain_a_secret_are_masked() -> None:
    for shown in ("1", "application/grpc*", "~(?i)examplebot|otherbot|thirdbot"):
        assert redact_pattern_if_secret("x-group", shown) == shown
    for secret in ("two words 0123456", "Bearer 0123456789abcdef*", "~^(a|0123456789/abcdef)$"):
        assert redact_pattern_if_secret("x-group", secret) == "***"


@pytest.mark.parametrize("name", ["X-Api-Key", "authorization", "token", "sig", "session", "PHPSESSID"])
def test_short_patterns_are_masked_by_their_name(name: str) -> None:
    shown = [redact_pattern_if_secret(name, each) for each in ("k3y", "=k3y", "k3y*", "~^(a|b)$", "*", "")]

    assert shown == ["***", "***", "***", "***", "*", ""]


@pytest.mark.parametrize(
    ("name", "encoded"), [("b+", "b%2B"), ("a&b", "a%26b"), ("a=b", "a%3db"), ("%61", "%2561")]
)
def test_reserved_characters_of_a_parameter_name_match_only_if_encoded(name: str, encoded: str) -> None:
    lookup = HeaderCookieQueryLookup(b"", f"/?{name}=plain&{encoded}=encoded".encode())

    assert lookup.get(f"query:{name}") == ["encoded"]


@given(st.text("ab+%261=&;0A \t", max_size=12))
def test_name_index_agrees_with_a_direct_search(text: str) -> None:
    request = (f"\r\nA: 1\r\nCookie: {text}\r\n".encode(), f"/?{text}".encode())
    indexed = HeaderCookieQueryLookup(*request)
    for number in range(SEARCHES_MAX):
        indexed.get(f"x-{number}")

    for key in ("a", "b", "cookie:a", "cookie:ab", "query:a", "query:a b", "query:b+"):
        assert indexed.get(key) == HeaderCookieQueryLookup(*request).get(key)


@pytest.mark.parametrize(
    ("key", "name", "pattern", "block", "target"),
    [
        ("cookies", "a", "{}", b"\r\nCookie: " + b"a=x;" * 8000, b"/"),
        ("cookies", "a", "{}*", b"\r\nCookie: " + b"a=x;" * 8000, b"/"),
        ("cookies", "a{}", "1", b"\r\nCookie: " + b"a=x;" * 8000, b"/"),
        ("headers", "a{}", "1", b"\r\nA: " + b"a" * 32000, b"/"),
        ("query", "a{}", "1", b"", b"/?" + b"a&" * 4000),
    ],
    ids=["cookie values", "cookie prefixes", "cookie names", "header names", "parameter names"],
)
def test_request_size_and_route_count_do_not_multiply(
    key: str, name: str, pattern: str, block: bytes, target: bytes
) -> None:
    def cost(count: int, block: bytes, target: bytes) -> float:
        conditions: list[Any] = [{key: ((name.format(n), pattern.format(n)),)} for n in range(count)]
        routes = [Route(f"r{n}", **each) for n, each in enumerate(conditions)]
        router = Router(routes, [Listener("web", ())], ())
        return cpu_seconds(
            lambda: PathReadings(router, "web", "", "GET", HeaderCookieQueryLookup(block, target).get).route(
                "/"
            ),
            5,
        )

    assert cost(1000, block, target) < 4 * (cost(10, block, target) + cost(1000, b"\r\nCookie: a=x", b"/"))


@pytest.mark.parametrize(
    ("header", "query", "expected"),
    [
        ("", "do=view&do=view", "public"),
        ("", "do=view&%64o=delete", None),
        ("", "do=delete&do=view", None),
        ("Tenant: demo", "", "demo"),
        ("Tenant: demo\r\nTenant: other", "", None),
        ("Tenant: demo\r\nConnection: close, Tenant", "", None),
        ("Upgrade: websocket\r\nConnection: Upgrade", "", "socket"),
        ("Cookie: mode=%61dmin", "do=view", None),
        ("Cookie: mode=a%20b", "do=view", "public"),
        ("Cookie: beta=1; beta=0", "", "beta"),
    ],
)
def test_ambiguous_value_cannot_avoid_access_control(header: str, query: str, expected: str | None) -> None:
    auth, compress = (PluginUse(name, "", "", "{}") for name in ("jwt", "compress"))
    routes = [
        Route("admin", cookies=(("mode", "admin"),), plugins=(auth,)),
        Route("beta", cookies=(("beta", "1"),), plugins=(auth,)),
        Route("demo", headers=(("tenant", "demo"),)),
        Route("public", query=(("do", "view"),)),
        Route("socket", headers=(("upgrade", "websocket"),)),
        Route("rest", plugins=(auth, compress)),
    ]
    values = HeaderCookieQueryLookup(f"\r\n{header}\r\n".encode(), f"/?{query}".encode())
    route = partial(route_request, Router(routes, [Listener("web", ())], ()), "web", "", "/", "GET", values)

    if expected is None:
        with pytest.raises(ClientError, match="ambiguous"):
            route()
    else:
        assert [route().route] == [each for each in routes if each.name == expected]
