"""Finds routes whose `client` was meant as an allow list, but keeps nobody out."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from lb.config.checks.ineffective import IneffectiveSetting
from lb.config.sections.routes import RouteHandling
from lb.config.sections.schema import Route
from lb.config.values.section import config_keys

_HANDLING_KEYS: Final = frozenset({*config_keys(RouteHandling), "skip"})
_TUNING_KEYS: Final = frozenset({"access_log", "cache", "cache_control", "types"})


def find_false_allow_lists(routes: Mapping[str, Route]) -> Iterator[IneffectiveSetting]:
    """Yield an error for each route with `path` and `client` that gives its clients what all others get."""
    for name, route in routes.items():
        site = routes.get(route.site or "")
        if not (site and route.client and route.path) or _differences(route, site):
            continue
        # The routes that a site generates, such as `_deny`, treat all clients alike.
        generated = (f"{route.site}._", "_")
        own = (x for key, x in routes.items() if x.site == route.site and not key.startswith(generated))
        if not any(_may_cover(each, route) and _differences(each, site) - _TUNING_KEYS for each in own):
            yield IneffectiveSetting(
                ("route", name, "client"),
                "client keeps nobody out, because the site serves this path to all other clients too",
                'to admit only these clients, replace it with plugins = { use = "ip_filter", allow = ... }',
            )


def _differences(one: Route, other: Route) -> set[str]:
    return {key for key in _HANDLING_KEYS if getattr(one, key) != getattr(other, key)}


def _may_cover(other: Route, route: Route) -> bool:
    """Whether `other` could get the requests for a path of `route`. An expression might match anything."""
    return any(
        outer is None
        or "~" in (outer[0], inner[0])
        or inner.removeprefix("=").startswith(outer.removeprefix("=").rstrip("/"))
        for outer in other.paths()
        for inner in route.path
    )
