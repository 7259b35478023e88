"""Patterns for the values of headers, cookies and query parameters."""

from __future__ import annotations

from functools import partial
from urllib.parse import parse_qsl

import pytest
from cost import cpu_seconds
from hypothesis import given
from hypothesis import strategies as st

from lb.http.routing import Router, find_route_conflicts
from lb.http.value_patterns import RequestValues, ValuePattern, mask_pattern
from lb.model import Listener, Route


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
    assert RequestValues(b"\r\nCookie: %b\r\n" % header, b"/").get("cookie:id") == values


@given(st.lists(st.sampled_from([*"ab &&==+%?", "%61", "%20", "%26", "%3d", "%C3%A9", "%5c", "\\"])))
def test_query_is_decoded_like_a_form(parts: list[str]) -> None:
    query = "".join(parts).replace(" ", "+")
    pairs = parse_qsl(query, keep_blank_values=True)
    values = RequestValues(b"\r\n", b"/?" + query.encode())

    for name in ("a", "ab", "a b", "é"):
        assert values.get(f"query:{name}") == [value for key, value in pairs if key == name]


def test_encoded_line_feed_does_not_separate_values() -> None:
    assert RequestValues(b"\r\n", b"/?role=x%0aadmin").get("query:role") == ["x%0aadmin"]


def test_invalid_utf_8_does_not_avoid_a_regular_expression() -> None:
    values = RequestValues(b"\r\nUser-Agent: \xff Bot\r\n", b"/").get("user-agent")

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
        assert not pattern.matches(RequestValues(data, data).get(key))

    assert cpu_seconds(partial(match, 8000), 5) < 24 * cpu_seconds(partial(match, 1000), 5)


def test_more_specific_pattern_wins() -> None:
    patterns = ["grpc-web", "grpc-*", "grpc*", "~g.pc", "*"]
    routes = [Route(f"r{9 - rank}", headers=(("x", each),)) for rank, each in enumerate(patterns)]
    request = ("web", "", "/", "GET", RequestValues(b"\r\nx: grpc-web", b"/").get)

    for start, expected in enumerate(routes):
        router = Router(routes[start:], [Listener("web", ())], ())
        assert router.route(*request).route == expected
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
        assert mask_pattern(shown) == shown
    for secret in ("two words 0123456", "Bearer 0123456789abcdef*", "~^(a|0123456789/abcdef)$"):
        assert mask_pattern(secret) == "***"
