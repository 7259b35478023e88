"""Checks that no `redirect` entry breaks links by accident."""

# Not compiled: only the config loader runs it.

import json
import re
from collections.abc import Iterator
from typing import Final

from lb.config.plugins.builtin_checks import Entries, PluginChecks
from lb.config.sections.schema import Config, Route
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.http.routes.route_patterns import host_matches

_TARGET_HOST: Final = re.compile(r"(?:https?|\{scheme\})://(\[[^]]*\]|(?:\{host\}|[^/:?#{])+)")


def find_lost_queries(config: Config, entries: Entries) -> Iterator[ConfigFinding]:
    """Yield an error for each redirect to another host that does not say what becomes of the query."""
    for path, entry in entries.items():
        to = entry.settings.get("to")
        route = config.route[str(path[1])] if path[0] == "route" else None
        if isinstance(to, str) and _loses_query(to) and _leaves_host(to, route):
            yield error_at_key(
                (*path, "to"),
                "this redirect takes the path to another host but drops the query, which breaks links",
                f"write to = {_with_query(to, '?{query}')} to keep it, or to = {_with_query(to, '?')} to"
                " drop it",
            )


def _loses_query(to: str) -> bool:
    return "{path}" in to and "?" not in to and "{query}" not in to


def _leaves_host(to: str, route: Route | None) -> bool:
    """Whether a redirect leads to another host. `route` is None for a listener's or a global plugin."""
    found = _TARGET_HOST.match(to)
    if found is None or found[1] == "{host}":
        return False
    if route is None:
        return True
    target = found[1].lower().removesuffix(".")
    if target in route.host:
        return False
    # A route for many hosts may get only this one. If it matches a parameter, it exists to remove that.
    return not (route.query and any(host_matches(each, target) for each in route.host or [target]))


def _with_query(to: str, query: str) -> str:
    url, separator, fragment = to.partition("#")
    return json.dumps(url + query + separator + fragment, ensure_ascii=False)


CHECKS: Final = PluginChecks(safety=find_lost_queries)
