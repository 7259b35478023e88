"""Warnings about shadowed routes, whose requests go to another route."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from lb.config.schema import Route
from lb.http.routing import normal_pattern

# `_START` matches a regex's literal prefix. `_INSIDE` matches the escapes, classes and groups in
# which "|" is not a top-level alternation.
_START: Final = re.compile(r"~\^((?:[\w/~%-]|\\[^\w])+)")
_INSIDE: Final = re.compile(r"\\.|\[\^?\]?[^]]*\]?|\([^()]*\)")


def overtaken(routes: Mapping[str, Route]) -> Iterator[str]:
    """Yield a warning for each shadowed route, naming the winning route and a fix."""
    yield from _by_host(routes)
    yield from _by_prefix(routes)


def _by_host(routes: Mapping[str, Route]) -> Iterator[str]:
    """
    Find routes for a path on all hosts that a host's catch-all route shadows.

    With an ACME challenge path, the mistake goes unnoticed until a certificate renewal fails.
    """
    whole = {
        name: route
        for name, route in routes.items()
        if route.host
        and set(route.paths()) <= {None, "/"}
        and not route.method
        and not route.header
    }
    for name, route in routes.items():
        if route.host or set(route.paths()) & {None, "/"}:
            continue
        for other, taker in whole.items():
            if not route.listener or not taker.listener or {*route.listener} & {*taker.listener}:
                yield (
                    f"route.{name} has no host, so route.{other} takes precedence for every path"
                    f" on {taker.host[0]}; to change that, list the hosts in route.{name} too"
                )
                break


def _by_prefix(routes: Mapping[str, Route]) -> Iterator[str]:
    """Find regex routes that another route's prefix shadows. In nginx the regex would win."""
    prefixes: dict[tuple[str, str | None], list[tuple[str, Route]]] = {}
    for name, route in routes.items():
        for path in route.path:
            for host in route.host or [""] if path[0] == "/" else ():
                prefixes.setdefault((host, normal_pattern(path)), []).append((name, route))
    for name, route in routes.items():
        for path in route.path:
            for above in _folders_above(path):
                likely = prefixes.get(("".join(route.host[:1]), above), ())
                if taker := next((who for who, each in likely if _takes(each, route)), ""):
                    yield (
                        f'route.{name}: "{path}" never matches, because the prefix "{above}" of'
                        f" route.{taker} takes precedence over regular expressions;"
                        " write that prefix as"
                        f' ["={above}", "~^{above.replace(".", "[.]")}/"]'
                    )
                    break


def _folders_above(path: str) -> Iterator[str]:
    """Yield the path prefixes, other than "/", that cover every match of a regex."""
    start = _START.match(path)
    if start is None:
        return
    text, rest = start[1], path[start.end() :]
    if rest[:1] in ("*", "?", "{"):
        text = text[:-1]  # The quantifier may make the last character optional.
    outside, before = path, ""
    while outside != before:
        outside, before = _INSIDE.sub("", outside), outside
    if "|" in outside:
        return
    text = re.sub(r"\\(.)", r"\1", text)
    for end, char in enumerate(text):
        if char == "/" and end:
            yield text[:end]


def _takes(taker: Route, route: Route) -> bool:
    """Whether, paths aside, `taker` matches every request of `route` at the same precedence."""
    for wanted, given in ((taker.listener, route.listener), (taker.method, route.method)):
        if wanted and not (given and set(given) <= set(wanted)):
            return False
    same_level = bool(taker.host) == bool(route.host) and set(route.host) <= set(taker.host)
    return same_level and taker.header.items() <= route.header.items()
