"""
Carries a rule's regular expression through the rewrites that replace the leading segments of a path.

If a rewrite drops `/api/[^/]+`, a rule for `^/api/v1/admin/` protects the targets `^/admin/`. The shapes of
`rewrite_analysis` know only an expression's literal start, so they would often claim every target.
"""

import re
from collections.abc import Sequence
from typing import Final

from lb.http.access.rewrite_analysis import SHAPES_MAX
from lb.http.regex import compile_regex
from lb.http.rewriting import PathRewriteRule
from lb.http.routes.pattern_prefixes import common_start, may_match_from, split_segments

_REST_GROUP: Final = re.compile(r"(?:/\(|\(/)\.[*+]\)\$?")
_NAMES: Final = re.compile(r"(?:\((?:\?:)?)?([\w|-]+)\)?")  # A segment such as `en` or `(en|de)`.
_STARTS_WITH_SLASH: Final = re.compile(r"/(?![?*+{])")


def target_expressions(rules: Sequence[PathRewriteRule], expression: str) -> list[str] | None:
    """Return expressions that cover the rewritten paths of an anchored one, or None if they are unknown."""
    found = [expression]
    for rule in rules:
        for each in list(found):
            results = _after_rule(rule, each)
            if results is None or len(found) > SHAPES_MAX:
                return None
            found += [new for new in results if new not in found]
    return found[1:]


def _after_rule(rule: PathRewriteRule, expression: str) -> list[str] | None:
    if rule.pattern is None:
        stripped = _replace_start(expression, f"^{re.escape(rule.strip)}(/.*)", re.escape(rule.add))
        return None if stripped is None else [*stripped, f"^{re.escape(rule.add)}{expression[1:]}"]
    if not may_match_from(rule.pattern.source, common_start("~" + expression) or "/"):
        return []
    if _are_disjoint(expression, rule.pattern.source):
        return []
    texts, groups = rule.new_path.texts, rule.new_path.groups
    if texts[-1] or groups[-1:] != [rule.pattern.groups]:
        return None
    return _replace_start(
        expression, rule.pattern.source, ".*".join([re.escape(each) for each in texts[:-1]])
    )


def _replace_start(expression: str, match: str, new_start: str) -> list[str] | None:
    """Return any expression for the paths in which `new_start` precedes the last group of `match`."""
    dropped, group = split_segments(match)
    segments, rest = split_segments(expression)
    if _are_disjoint(expression, match):
        return []
    if _REST_GROUP.fullmatch(group) is None:
        return None
    kept = "".join(["/" + each for each in segments[len(dropped) :]]) + rest
    if kept == "$":
        return []
    if _STARTS_WITH_SLASH.match(kept) is None or (len(segments) < len(dropped) and kept[:3] != "/.*"):
        return None
    return ["^" + (new_start + kept[1:] if group[0] == "/" else new_start.rstrip("/") + kept)]


def _are_disjoint(expression: str, match: str) -> bool:
    """Whether the leading segments of two expressions show that no path matches both."""
    first, second = split_segments(match)[0], split_segments(expression)[0]
    names = _NAMES.fullmatch(first[0]) if first and not second else None
    if names is not None:  # The expression ends within its first segment, as `^/[.]` does.
        return not any(may_match_from(expression, f"/{each}/") for each in names[1].split("|"))
    return not all(_may_overlap(one, other) for one, other in zip(first, second, strict=False))


def _may_overlap(one: str, other: str) -> bool:
    """Whether a name may match the expressions of both segments."""
    for listed, expression in ((one, other), (other, one)):
        if (names := _NAMES.fullmatch(listed)) is not None:
            return any(compile_regex(f"(?i)^{expression}$").matches(each) for each in names[1].split("|"))
    return True
