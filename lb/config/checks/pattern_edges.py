"""
Proves that two path patterns match no common path, from the texts with which their matches start or end.

An expression is expanded into outlines, in which `*` stands for anything but literal text and anchors.
For example, `^/a/.+[.]jpe?g$` has the outlines `^/a/*.jpg$` and `^/a/*.jpeg$`.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from lb.http.regex_syntax import split_tokens
from lb.http.routes.pattern_prefixes import LITERAL, common_start, literal_text
from lb.http.routes.route_patterns import normalise_path_pattern

OUTLINES_MAX: Final = 512  # For each alternative of an expression or group.
GROUPS_MAX: Final = 64  # Bounds the recursion.
PATTERNS_CACHED_MAX: Final = 4096

_ANY: Final = "*"
# Percent-encoding, escapes of several characters, named groups, and the flag that changes the anchors.
_UNSUPPORTED: Final = re.compile(r"%|\\[0-9xpPQ]|\(\?(?:P|<|[isU-]*m)")
_FLAGS: Final = re.compile(r"\(\?[isU-]*\)")
_NOT_LITERAL: Final = re.compile(r"[*^$]")


class _Edges(NamedTuple):
    """Every match of a pattern has one of these starts and one of these ends, in lower case."""

    starts: tuple[str, ...] = ("",)
    ends: tuple[str, ...] = ("",)


def are_disjoint(one: str | None, other: str | None) -> bool:
    """
    Whether no path can match both patterns, even if letter case and a final slash are ignored.

    The result is False in doubt, and if a pattern is an exact path or None.
    """
    first, second = _edges(one), _edges(other)
    pairs = ((first, second), (second, first))
    share_start = any(each.startswith(theirs.starts) for ours, theirs in pairs for each in ours.starts)
    share_end = any(each.endswith(theirs.ends) for ours, theirs in pairs for each in ours.ends)
    return not (share_start and share_end)


@lru_cache(PATTERNS_CACHED_MAX)
def _edges(written: str | None) -> _Edges:
    pattern = normalise_path_pattern(written or None) or "/"
    if pattern[0] == "=" or _UNSUPPORTED.search(pattern) or pattern.count("(") > GROUPS_MAX:
        return _Edges()
    if pattern[0] == "/":
        return _Edges(starts=(common_start(pattern).lower(),))
    outlines = _outlines(each for each in split_tokens(pattern[1:]) if not _FLAGS.fullmatch(each))
    starts = {_NOT_LITERAL.split(each)[1] if each.startswith("^") else "" for each in outlines}
    ends = {_NOT_LITERAL.split(each)[-2].rstrip("/") if each.endswith("$") else "" for each in outlines}
    return _Edges(tuple(starts), tuple(ends))


def _outlines(tokens: Iterator[str]) -> set[str]:
    """Consume the tokens up to the end of the current group, and return its outlines."""
    alternatives: list[list[set[str]]] = [[]]
    for token in tokens:
        parts = alternatives[-1]
        if token == ")":
            break
        if token == "|":
            alternatives.append([])
        elif token[0] == "(":
            group = _outlines(tokens)
            parts.append({_ANY} if token == "(?!" else group)
        elif token[0] in "?*+{" and parts:
            parts[-1] = parts[-1] | {""} if token == "?" else {_ANY}
        elif token in ("^", "$") or re.fullmatch(LITERAL, token):
            parts.append({literal_text(token).lower()})
        else:
            parts.append({_ANY})
    return {outline for parts in alternatives for outline in _concatenate(parts)}


def _concatenate(parts: list[set[str]]) -> set[str]:
    outlines = {""}
    for part in parts:
        if len(outlines) * len(part) > OUTLINES_MAX:
            return {_ANY}
        outlines = {start + rest for start in outlines for rest in part}
    return outlines
