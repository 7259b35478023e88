"""Rejects a second site for a PHP application that would run the scripts which the first one leaves out."""

import json
import os
from collections.abc import Iterator

from lb.config.checks.route_nesting import RouteNesting, is_other_site
from lb.config.sections.schema import Config, Route
from lb.config.source.findings import ConfigFinding, error_at_key


def find_unrestricted_php_sites(nesting: RouteNesting) -> Iterator[ConfigFinding]:
    """
    Yield an error for each public route without `fastcgi.scripts` for an application that has them elsewhere.

    Another fallback or a subdirectory is another application. `shared_scripts` compares one site's routes.
    """
    config = nesting.config
    mounts = {
        name: route
        for name, route in nesting.routes.items()
        if not route.inherits_destination and config.uses_fastcgi(route)
    }
    restricted: dict[tuple[str, ...], list[str]] = {}
    for name, route in mounts.items():
        if _scripts(route) and "/" not in _scripts(route):
            for key in _applications(config, route):
                restricted.setdefault(key, []).append(name)
    for name, route in mounts.items() if restricted else ():
        # Without `files`, only the fallback runs.
        if _scripts(route) or route.files is None or not nesting.is_public(route):
            continue
        owners = (each for key in _applications(config, route) for each in restricted.get(key, ()))
        if owner := next((each for each in owners if is_other_site(route, mounts[each])), ""):
            yield error_at_key(
                ("route", name),
                f"{route.key_path(name)} has the same directory as {mounts[owner].key_path(owner)} but not"
                " its fastcgi.scripts, so it would run the scripts that are not listed there",
                f"set fastcgi.scripts = {json.dumps(_scripts(mounts[owner]))} here too; to allow all scripts,"
                ' write fastcgi.scripts = "/"',
            )


def _scripts(route: Route) -> list[str]:
    return route.fastcgi.scripts if route.fastcgi else []


def _applications(config: Config, route: Route) -> list[tuple[str, ...]]:
    """Return the keys of a route's directory and fallback. A remote path means nothing without its server."""
    fallback = route.fallback_script()
    keys: list[tuple[str, ...]] = [(fallback, os.path.realpath(route.files))] if route.files else []
    root = (route.fastcgi and route.fastcgi.root) or os.path.realpath(route.files or "/")
    for name in config.destinations(route):
        servers = [each.address for each in config.upstream[name].backends or ()] or [name]
        keys += [(fallback, root, each) for each in servers]
    return keys
