"""
Gives the redacted conditions of routes an identity again, so that `lb config diff` can tell them apart.

The admin API shows a secret value of a header, a cookie or a query parameter as `***`. The file under review
has its real values, and a running route is assumed to have those of its successor in that file.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from lb.config.sections.schema import Config, Route
from lb.config.values.redaction import REDACTED
from lb.edits.host_map import describe_conditions
from lb.http.routes.value_patterns import redact_pattern_if_secret

_KINDS: Final = ("header", "cookie", "query")


def restore_hidden_values(running: Config, wanted: Config, written: Config) -> tuple[Config, Config]:
    """Return the redacted configs `running` and `wanted` with the values of `written`, which is `wanted`."""
    successors = {name: name for name in running.route if name in wanted.route}
    for removed, added in _group_renamed(running, wanted):
        successors |= zip(removed, added, strict=False)
    own = {name: name for name in wanted.route}
    return _with_values(running, written, successors), _with_values(wanted, written, own)


def find_ambiguous_routes(running: Config, wanted: Config) -> list[str]:
    """Return the renamed routes for whose successor there are several candidates."""
    groups = _group_renamed(running, wanted)
    return [name for removed, added in groups if len(removed) + len(added) > 2 for name in removed]


def _group_renamed(running: Config, wanted: Config) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the removed and the added routes that differ only in hidden values, each in the file's order."""
    groups: dict[object, tuple[list[str], list[str]]] = {}
    for side, (config, other) in enumerate(((running, wanted), (wanted, running))):
        for name, route in config.route.items():
            if name not in other.route and _has_hidden_value(route):
                key = frozenset(route.host), frozenset(route.paths()), describe_conditions(route)[0]
                groups.setdefault(key, ([], []))[side].append(name)
    return (each for each in groups.values() if all(each))


def _has_hidden_value(route: Route) -> bool:
    return any(REDACTED in getattr(route, kind).values() for kind in _KINDS)


def _with_values(config: Config, written: Config, successors: Mapping[str, str]) -> Config:
    routes = dict(config.route)
    for name, route in config.route.items():
        if _has_hidden_value(route):
            successor = written.route.get(successors.get(name, ""))
            update = {
                kind: _fill(getattr(route, kind), getattr(successor, kind) if successor else {}, name)
                for kind in _KINDS
            }
            routes[name] = route.model_copy(update=update)
    return config.model_copy(update={"route": routes})


def _fill(patterns: Mapping[str, str], known: Mapping[str, str], route: str) -> dict[str, str]:
    unknown = f"the unknown value of route {route}"  # It is long enough to be hidden again.
    hidden = {key: each for key, each in known.items() if redact_pattern_if_secret(key, each) == REDACTED}
    return {key: hidden.get(key, unknown) if each == REDACTED else each for key, each in patterns.items()}
