"""The RE2 prefilter never changes which route a path gets."""

from __future__ import annotations

import re
import warnings

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.access.ambiguity import route_request
from lb.http.routes.pattern_set import PATTERNS_MAX, PATTERNS_MIN, PatternSet
from lb.http.routes.routing import Router
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import Listener, Route

SYNTAX = (
    *("a", "b", "K", "/", "1", "-", ".", "é", "^", "$", "|", "*", "+", "?", "*?", "*+", "(a)", "(a|b)"),
    *("(?i)", "(?i:k)", "(?s)", "(?m)", "(?x)", "(?a)", "(?=a)", "(?!a)", "(?<=a)", "[", "[^", "]"),
    *("{2}", "{1,}", "{,2}", "{01}", "{1,02}", "{", "}", r"\d", r"\D", r"\w", r"\W", r"\s", r"\S", r"\b"),
    *(r"\B", r"\A", r"\Z", r"\1", r"\0", r"\101", r"\x41", r"\u212a", r"\.", r"\-", "[ab]", "[:alpha:]"),
)  # fmt: skip
PATHS = st.text("abAkK/1-.{},0:] ", max_size=6) | st.text("a/\n\x1cé\u212a", max_size=3)


def is_valid(pattern: str) -> bool:
    with warnings.catch_warnings(action="error"):
        try:
            re.compile(pattern)
        except (re.error, Warning):
            return False
    return True


@given(
    st.lists(st.lists(st.sampled_from(SYNTAX), min_size=1, max_size=5).map("".join), min_size=10),
    st.lists(PATHS, min_size=10),
)
def test_every_matching_pattern_is_a_candidate(sources: list[str], paths: list[str]) -> None:
    patterns = list(filter(is_valid, sources))
    prefilter = PatternSet(patterns)

    for path in paths:
        candidates = prefilter.candidates(path)
        assert candidates == sorted(set(candidates))
        assert {index for index, each in enumerate(patterns) if re.search(each, path)} <= set(candidates)


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        ("^/a{,2}$", "/aa"),
        ("^/a{02}$", "/aa"),
        ("^/a{1,02}$", "/aa"),
        ("^/[a[:digit:]]$", "/:]"),
        ("^/" + "(a)" * 12 + r"\12$", "/" + "a" * 13),
        ("(?i)^/\u0131$", "/i"),
        (r"^/\w$", "/é"),
        (r"^/\s$", "/\x1c"),
        ("^/a$", "/a\n"),
        ("^/(?!b)", "/a"),
        pytest.param("^/a{1001}", "/" + "a" * 1001, id="long repetition"),
    ],
)
def test_pattern_that_re2_reads_differently_is_a_candidate(pattern: str, path: str) -> None:
    assert re.search(pattern, path)
    assert 1 in PatternSet(["^/other$", pattern]).candidates(path)


def test_all_patterns_are_candidates_if_the_set_needs_too_much_memory() -> None:
    patterns = [f"/{number}[a-z]{{1000}}" * 9 for number in range(40)]

    assert PatternSet(patterns).candidates("/x") == list(range(40))


def test_patterns_that_cannot_match_are_not_candidates() -> None:
    prefilter = PatternSet([rf"^/thing{number}/\d+$" for number in range(PATTERNS_MAX)])

    assert prefilter.candidates("/thing7/1") == [7]
    assert prefilter.candidates("/other") == []


def test_indexed_router_agrees_with_the_plain_one() -> None:
    patterns = [rf"^/t{number}/\d+" for number in range(PATTERNS_MAX + 50)] + [r"/7$", "^/t(?=1)", r"\.png$"]
    routes = [
        Route(f"r{index}", upstream="app", path=f"~{each}", methods=("POST",) if index % 3 else ())
        for index, each in enumerate(patterns)
    ]
    listeners = [Listener("web", ("127.0.0.1:80",))]
    plain, indexed = Router(routes, listeners, ["app"]), Router(routes, listeners, ["app"])
    assert len(list(indexed.index_patterns())) == 2
    values = HeaderCookieQueryLookup(b"", b"/")

    for number in range(0, len(patterns), 7):
        for path in (f"/t{number}/7", f"/t{number}/x.png", f"/t{number}/é/7", f"/t{number}"):
            for method in ("GET", "POST"):
                request = ("web", "a.example", path, method, values)
                assert route_request(indexed, *request) == route_request(plain, *request)


def test_route_that_is_added_after_indexing_is_found() -> None:
    routes = [Route(f"r{number}", hosts=("a",), path=f"~^/{number}$") for number in range(PATTERNS_MIN + 1)]
    router = Router(routes[:-1], [Listener("web", ())], ())
    list(router.index_patterns())
    router.add(routes[-1])

    found = [router.find("web", "a", f"/{number}", "GET", lambda _: ()) for number in range(len(routes))]

    assert [each.route for each in found] == routes
