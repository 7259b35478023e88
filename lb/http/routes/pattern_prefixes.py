"""
What the text of a normalised path pattern proves about the start of the paths that match it.

A regular expression that is too intricate for these functions proves nothing.
"""

import re
from typing import Final

from lb.http.regex import compile_regex

LITERAL: Final = r"(?:[A-Za-z0-9_/~%-]|\\[./-]|\[\.\])"  # A part of an expression that matches one character.
_LITERAL_START: Final = re.compile(rf"~\^({LITERAL}*)(?![?*{{])")
_LITERAL_CHOICE: Final = re.compile(rf"(~\^{LITERAL}*)\((?:\?:)?((?:{LITERAL}|\|)*)\)(?![?*+{{])")
# The escapes, classes and groups in which "|" is not a top-level alternation.
_NESTED: Final = re.compile(r"\\.|\[\^?\]?[^]]*\]?|\([^()\\[]*\)")
_LOOKS_AHEAD: Final = re.compile(r"\$|\\[ZzbB]|\(\?!")
# A part of an expression that matches exactly one segment, because nothing in it matches a slash.
_NO_SLASH: Final = r"(?:[\w~?:*+{},-]|\\[.dw-]|\[\^/[\w.?]*\]|\[\.?[\w-]*\.?\])"
_SEGMENT_END: Final = r"\$|/(?![?*+{])|/\?\$|\(/\.[*+]\)(?:\??\$|$)"
_SEGMENT: Final = re.compile(rf"/(?![?*+{{])((?:{_NO_SLASH}|\((?:{_NO_SLASH}|\|)*\))*)(?={_SEGMENT_END})")


def common_start(pattern: str) -> str:
    """Return the text that all paths of a prefix or regular expression start with, plus a final slash."""
    if pattern[0] == "/":
        return pattern.rstrip("/") + "/"
    literal = _LITERAL_START.match(pattern)
    return literal_text(literal[1]) if literal and not has_alternatives(pattern) else ""


def literal_text(expression: str) -> str:
    """Return the text that a sequence of `LITERAL` matches."""
    return expression.replace("[.]", ".").replace("\\", "")


def expand_first_group(pattern: str) -> list[str]:
    """Return patterns that together match the same paths: `~^/(a|b)/` gives `~^/a/` and `~^/b/`."""
    choice = _LITERAL_CHOICE.match(pattern)
    if choice is None:
        return [pattern]
    return [choice[1] + each + pattern[choice.end() :] for each in choice[2].split("|")]


def matches_all_from(pattern: str | None, start: str) -> bool:
    """Whether a pattern is known to match every path that begins with the text `start`."""
    if pattern is None or pattern[0] == "/":
        return start.startswith(common_start(pattern or "/"))
    # A match within a prefix also holds for longer paths, unless it depends on what follows.
    source = pattern[1:-1] if pattern.endswith("/.*$") else pattern[1:]
    return pattern[0] == "~" and not _LOOKS_AHEAD.search(source) and compile_regex(source).matches(start)


def may_match_from(expression: str, start: str) -> bool:
    """Whether a regular expression may match a path that begins with the text `start`."""
    return any(_may_match_from(each[1:], start) for each in expand_first_group("~" + expression))


def _may_match_from(expression: str, start: str) -> bool:
    own = common_start("~" + expression)
    if not (own.startswith(start) or start.startswith(own)):
        return False
    if not own or "(?i" in expression:
        return True
    position = len("^")
    for name in start.split("/")[1:-1]:
        segment = _SEGMENT.match(expression, position)
        if segment is None:
            break
        position = segment.end()
        if expression[position] == "$" or not compile_regex(f"^{segment[1]}$").matches(name):
            return False
    return True


def split_segments(expression: str) -> tuple[list[str], str]:
    """
    Split an anchored expression into the leading parts that each match one whole segment, and the rest.

    `^/api/v[12]/a.*` gives `api` and `v[12]`, and `/a.*`. Any other expression gives no parts and "".
    """
    if expression[:1] != "^" or has_alternatives(expression):
        return [], ""
    segments, position = [], len("^")
    while (segment := _SEGMENT.match(expression, position)) is not None:
        segments.append(segment[1])
        position = segment.end()
    return segments, expression[position:]


def has_alternatives(pattern: str) -> bool:
    """Whether a regular expression has a `|` outside its groups."""
    outside, before = pattern, ""
    while outside != before:
        outside, before = _NESTED.sub("", outside), outside
    return "|" in outside
