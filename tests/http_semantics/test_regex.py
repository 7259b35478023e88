"""A regular expression for paths matches all that it matches in a backtracking engine, or is rejected."""

import re
import warnings

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.regex import RegexSet, compile_regex
from lb.http.routes.route_tables import PATTERNS_PER_SET_MAX
from lb.http.routes.routing import Router
from lb.model import Listener, Route

SYNTAX = (
    *("a", "b", "K", "/", "1", "-", ".", "é", "^", "|", "*", "+", "?", "*?", "*+", "(a)", "(a|b)", "(a|$)"),
    *("(?i)", "(?i:k)", "(?s)", "(?m)", "(?x)", "(?=a)", "(?!a)", "(?!ab|a/|1)", "(?<=a)", "[", "[^", "]"),
    *("{2}", "{1,}", "{,2}", "{01}", "{1,02}", "{", "}", r"\d", r"\D", r"\w", r"\W", r"\s", r"\S", "$"),
    *(r"\B", r"\A", r"\Z", r"\1", r"\0", r"\101", r"\x41", r"\u212a", r"\.", r"\-", "[ab]", r"[^\W_]"),
)  # fmt: skip


@given(
    st.lists(st.lists(st.sampled_from(SYNTAX), min_size=1, max_size=4).map("".join), min_size=10),
    st.lists(st.text("abAkK/1-.{},0:] ", max_size=5) | st.text("a/\x1cé\u212a", max_size=3), min_size=10),
)
def test_an_accepted_expression_matches_what_it_matches_in_python(
    sources: list[str], paths: list[str]
) -> None:
    for source in sources:
        try:
            with warnings.catch_warnings(action="error"):
                reference, regex = re.compile(source), compile_regex(source)
        except re.error, Warning, ValueError:
            continue
        combined = RegexSet([source])
        for path in paths:
            expected = reference.search(path) is not None
            if expected or (path.isascii() and path.isprintable()):
                assert regex.matches(path) == bool(combined.matching(path)) == expected, (source, path)


@pytest.mark.parametrize(
    ("source", "matching", "other"),
    [
        (r"\.sql$", "/a.sql\n", "/a.sql\nx"),
        (r"^/a(/|$)", "/a\n", "/ab"),
        (r"^/[$]\$\Q$\E", "/$$$", "/"),
        (r"^/a/.*\.php", "/a/\n.php", "/b/.php"),
        (r"^/.\.php", "/\udcff.php", "/ab.php"),
        (r"^/.\.php", "/é.php", "/éé.php"),
        (r"^/\w+$", "/résumé", "/a-b"),
        (r"^/[\w-]+$", "/é-b", "/a.b"),
        (r"^/[^\W_]$", "/é", "/_"),
        (r"^/\d$", "/\u0663", "/é"),
        (r"^/\s+$", "/\x1c\v\xa0", "/é"),
        (r"/admin\b", "/admin.json", "/admins"),
        ("(?i)^/admin", "/adm\u0131n", "/admén"),
        ("(?i)^/\u0131$", "/I", "/j"),
        ("^/\u0131$", "/\u0131", "/i"),
        ("(?i)^/é", "/É", "/e"),
        *[(source, "/a", "/b") for source in ("/ab?", "/ab*", "/ab{0}", "/ab(?i)*", "/a(long)?", "long|a")],
        *[(source, "/A", "/1") for source in (r"/\x41", r"/\pL", r"\057A", "(?i)/a", r"/Ab\Q\E?")],
        ("^/a{64}", "/" + "a" * 64, "/" + "a" * 63),
        (r"/\.(?!well-known/)", "/.well-known", "/.well-known/"),
        (r"/\.(?!well-known/)", "/.well-known/.git", "/.well-known/a.txt"),
        (r"/\.(?!well-known).*", "/.", "/.well-known"),
        (r"^/(?!a\.b|a[.]c|d)", "/a.d", "/a.c"),
    ],
)
def test_no_difference_of_re2_weakens_a_rule(source: str, matching: str, other: str) -> None:
    regex, combined = compile_regex(source), RegexSet(["^/unrelated", source])

    assert (regex.matches(matching), regex.matches(other)) == (True, False)
    assert (combined.matching(matching), combined.matching(other)) == ([1], [])


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("a{,3}", "write {0,3}"),
        ("a{1,03}", "write {3}"),
        ("a{1,65}", "use + or *"),
        ("a(?=b)", "match the text itself"),
        ("(?!a)b", "a route of their own"),
        ("a(?!b+)", "only plain text"),
        ("(a(?!b))", "at the end"),
        ("a(?!b|)", "only plain text"),
        ("(?<!a)b", "[^a]b"),
        (r"(a)\1", "list the cases"),
        ("(?>a)", "write (?:...)"),
        ("(ab)*+", "write a*"),
        ("(?ix)a", "only the flags"),
        (r"a\Z", "write $"),
        (r"\u00e9", r"\x{e9}"),
        (r"\bécole", "name the separators"),
        (r"\w\b", "name the separators"),
        (r"a\B", "name the separators"),
        ("(a", "missing )"),
        ("[a-z]{60}/" * 200, "too large"),
    ],
    ids=lambda value: value[:20],
)
def test_unsupported_syntax_gets_an_alternative(source: str, advice: str) -> None:
    with pytest.raises(ValueError, match=re.escape(advice)):
        compile_regex(source)


def test_a_search_returns_the_groups_without_the_text_that_follows() -> None:
    regex = compile_regex("/(?P<name>[a-z]+)(-)?/(?!old)")

    assert (regex.groups, regex.group_names) == (2, {"name": 1})
    assert regex.search("/docs/olive") == ["/docs/", "docs", ""]
    assert regex.search("/docs/old") is None


def test_a_set_that_needs_too_much_memory_still_finds_its_matches() -> None:
    sources = [f"^/{number}/|" + "[a-z]{60}/" * 150 for number in range(30)]

    assert RegexSet(sources).matching("/7/") == [7]


def test_routes_are_found_in_several_sets_and_after_another_is_added() -> None:
    routes = [Route(f"r{number}", path=f"~^/{number}$") for number in range(PATTERNS_PER_SET_MAX + 2)]
    router = Router(routes[:-1], [Listener("web", ())], ())
    assert len(list(router.index_patterns())) == 2
    router.add(routes[-1])

    found = [router.find("web", "a", f"/{number}", "GET", lambda _: ()) for number in range(len(routes))]

    assert [each.route for each in found] == routes
