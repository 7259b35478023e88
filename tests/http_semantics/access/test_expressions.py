"""The parts of expressions and rewrites on which the guards rely."""

import random
from itertools import product

import pytest

from http_semantics.access.routes import (
    prefixes,
    rewrite,
    rule,
    use,
)
from lb.http.regex import REGEX_MEMORY_MAX, Regex, RegexSet, compile_re2, overlap_work
from lb.http.regex_syntax import (
    EXCLUDED_CHARS_MAX,
    REGEX_REPEAT_MAX,
    TURKISH_I,
    required_text,
    required_texts,
    translate,
)
from lb.http.rewriting import path_rewrite_rules, rewritten_target
from lb.model import PluginUse


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("a.{10}", []),
        ("a.{11}", [(11, b"a")]),
        ("a.{2,11}", [(11, b"a")]),
        ("a.{11,}", [(11, b"a")]),
        ("a.[99]b{2}", []),
        ("a.{x", []),
        ("(?i)a.{11}", [(11, b"Aa")]),
        ("(?s)i.{11}", [(11, b"i")]),
        ("a(.){11}", [(11, b"a")]),
        ("a[ab].{11}", [(11, b"a")]),
        ("[ab]a.{11}", [(11, b"a")]),
        ("ab.{11}", [(11, b"b")]),
        ("a+[bc].{11}", [(11, b"bc")]),
        (r"a\b.{11}", [(11, b"a")]),
        ("a[^a]{11}", []),
        ("[ab]{11}", []),
        ("^a.{11}", []),
        ("^b*a.{11}", [(11, b"a")]),
        ("^b{2,}a.{11}", [(11, b"a")]),
        ("é(.){11}", [(11, bytes(sorted("é".encode())))]),
    ],
)
def test_the_repetitions_that_can_overlap(source: str, expected: list[tuple[int, bytes]]) -> None:
    assert overlap_work(source).repetitions == expected


def test_overlap_grows_with_the_count_and_the_partial_matches() -> None:
    short, long = overlap_work("a.{11}"), overlap_work("a.{12}")

    assert 0 == short.for_text(b"b") < short.for_text(b"a") < short.for_text(b"aa") < long.for_text(b"aa")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (r"^/A\.b[.]c", "/a.b.c"),
        ("abc?d", "ab"),
        ("abc(?i)?d", "ab"),
        ("ab(cde|f)g", "ab"),
        ("a(b)cd", "cd"),
        ("a((b)cde)", "a"),
        ("a.bc", "bc"),
        ("ab|c", ""),
        (r"ab\x41", ""),
        ("aébc", "bc"),
        ("a.bcd?", "bc"),
    ],
)
def test_the_text_that_every_match_contains(source: str, expected: str) -> None:
    assert required_text(source) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (r"(?i)\.(SQL|bak)$", [".sql", ".bak"]),
        (r"^/(?:a\|b|c[.])/", ["/a|b/", "/c./"]),
        ("a(b|)c", ["abc", "ac"]),
        ("a(bc|de)?f", ["a"]),
        ("a(bc|de)(?i)*f", ["a"]),
        ("a(b.|c)d", ["a"]),
        ("a((b|c)d)?", ["a"]),
        ("(a|b)c|d", ["", ""]),
        ("ab", ["ab"]),
    ],
)
def test_the_texts_of_which_every_match_contains_one(source: str, expected: list[str]) -> None:
    assert required_texts(source) == expected


def test_a_set_rules_out_no_match_of_generated_expressions() -> None:
    rng = random.Random(0)
    groups = ["(a|b)", "(ab|c|)", "(?:bc|a)", "(?i:a|", "(", ")", "(?i)"]
    parts = [*groups, "a", "b", "ab", "|", "?", "*", "{2}", "."]
    texts = ["".join(each) for size in range(5) for each in product("abc", repeat=size)]
    for _ in range(2000):
        source = "".join(rng.choices(parts, k=rng.randint(1, 5)))
        try:
            regex = Regex(source)
        except ValueError:
            continue
        combined = RegexSet([source])
        assert list(filter(combined.matching, texts)) == list(filter(regex.matches, texts)), source


@pytest.mark.parametrize(
    ("source", "matching", "other"),
    [
        ("a$", "a\n", "ab"),
        (r"^\w$", "é", "-"),
        (r"^[\w]$", "é", "-"),
        (r"^[^\W]$", "é", "-"),
        (r"a\b", "a-", "ab"),
        ("(?i)i", TURKISH_I[0], "é"),
        ("(?i)i", TURKISH_I[1], "é"),
        ("(?i)" + TURKISH_I[0], "i", "a"),
        ("(?s)i" + TURKISH_I[0], "i" + TURKISH_I[0], "ii"),
        (r"a(?!b\.|c)", "abx", "ab."),
        ("a(?!b|bc)", "a", "abx"),
        ("a(?!b).*", "ac", "ab"),
        ("a.b", "a\nb", "ab"),
        ("a" + TURKISH_I[0], "a" + TURKISH_I[0], TURKISH_I[0]),
    ],
)
def test_an_expression_and_a_set_agree(source: str, matching: str, other: str) -> None:
    regex, combined = Regex(source), RegexSet(["zz", source])

    assert (regex.matches(matching), regex.matches(other)) == (True, False)
    assert (combined.matching(matching), combined.matching(other)) == ([1], [])


@pytest.mark.parametrize(
    ("accepted", "rejected"),
    [
        (f"a{{{REGEX_REPEAT_MAX},}}", f"a{{1,{REGEX_REPEAT_MAX + 1}}}"),
        ("[99]", "a{99}"),
        (r"\w", r"\w\b"),
        ("é", r"é\b"),
        (r"a\b", r"a\B"),
        ("a(?!bc)", "a(?!bc"),
        ("a(?!b|c)", "a(?!b|)"),
        (f"(?!b|{'a' * EXCLUDED_CHARS_MAX})", f"(?!b|a{'a' * EXCLUDED_CHARS_MAX})"),
    ],
)
def test_the_boundaries_of_the_syntax(accepted: str, rejected: str) -> None:
    translate(accepted)
    with pytest.raises(ValueError, match=r"RE2|repetition"):
        translate(rejected)


@pytest.mark.parametrize(
    ("plugin", "target", "expected"),
    [
        (rewrite("^/a", r"\g<0>/b"), "/a?q", "/a/b?q"),
        (rewrite("^/a/(.*)", r"/b?c=\1&{query}"), "/a/&", "/b?c=%26"),
        (rewrite("^/a(.*)", r"/\1"), "/a/b", "/b"),
        (rewrite("^/a/(.*)", r"\1"), "/a/b", "b"),
        (prefixes("/a"), "/a", "/"),
        (prefixes("/a"), "/ab", "/ab"),
        (prefixes("/a"), "/a;x/b", "/b"),
        (prefixes("/a", "/b"), "/c?q", "/b/c?q"),
    ],
)
def test_the_target_after_a_rewrite(plugin: PluginUse, target: str, expected: str) -> None:
    assert rewritten_target([rule(plugin)], target) == expected


def test_only_rewrites_of_the_path_are_rules() -> None:
    assert not path_rewrite_rules([use("rewrite", host="a.test"), use("redirect", match="^/", to="/a")])


@pytest.mark.parametrize(
    "plugin",
    [
        (rewrite("^/(a)", r"/\2")),
        (rewrite("^/(a)", r"/\g<name>")),
        (rewrite("^/(a)", r"/\1\x")),
        (use("rewrite", to=r"/\1")),
    ],
)
def test_a_backslash_must_name_a_group(plugin: PluginUse) -> None:
    with pytest.raises(ValueError, match="group"):
        rule(plugin)


def test_the_rest_after_an_exclusion_is_part_of_the_match() -> None:
    assert Regex("a(?!b).*").search("acd") == ["acd"]


def test_re2_has_limited_memory_and_logs_no_expression() -> None:
    options = compile_re2("a").options

    assert options.max_mem == REGEX_MEMORY_MAX
    assert not options.log_errors


def test_a_rule_that_does_not_match_has_no_target() -> None:
    assert rule(rewrite("^/a", "/b")).rewrite_target("/c") is None


def test_an_expression_for_one_line_matches_no_line_feed() -> None:
    assert compile_re2("a.b", within_lines=True).search(b"a\nb") is None


@pytest.mark.pure_only("changes a constant of a compiled module")
def test_an_expression_may_be_as_large_as_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.http.regex.REGEX_SIZE_MAX", compile_re2("ab").programsize)

    compile_re2("ab")
    with pytest.raises(ValueError, match="too large"):
        compile_re2("abc")
