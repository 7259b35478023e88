"""What Accord can prove about the paths that patterns match and rewrites produce. `*` is the wildcard."""

import pytest

from http_semantics.access.routes import (
    prefixes,
    rewrite,
    rule,
)
from lb.http.access.rewrite_analysis import (
    WILDCARD,
    Reversal,
    Source,
    has_shape,
    new_shapes,
    sources_of,
    target_shapes,
)
from lb.http.access.target_expressions import target_expressions
from lb.http.routes.pattern_prefixes import common_start, matches_all_from, may_match_from, split_segments
from lb.model import PluginUse

MOVE = rewrite("^/old/(.*)", r"/n/\1")
PAGE = rewrite("^/p/([a-z]+)[.]htm$", r"/in/\1.php")
DROP = rewrite("^/api/[^/]+/(.*)", r"/\1")
LANGUAGE = rewrite("^/(en|de)/(.*)", r"/\2")


def shape(text: str) -> str:
    return text.replace("*", WILDCARD)


@pytest.mark.parametrize(
    ("plugins", "target", "expected"),
    [
        ([MOVE], "/n/a", {"/n/a": (0, 0), "/old/a": (2, 3)}),
        ([MOVE], "/N/A", {"/N/A": (0, 0), "/old/A": (2, 3)}),
        ([MOVE], "/n", {"/n": (0, 0), "/old/": (2, 3)}),
        ([MOVE], "/old/a", {}),
        ([MOVE], "/b", {"/b": (0, 0)}),
        ([PAGE], "/in/A.php/", {"/in/A.php/": (0, 0), "/p/a.htm": (-1, 4)}),
        ([PAGE], "/in/1.php", {"/in/1.php": (0, 0)}),
        ([prefixes("/v1")], "/a", {"/a": (0, 0), "/v1/a": (3, 0)}),
        ([prefixes("/v1", "/b")], "/a", {}),
        ([prefixes("/v1", "/b")], "/b/a", {"/v1/a": (1, 2), "/a": (-2, 2)}),
        ([prefixes("", "/b")], "/ba", {}),
        ([prefixes("", "/b%40")], "/b@/a", {"/a": (-3, 3)}),
        ([MOVE, prefixes("", "/b")], "/b/n/a", {"/n/a": (-2, 2), "/old/a": (0, 5)}),
        ([rewrite("^/a$", "/bb")], "/bb", {"/bb": (0, 0), "/a": (-1, 3)}),
        ([rewrite("^/a(/.*)", r"/b/\1")], "/b/c", {"/b/c": (0, 0), "/a/c": (0, 3)}),
        ([DROP], "/a", {"/a": (0, 0)}),
        ([prefixes("", "/b")], "/b", {"/": (-2, 2)}),
    ],
)
def test_the_sources_of_a_target(
    plugins: list[PluginUse], target: str, expected: dict[str, tuple[int, int]]
) -> None:
    found = sources_of([Reversal(rule(each)) for each in plugins], Source(target))

    assert {each.url: (each.shift, each.fixed) for each in found} == expected


def test_an_ignored_url_is_left_out_but_proves_nothing_about_a_later_rule() -> None:
    reversals = [Reversal(rule(prefixes("", "/p"))), Reversal(rule(PAGE))]

    assert not sources_of(reversals, Source("/in/a.php"), {"/a.htm"})
    assert not sources_of(reversals, Source("/in/1.php"), {"/p/1.htm"})


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("/in/1.php", True),
        ("/in/1.txt", False),
        ("/p/x1.php", False),
    ],
)
def test_an_assumed_source_needs_only_the_fixed_text_of_the_rule(target: str, expected: bool) -> None:
    found = Reversal(rule(PAGE)).sources(Source(target), {"/p/1.htm"})

    assert ("/p/1.htm" in [each.url for each in found]) == expected


@pytest.mark.parametrize(
    ("plugin", "path", "expected"),
    [
        (MOVE, "/N", True),
        (MOVE, "/no", False),
        (DROP, "/a", False),
    ],
)
def test_only_the_results_of_a_reversible_rule_may_be_undone(
    plugin: PluginUse, path: str, expected: bool
) -> None:
    assert Reversal(rule(plugin)).may_undo(path) == expected


@pytest.mark.parametrize(
    ("plugins", "pattern", "reversible"),
    [
        ([], None, {"/*": True}),
        ([], "=/a", {"/a": True}),
        ([], "/a/", {"/a/*": True, "/a": True}),
        ([], "~^/a", {"/a*": True}),
        ([], "~a", {"/*": True}),
        ([MOVE], "~^/old/", {"/n/*": True}),
        ([prefixes("/a")], "~^/a/b/", {"/b/*": True}),
        ([DROP], None, {"/*": False}),
        ([DROP, prefixes("", "/b")], "=/api/v1/a", {"/b/a": False}),
        ([rewrite("^/a$", "/b")], "=/a", {"/b": True}),
        ([rewrite("^/a/(.*)", "/b")], "~^/a/", {"/b": False}),
        ([rewrite("^/a/[^/]+$", "/b")], "~^/a/", {"/a/*": True, "/b": False}),
    ],
)
def test_the_targets_of_a_pattern(
    plugins: list[PluginUse], pattern: str | None, reversible: dict[str, bool]
) -> None:
    found = target_shapes([rule(each) for each in plugins], pattern)

    assert found == {shape(text): flag for text, flag in reversible.items()}


@pytest.mark.parametrize(
    ("plugin", "before", "after"),
    [
        (prefixes("/a"), "/b/*", []),
        (prefixes("/a/b"), "/a", []),
        (prefixes("/a/b"), "/a/*", ["/*", "/"]),
        (prefixes("/a", "/b"), "/*", ["/b/*", "/b/*", "/b"]),
        (MOVE, "/a/*", []),
        (MOVE, "/*", ["/n/*"]),
        (MOVE, "/old/a", ["/n/a"]),
        (MOVE, "/old/a*", ["/n/*"]),
        (DROP, "/api/v1/a/*", ["/a/*"]),
        (rewrite("^/a/[0-9]+(.*)", r"/b/\1"), "/a/*", ["/b/*"]),
        (rewrite("^/[a-z]{2}(/.*)", r"\1"), "/en/a/*", ["/a/*"]),
        (rewrite("^/[a-z]{2}(/.*)", r"\1"), "/en/*", ["/*"]),
        (rewrite("^/(?:x/)?(.*)", r"/\1"), "/a/*", ["/a/*"]),
        (rewrite("^/(?:a/b/)?(.*)", r"/\1"), "/a/*", ["/*"]),
        (rewrite("/a/(.*)", r"/\1"), "/a/b/*", ["/*"]),
        (rewrite("^/.*/x?(.*)", r"/\1"), "/a/b/*", ["/*"]),
        (rewrite("^/(?:.*x)?(.*)", r"/\1"), "/a/b/*", ["/*"]),
        (rewrite("^/(a)", r"/\1"), "/a/b/*", ["/*"]),
        (rewrite("^/(en|de)/(.+)[.]css$", r"/\2/\1"), "/en/a/*", ["/a/*/en"]),
        (rewrite("^/(en|de)/(.+)[.]css$", r"/\2/\1"), "/*", ["/*/*"]),
        (rewrite("^/(.+)[.]css$", r"/\1"), "/a.c*", ["/*"]),
    ],
)
def test_the_shapes_after_one_rule(plugin: PluginUse, before: str, after: list[str]) -> None:
    assert new_shapes(rule(plugin), shape(before)) == [shape(each) for each in after]


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        ("/A/", "/a", True),
        ("/a/a", "/a", False),
        ("/a", "/a/*", True),
        ("/a%40//b/c", "/a@/*/c", True),
        ("/a/b/d", "/a/*/c", False),
        ("/b/b/c", "/a/*/c", False),
    ],
)
def test_a_shape_covers_each_spelling(path: str, text: str, expected: bool) -> None:
    assert has_shape(path, shape(text)) == expected


@pytest.mark.parametrize(
    ("plugins", "before", "after"),
    [
        ([DROP], "^/api/v1/a/", ["^/a/"]),
        ([DROP, DROP], "^/api/v1/a/", ["^/a/"]),
        ([DROP], "^/other", []),
        ([DROP], "^/api/v1$", []),
        ([DROP], "^/api/v", None),
        ([DROP], "^/api/v1/?$", None),
        ([DROP], "^/api/.*x", ["^/.*x"]),
        ([LANGUAGE], "^/(fr|en)/a", ["^/a"]),
        ([LANGUAGE], "^/(fr|it)/a", []),
        ([LANGUAGE], "^/[0-9]+/a", []),
        ([DROP], "^/api/v[0-9]/a", ["^/a"]),
        ([rewrite("^/[0-9]+/(.*)", r"/\1")], "^/(fr|it)/a", []),
        ([rewrite("^/a(/.*)", r"/b\1")], "^/a/c", ["^/b/c"]),
        ([rewrite("^/a/(.*)", r"/b-\1")], "^/a/c", [r"^/b\-c"]),
        ([rewrite("^/(a|b)/(.*)", r"/\1/x/\2")], "^/a/c", ["^/.*/x/c"]),
        ([rewrite("^/(a|b)/(.*)", r"/\2/\1")], "^/a/c", None),
        ([rewrite("^/a/(.*)", r"/\1.php")], "^/a/c", None),
        ([rewrite("^/a/x(.*)", r"/\1")], "^/a/xc", None),
        ([prefixes("/a", "/b")], "^/a/c", ["^/b/c", "^/b/a/c"]),
        ([prefixes("/a", "/b")], "^/x/c", ["^/b/x/c"]),
        ([prefixes("/a")], "^/a", None),
        ([LANGUAGE], "^/[.]", []),
        ([prefixes("/a", "/b")], "^/[.]", ["^/b/[.]"]),
        ([LANGUAGE], "^/d", None),
        ([rewrite("^/(en|de)/a", "/b")], "^/fr/a", []),
        ([rewrite("^/a", "/b")], "^/c", []),
        ([rewrite("^/(a|b)/(c|d)/(.*)", r"/\3")], "^/a/e/f", []),
        ([LANGUAGE], "^/en/?$", None),
        ([LANGUAGE, LANGUAGE], "^/en/a/", ["^/a/"]),
        ([rewrite("^/a(.*)", r"/\1")], "^/ab", None),
        ([rewrite("^/(a|b)/(c|d)/(.*)", r"/\3")], "^/(a|x)/e/f", []),
        ([LANGUAGE], "^/e", None),
    ],
)
def test_an_expression_follows_the_rewrites(
    plugins: list[PluginUse], before: str, after: list[str] | None
) -> None:
    assert target_expressions([rule(each) for each in plugins], before) == after


@pytest.mark.pure_only("changes a constant of a compiled module")
@pytest.mark.parametrize("limit", [1, 2])
def test_beyond_the_limit_any_target_is_possible(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    monkeypatch.setattr("lb.http.access.rewrite_analysis.SHAPES_MAX", limit)
    monkeypatch.setattr("lb.http.access.target_expressions.SHAPES_MAX", limit)

    assert (target_shapes([rule(MOVE)], None) == {shape("/*"): False}) == (limit == 1)
    assert (target_expressions([rule(DROP), rule(MOVE)], "^/api/v1/a") is None) == (limit == 1)


@pytest.mark.parametrize(
    ("pattern", "start"),
    [
        ("/a", "/a/"),
        (r"~^/a\.b[.]cd?", "/a.b.c"),
        ("~/a", ""),
        ("~^/a|/b", ""),
        ("~^/a((b|c)|d)", "/a"),
    ],
)
def test_the_common_start_of_a_pattern(pattern: str, start: str) -> None:
    assert common_start(pattern) == start


@pytest.mark.parametrize(
    ("pattern", "start", "expected"),
    [
        (None, "/", True),
        ("/a", "/a/", True),
        ("/a", "/a", False),
        ("=/a", "/a", False),
        ("~^/a", "/a", True),
        ("~^/ab", "/a", False),
        ("~^/a$", "/a", False),
        ("~^/a/.*$", "/a/", True),
        ("~^/a/.*$", "/b/", False),
    ],
)
def test_a_pattern_matches_all_paths_from_a_start(pattern: str | None, start: str, expected: bool) -> None:
    assert matches_all_from(pattern, start) == expected


@pytest.mark.parametrize(
    ("expression", "start", "expected"),
    [
        ("^/a/b", "/a/", True),
        ("^/a", "/a/b/", True),
        ("^/a", "/b/", False),
        ("^/a/|/b", "/b/", True),
        ("^/(a|b)/c/", "/a/c/", True),
        ("^/(a|b)/c/", "/a/d/", False),
        ("^/(a|b)/cd/", "/a/c", True),
        ("^/(a|b)$", "/a/", False),
        ("^/(a|b/c)/.*[.]xml$", "/d/", False),
        ("^/(a|b/c)/.*[.]xml$", "/b/", True),
        ("^/(a/|b/)?d/", "/d/", True),
        ("^/(a/|)d/", "/d/", True),
        ("^/(a|b/c)/|/d/", "/d/", True),
        ("^/(?i)a/b/", "/A/B/", True),
        ("^/.*/b/", "/a/c/", True),
    ],
)
def test_an_expression_may_match_from_a_start(expression: str, start: str, expected: bool) -> None:
    assert may_match_from(expression, start) == expected


@pytest.mark.parametrize(
    ("expression", "segments", "rest"),
    [
        ("^/api/v[12]/a.*", ["api", "v[12]"], "/a.*"),
        ("x/a/b", [], ""),
        ("^/a/|/b", [], ""),
    ],
)
def test_the_leading_segments_of_an_expression(expression: str, segments: list[str], rest: str) -> None:
    assert split_segments(expression) == (segments, rest)
