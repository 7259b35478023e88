"""Warns if access control on `/admin` misses `/admin.php`, which it would cover in nginx."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from lb import model
from lb.config.plugin_refs import Use
from lb.config.schema import Config, Route
from lb.http.routing import Match, Router, normal_pattern

# Access control plugins by what they check. Plugins of one class count as equivalent.
GUARDS: Final = {
    "basic_auth": "login",
    "forward_auth": "login",
    "jwt": "login",
    "oidc": "login",
    "ip_filter": "address",
}
_BEGINS_SO: Final = ".php"  # the most common suffix that follows without a slash


def plain_routes(config: Config) -> list[model.Route]:
    """Return the routes in the router's model, one per path and without plugins."""
    return [
        model.Route(
            name=name,
            path=path,
            **route.conditions(),
            respond=None if route.respond is None else model.Respond(route.respond.status),
        )
        for name, route in config.route.items()
        for path in route.paths()
    ]


def unguarded(config: Config) -> Iterator[str]:
    """
    Yield a warning for each protected prefix that a longer file name can bypass.

    Only a bypass to the same upstream counts, because the protected resource is reachable there. A
    prefix such as `/admin/` means a directory, as it does in nginx, and gets no warning.
    """
    guarded = {
        name: (route, paths)
        for name, route in config.route.items()
        if _guards(route.plugins) and (paths := [each for each in route.path if _is_open(each)])
    }
    if not guarded:
        return
    listeners = [
        model.Listener(name, tuple(listener.address), listener.upstream)
        for name, listener in config.listener.items()
    ]
    router = Router(plain_routes(config), listeners, config.upstream)
    for name, (route, paths) in guarded.items():
        for path in paths:
            past = next(_ways_past(config, router, route, path), None)
            if past is not None:
                where, cure = past
                plugins = ", ".join(use.use for use in route.plugins if use.use in GUARDS)
                yield (
                    f'route.{name}: {plugins} protects "{path}" and the paths below it but, unlike'
                    f' in nginx, not "{path}{_BEGINS_SO}": {where} forwards that path to the same'
                    f' upstream unprotected; {cure}, or write "{path}/" if the backend has no such'
                    " path"
                )


def _is_open(path: str) -> bool:
    """Whether nginx would also match this prefix against the start of a longer name."""
    return path[0] == "/" and path[-1] != "/" and "." not in path.rpartition("/")[2]


def _guards(uses: Iterable[Use]) -> set[str]:
    return {GUARDS[use.use] for use in uses if use.use in GUARDS}


def _ways_past(
    config: Config, router: Router, route: Route, path: str
) -> Iterator[tuple[str, str]]:
    """Yield (route or listener, fix) for each unprotected handler of `path` + ".php"."""
    headers = {name.lower(): [value] for name, value in route.header.items()}
    method = route.method[0] if route.method else "GET"
    for name, listener in config.listener.items():
        if route.listener and name not in route.listener:
            continue
        wanted = _guards(route.plugins) - _guards([*config.plugins.use, *listener.plugins])
        for host in route.host or [""]:
            asked = host.lower().replace("*", "any")
            match = router.route(
                name, asked, path + _BEGINS_SO, method, lambda each: headers.get(each, [])
            )
            taker = config.route[match.route.name] if match.route is not None else None
            if not _is_shorter(match, path) or not wanted - _guards(taker.plugins if taker else []):
                continue
            targets = taker.targets() if taker else [listener.upstream]
            if set(targets) & set(route.targets()):
                above = normal_pattern(match.route.path) if match.route is not None else None
                where = f"route.{match.route.name}" if match.route is not None else "the listener"
                if above in (None, "/"):  # A regex takes precedence only over these.
                    yield where, f'add "~^{path.replace(".", "[.]")}" to its path'
                else:
                    yield where, f"protect {where} too"


def _is_shorter(match: Match, path: str) -> bool:
    """Whether nginx would prefer `path`: the match is a shorter prefix or has no path."""
    other = normal_pattern(match.route.path) if match.route is not None else None
    return other is None or (other[0] == "/" and len(other) < len(path))
