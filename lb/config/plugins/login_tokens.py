"""
Finds `register` and `deploy` tokens that can replace the server on which a login relies.

If the URL of a provider, a key set or an authentication service leads back to Accord, the backends behind
it decide who a user is. Such a token must set `networks`. With them, it causes only a warning, because the
provider itself may be deployed with that token, and because only DNS shows where a name leads.
If Accord reaches the provider directly, a token for its upstream must still set `networks`, because the
users send their passwords there.
"""

from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from lb.config.checks.cross_checks import missing_networks_error
from lb.config.checks.route_models import RoutePath
from lb.config.plugins.builtin_checks import Entries, checks_of
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config, Route
from lb.config.source.findings import ConfigFinding, warning
from lb.config.values.addresses import parse_backend_address, parse_listen_address
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.route_patterns import path_matches
from lb.model import TCP

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_LOOPBACK: Final = ("127.0.0.1", "::1")
_ANY_HOST: Final = ""


def check_login_tokens(config: Config, entries: Entries) -> list[ConfigFinding]:
    """Return the errors and the warnings for such tokens, given the validated `entries`."""
    errors: dict[int, ConfigFinding] = {}
    warnings = []
    tokens = [(index, token) for index, token in enumerate(config.admin.tokens) if token.upstreams]
    for name, use, key in _login_upstreams(config, entries) if tokens else ():
        reason = f"which serves the {key} of the {use} plugin, so its holder could log in as any user"
        for index, token in tokens:
            if name not in token.upstreams:
                continue
            if token.networks:
                message = (
                    f"admin.tokens: {token.name} may add backends to upstream {name}, {reason}; remove the"
                    " upstream from the token, or use a URL that does not lead through Accord"
                )
                warnings.append(warning(("admin", "tokens", index, "upstreams"), message))
            elif index not in errors:
                errors[index] = missing_networks_error(index, token.name, name, reason)
    for name, use in _provider_upstreams(config, entries) if tokens else ():
        reason = f"which serves the provider of the {use} plugin, so its holder could collect passwords"
        for index, token in tokens:
            if name in token.upstreams and not token.networks and index not in errors:
                errors[index] = missing_networks_error(index, token.name, name, reason)
    return [*errors.values(), *warnings]


def _provider_upstreams(config: Config, entries: Entries) -> Iterator[tuple[str, str]]:
    """Yield each upstream through which users reach a login's provider, with the plugin. They may repeat."""
    serving: dict[tuple[str, str], set[str]] = {}
    for path, entry in entries.items():
        for key in _login_url_keys(entry):
            if not (url := (entry.values or {}).get(key)):
                continue
            if (key, url) not in serving:
                pages = _urls_of_service(entry, url) if key == "issuer" else []
                behind = (name for each in pages for name in _upstreams_behind(config, each))
                serving[key, url] = {*behind, *_upstreams_with_backend(config, url)}
            protected = config.destinations(config.route[str(path[1])]) if path[0] == "route" else []
            yield from ((name, entry.use) for name in sorted(serving[key, url]) if protected != [name])


def _upstreams_with_backend(config: Config, url: str) -> Iterator[str]:
    """Yield the upstreams that list the server of `url` as a backend."""
    parts = urlsplit(url)
    wanted = _server_key(parts.hostname or "", parts.port or _DEFAULT_PORTS[parts.scheme])
    for name, upstream in config.upstream.items():
        addresses = (parse_backend_address(each.address) for each in upstream.backends or ())
        if any(_server_key(each.host, each.port) == wanted for each in addresses):
            yield name


def _server_key(host: str, port: int) -> tuple[str, int]:
    host = host.removesuffix(".").lower()
    return "localhost" if host in _LOOPBACK else host, port


def _login_url_keys(entry: PluginEntry) -> tuple[str, ...]:
    return entry.traits.service_url_keys if entry.traits.access == "login" else ()


def _urls_of_service(entry: PluginEntry, url: str) -> list[str]:
    return [url.rstrip("/") + each for each in checks_of(entry.use).provider_paths] or [url]


def _login_upstreams(config: Config, entries: Entries) -> Iterator[tuple[str, str, str]]:
    """Yield each upstream that serves a login's URL, with the plugin and the URL's key. They may repeat."""
    serving: dict[tuple[str, str], set[str]] = {}
    for path, entry in entries.items():
        values = entry.values or {}
        key = next((each for each in _login_url_keys(entry) if values.get(each)), None)
        if key is None:
            continue
        url = values[key]
        if (entry.use, url) not in serving:
            urls = _urls_of_service(entry, url)
            serving[entry.use, url] = {name for each in urls for name in _upstreams_behind(config, each)}
        protected = config.destinations(config.route[str(path[1])]) if path[0] == "route" else []
        for name in sorted(serving[entry.use, url]):
            # If the application issues its own identities, its token gains nothing.
            if protected != [name]:
                yield name, entry.use, key


def _upstreams_behind(config: Config, url: str) -> Iterator[str]:
    """Yield the upstreams to which Accord's own listeners may forward a request for `url`."""
    parts = urlsplit(url)
    host, port = (parts.hostname or "").removesuffix("."), parts.port or _DEFAULT_PORTS[parts.scheme]
    ips = _LOOPBACK if host == "localhost" else (host,)
    for name, listener in config.listener.items():
        addresses = [each for each in map(parse_listen_address, listener.address) if each.port == port]
        if not addresses and port not in _DEFAULT_PORTS.values():  # A standard port is often forwarded.
            continue
        is_own = any(each.host in ips or (each.is_wildcard and ips[0] in _LOOPBACK) for each in addresses)
        # A catch-all also matches the names of outside providers, so it counts only at Accord's address.
        patterns = [*patterns_that_cover(host), *([_ANY_HOST] if is_own else [])]
        for route in _matching_routes(config, name, patterns, parts.path or "/"):
            yield from config.destinations(route)
            if not (route.has_condition or listener.protocol == TCP):
                break
        else:
            if is_own and (default := listener.upstream or config.implicit_upstream()):
                yield from config.with_tiers([default])


def _matching_routes(config: Config, listener: str, patterns: list[str], path: str) -> Iterator[Route]:
    """Yield a listener's routes that have one of the host `patterns` and match `path`, by precedence."""
    for pattern in patterns:
        ranked = [
            (RoutePath(name, route, own_path).rank, name)
            for name, route in config.route.items()
            if pattern in (config.host_patterns(route) or [_ANY_HOST])
            and listener in (route.listener or config.listener)
            for own_path in route.paths()
            if path_matches(own_path, path)
        ]
        yield from (config.route[name] for _, name in sorted(ranked))
