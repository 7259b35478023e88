"""
Recognises stripped prefixes that no rule can tell apart, so that a guard has to check only one of them.

If routes strip `/a` and `/b` for one backend, each target has a URL below both. A rule such as `~[.]sql$`
matches both URLs or neither. Checking each of them would use up the work budget of a long URL.
"""

import re
from collections.abc import Sequence
from typing import Final

from lb.http.access.exposes import refuses
from lb.http.paths import decode_path, fold_case
from lb.http.rewriting import PathRewriteRule
from lb.http.routes.match import missing_checks
from lb.http.routes.pattern_prefixes import common_start, expand_first_group
from lb.http.routes.route_patterns import (
    front_controller_of,
    header_cookie_query_patterns,
    normalise_path_pattern,
)
from lb.model import Route

_ONE_READING: Final = re.compile(r"(?:/[A-Za-z0-9_-]+)+")  # No backend reads such a prefix in another way.
# The start of an expression, up to the part that a prefix cannot supply, as in `^/.*[.]sql$`.
_ANY_START: Final = re.compile(r"(?:\(\?i\))?\^?(?:/?(?:\.[*+]|\(\.[*+]\)))?")


class SitePaths:
    """The texts with which a match of each route of a site must begin."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._starts = [(each, start) for each in routes for start in _starts_of(each)]
        # A rule for `/index.php/a/b` also covers `/a/b`, so it may apply below any prefix.
        self._has_front_controller = any(
            front_controller_of(normalise_path_pattern(each.path) or "/") for each in routes
        )

    def is_plain_mount(self, route: Route, rules: Sequence[PathRewriteRule]) -> bool:
        """Whether a route takes a whole prefix and only strips it, and no other route concerns the prefix."""
        if self._has_front_controller or len(rules) != 1 or rules[0].add or rules[0].pattern is not None:
            return False
        prefix = rules[0].strip
        if normalise_path_pattern(route.path) != prefix or _ONE_READING.fullmatch(prefix) is None:
            return False
        if route.methods or header_cookie_query_patterns(route):
            return False
        folded = prefix.lower() + "/"
        return not any(each is not route and _concerns(each, start, folded) for each, start in self._starts)


def _starts_of(route: Route) -> list[str]:
    """Return the folded text at the start of each match of a route's path, or "" if that is unknown."""
    pattern = normalise_path_pattern(route.path) or "/"
    if pattern[0] != "~":
        return [fold_case(decode_path(pattern.removeprefix("="))).rstrip("/") + "/"]
    anchored = "~^" + _ANY_START.sub("", pattern[1:], count=1)
    return [common_start(each).lower() for each in expand_first_group(anchored)]


def _concerns(route: Route, start: str, prefix: str) -> bool:
    """Whether a route's effect on a URL may depend on `prefix`, which ends with a slash."""
    if (route.path or "").startswith("~"):
        tails = [prefix[position:] for position in range(len(prefix) - 1)]
        return any(each.startswith(start) or start.startswith(each) for each in tails)
    if start.startswith(prefix):
        return True
    # The route of the prefix takes precedence over a route around it.
    is_around = prefix.startswith(start) and not (route.path or "").startswith("=")
    return is_around and (refuses(route) or (start != "/" and bool(missing_checks(route, None))))
