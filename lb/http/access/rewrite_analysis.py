"""
Computes which URLs a list of rewrite rules turns into a target, and which targets it can produce.

A rule is *reversible* if it only replaces fixed text at the start and the end of a path, as `strip_prefix`
and `^/old/(.*)` do. `sources_of` then finds the URLs of a target exactly. Any other rule may drop text, so
that a target has endless URLs. For such a rule, `target_shapes` gives an upper bound of the targets.

A *shape* is a path in which `WILDCARD` stands for any text. It is also a valid example of such a path.
"""

import re
from collections.abc import Container, Sequence
from typing import Final

from lb.http.paths import decode_punctuation
from lb.http.regex import compile_regex
from lb.http.rewriting import ANY_NAME, PathRewriteRule
from lb.http.routes.pattern_prefixes import (
    LITERAL,
    common_start,
    literal_text,
    matches_all_from,
    may_match_from,
)
from lb.http.routes.route_patterns import normalise_path_pattern
from lb.http.work_budget import STEP_WORK, charge

WILDCARD: Final = ANY_NAME[1:]
SHAPES_MAX = 256  # Each rule can double the shapes. Beyond this number, any target counts as possible.
_ANY_TEXT: Final = r"/?(?:\.|\[\^\?\])[*+]"
# An expression that spells out the whole path, except for at most one group.
_WHOLE_PATH: Final = re.compile(rf"\^({LITERAL}*)(?:\({_ANY_TEXT}\)|\((?!\?)[^()]*\)({LITERAL}*)\$|\$)")
_ENDS_WITH_REST: Final = re.compile(rf"\({_ANY_TEXT}\??\)(?:/\?)?\$?$")
# The usual ways to remove a prefix with or without its slash, as in `^/app(/|$)(.*)` and `^/app/?(.*)`.
_OPTIONAL_SLASH: Final = re.compile(r"(?<=\w)(?:\(/\|\$\)|/\?)(?=\(\.\*\)\$?$)")
# A character or class that cannot match a slash, with its quantifier, and a group that has only such parts.
_IN_SEGMENT: Final = r"(?:[\w-]|\\[.dw]|\[\^/[\w.]*\]|\[(?:\w-\w|[\w.])+-?\])(?:[*+?]|\{[\d,]+\})?"
_GROUP_IN_SEGMENT: Final = rf"\((?:\||{_IN_SEGMENT})+\)"
# An expression with a fixed number of leading segments, and then a group that takes all further directories.
_KEEPS_DIRECTORIES: Final = re.compile(
    rf"(\^(?:{LITERAL}|{_GROUP_IN_SEGMENT}(?=/))*)\(\.[*+]\)(?:(?:{_IN_SEGMENT}|{_GROUP_IN_SEGMENT})*\$)?"
)


class Source:
    """
    A URL that leads to a target.

    Attributes:
        url: The path that a client would request.
        fixed: How many characters at the start of the target come from the rules and not from the URL.
        shift: What to add to a later position in the target to get that in the URL.
    """

    __slots__ = ("fixed", "shift", "url")

    def __init__(self, url: str, shift: int = 0, fixed: int = 0) -> None:
        self.url = url
        self.shift = shift
        self.fixed = fixed


class Reversal:
    """Undoes one rule. If the rule is not reversible, it finds only the paths that the rule leaves alone."""

    __slots__ = ("_end", "_new_end", "_new_start", "_rule", "_starts")

    def __init__(self, rule: PathRewriteRule) -> None:
        self._rule = rule
        self._starts: list[str] = []  # The texts that `_new_start` may have replaced.
        self._end = self._new_end = ""
        self._new_start = _fold(rule.add or rule.new_path.texts[0])
        if rule.pattern is None:
            self._starts = [rule.strip, ""]
        elif (parts := _reversible_parts(rule)) is not None:
            start, self._end = literal_text(parts[1]), literal_text(parts[2] or "")
            self._starts = [start, start.rstrip("/") + "/"]  # A repeated slash in the result is merged.
            self._new_end = _fold("".join(rule.new_path.texts[1:]))

    def may_undo(self, path: str) -> bool:
        """Whether `sources` may find anything but the path itself."""
        return bool(self._starts) and (path + "/")[: len(self._new_start)].lower() == self._new_start

    def sources(self, target: Source, assumed: Container[str] = ()) -> list[Source]:
        """
        Return the paths that the rule turns into `target`, ignoring letter case and a final slash.

        A candidate in `assumed` is returned without running the rule on it.
        """
        rule = self._rule
        if not (rule.add or target.url.startswith(rule.start.rstrip("/")) or self.may_undo(target.url)):
            charge(STEP_WORK // 8)
            return [target]  # A site's many unrelated rules must not use up the budget.
        found = {target.url: target}
        bare, length = target.url.rstrip("/"), len(self._new_start)
        for path in [target.url, bare if bare != target.url else bare + "/"]:
            charge(STEP_WORK // 4 + len(path))
            if path.lower().startswith(self._new_start) and path.lower().endswith(self._new_end):
                kept = path[length : len(path) - len(self._new_end)]
                for start in self._starts:
                    shift, fixed = (
                        target.shift + len(start) - length,
                        max(target.fixed, length - target.shift),
                    )
                    for url in [start + kept + self._end, start + kept.lower() + self._end]:
                        found.setdefault(url, Source(url, shift, fixed))
        by_page: dict[str, Source] = {}  # The guards look up the other spellings of each URL themselves.
        for url, source in found.items():
            page = url.lower().replace("//", "/").rstrip("/")
            if url[:1] == "/" and page not in by_page:
                charge(STEP_WORK // 2 + len(url))
                result = target.url if url in assumed else self._rule.rewrite_path(url)
                if result == target.url or _page(result) == _page(target.url):
                    by_page[page] = source
        return list(by_page.values())


def sources_of(reversals: Sequence[Reversal], target: Source, ignored: Container[str] = ()) -> list[Source]:
    """Return the URLs, except `ignored`, that some rules turn into a target. `reversals` has their order."""
    found = [target]
    for reversal in reversed(reversals):
        assumed: Container[str] = ignored if reversal is reversals[0] else ()
        sources = [source for each in found for source in reversal.sources(each, assumed)]
        found = list({each.url: each for each in sources}.values())
    return [each for each in found if each.url not in ignored]


def pattern_shapes(pattern: str | None) -> list[str]:
    """Return shapes that together cover all paths of a path pattern."""
    normal = normalise_path_pattern(pattern) or "/"
    if normal[0] == "=":
        return [normal[1:]]
    below = (common_start(normal) or "/") + WILDCARD
    return [below] if normal == "/" or normal[0] == "~" else [below, normal]


def target_shapes(rules: Sequence[PathRewriteRule], pattern: str | None) -> dict[str, bool]:
    """Map the shapes into which rules can turn a pattern's paths to whether `sources_of` can undo that."""
    shapes = dict.fromkeys(pattern_shapes(pattern), True)
    for rule in rules:
        is_reversible = rule.pattern is None or _reversible_parts(rule) is not None
        results = [(shape, flag) for shape, flag in shapes.items() if not _always_applies(rule, shape)]
        results += [
            (new, flag and is_reversible) for shape, flag in shapes.items() for new in new_shapes(rule, shape)
        ]
        shapes = {shape: (shape, False) not in results for shape, _ in results}
        if len(shapes) > SHAPES_MAX:
            return {ANY_NAME: False}
    return shapes


def new_shapes(rule: PathRewriteRule, shape: str) -> list[str]:
    """Return the shapes into which a rule turns those paths of a shape that it applies to."""
    start = shape_start(shape)
    if rule.pattern is None or start == shape:
        found = [] if rule.rewrite_target(shape) is None else [rule.rewrite_path(shape)]
        may_strip = start != shape and rule.strip.startswith(start)
        return [*found, rule.add + ANY_NAME, rule.add or "/"] if may_strip else found
    if not may_match_from(rule.pattern.source, start):
        return []
    captured = [WILDCARD] * (rule.pattern.groups + 1)
    example = rule.pattern.search(start + WILDCARD)
    if example is not None and start[-1] == "/" and _keeps_rest(rule.pattern.source, start):
        captured[-1] = example[-1]
    for number, text in enumerate(_captured_directories(rule.pattern.source, start), 1):
        captured[number] = text
    return ["/" + rule.new_path.expand(captured).lstrip("/").replace("//", "/")]


def shape_start(shape: str) -> str:
    """Return the text before a shape's first wildcard, or all of a shape without one."""
    return shape.partition(WILDCARD)[0]


def has_shape(path: str, shape: str) -> bool:
    """Whether a path may be one of those that a shape stands for, ignoring letter case and a final slash."""
    charge(STEP_WORK // 4 + len(path))
    page, parts = _page(path), _page(shape).split(WILDCARD)
    if len(parts) == 1:
        return page == parts[0]
    return (page + "/").startswith(parts[0]) and page.endswith(parts[-1])


def _always_applies(rule: PathRewriteRule, shape: str) -> bool:
    """Whether a rule is known to apply to every path of a shape."""
    if rule.pattern is not None and WILDCARD in shape:
        return matches_all_from("~" + rule.pattern.source, shape_start(shape))
    return rule.rewrite_target(shape) is not None


def _keeps_rest(expression: str, start: str) -> bool:
    """Whether the last group takes the rest of the path, and no other part can reach beyond `start`."""
    head = _ENDS_WITH_REST.sub("", expression)
    slashes = head.replace("[^/", "").replace("/|", "|").count("/")
    if slashes > start.count("/"):
        return False  # An optional part may take further segments.
    return head != expression and head[:1] == "^" and re.search(r"(?<!\\)\.|\[\^(?!/)|\)[*+]", head) is None


def _captured_directories(expression: str, start: str) -> list[str]:
    """Return the shapes that the first groups capture from every path below `start`, if they are known."""
    parts = _KEEPS_DIRECTORIES.fullmatch(expression)
    if parts is None or start[-1] != "/":
        return []
    head = compile_regex(parts[1]).search(start)
    return [] if head is None else [*head[1:], start[len(head[0]) :] + WILDCARD]


def _reversible_parts(rule: PathRewriteRule) -> re.Match[str] | None:
    """Return the literal start and end of a reversible rule's expression as two groups, or else None."""
    pattern = rule.pattern
    if pattern is None or rule.new_path.groups != ([pattern.groups] if pattern.groups else []):
        return None
    # `Reversal` tries the start both with and without a final slash.
    return _WHOLE_PATH.fullmatch(_OPTIONAL_SLASH.sub("", pattern.source))


def _fold(path: str) -> str:
    return (decode_punctuation(path) if "%" in path else path).lower()


def _page(path: str) -> str:
    """Return the same text for all spellings of a path that a tolerant backend does not distinguish."""
    return _fold(path).replace("//", "/").rstrip("/")
