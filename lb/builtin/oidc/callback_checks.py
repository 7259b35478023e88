"""Checks that the provider's redirect reaches an `oidc` entry that can finish each entry's login."""

# Not compiled: only the config loader runs it.

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from lb.config.checks.route_models import RoutePath
from lb.config.plugins.builtin_checks import Entries
from lb.config.sections.plugin_sections import PluginEntry
from lb.config.sections.schema import Config
from lb.config.source.findings import ConfigFinding, error_at_key
from lb.config.source.toml_positions import Path
from lb.config.values.value_errors import quote_value
from lb.http.routes.host_patterns import is_in_domain, patterns_that_cover
from lb.http.routes.route_patterns import path_matches
from lb.support.host_port import split_host_port

_ANY_HOST: Final = ""
# The entry that begins a login and the one that finishes it must agree on these.
_LOGIN_KEYS: Final = ("issuer", "client_id", "cookie_secret", "cookie_domain", "callback_host", "callback")


class _Login(NamedTuple):
    """An `oidc` entry. `route` is "" for an entry of a listener, or of all listeners."""

    path: Path
    route: str
    entry: PluginEntry

    def get(self, key: str) -> str:
        return str((self.entry.values or {}).get(key) or "")

    def differences(self, other: _Login) -> list[str]:
        return [key for key in _LOGIN_KEYS if self.get(key) != other.get(key)]


def find_unreachable_callbacks(config: Config, entries: Entries) -> list[ConfigFinding]:
    """Return an error for each entry whose login cannot finish, or whose domain has no effect."""
    logins = [
        _Login(path, str(path[1]) if path[0] == "route" else "", each) for path, each in entries.items()
    ]
    callbacks = _Callbacks(config, logins)
    return [each for login in logins for each in callbacks.check(login)]


class _Callbacks:
    """The entries that can receive a callback, by host."""

    def __init__(self, config: Config, logins: list[_Login]) -> None:
        self._routes = config.route
        self._hosts = {host for route in config.route.values() for host in route.host}
        self._by_host: dict[str, list[_Login]] = defaultdict(list)
        for login in logins:
            for host in self._hosts_of(login) or [_ANY_HOST]:
                self._by_host[host].append(login)

    def _hosts_of(self, login: _Login) -> list[str]:
        return list(self._routes[login.route].host) if login.route else []

    def check(self, login: _Login) -> Iterator[ConfigFinding]:
        callback, domain, hosts = login.get("callback"), login.get("cookie_domain"), self._hosts_of(login)
        if domain and not any(is_in_domain(host, domain) for host in hosts or self._hosts):
            yield error_at_key(
                (*login.path, "cookie_domain"),
                f"cookie_domain has no effect, because no configured host here is in {quote_value(domain)}",
                "name a domain above the site's host, or remove cookie_domain and callback_host",
            )
        elif domain:
            yield from self._check_shared(login, callback)
        if login.route:
            own = [host for host in hosts or [_ANY_HOST] if not domain or not is_in_domain(host, domain)]
            # A route that names no host shares the session on the configured hosts of the domain.
            findings = (self._check_own(login, host, callback) for host in own if host or not domain)
            if finding := next(filter(None, findings), None):
                yield finding

    def _check_shared(self, login: _Login, callback: str) -> Iterator[ConfigFinding]:
        host = split_host_port(login.get("callback_host"))[0]
        is_configured = not self._hosts.isdisjoint(patterns_that_cover(host))
        receivers = self._receivers(host, callback) if is_configured else []
        if not receivers:
            yield error_at_key(
                (*login.path, "callback_host"),
                f"no route with the oidc plugin matches {quote_value(host + callback)}, so no login can"
                " finish",
                "name the host of a site that has the same oidc settings",
            )
        elif all(login.differences(each) for each in receivers):
            keys = " and ".join(login.differences(receivers[0]))
            yield error_at_key(
                (*login.path, "callback_host"),
                f"the oidc plugin of {quote_value(host)} has another {keys}, so no login can finish",
                f"use the same {keys} on all sites that share a session",
            )

    def _check_own(self, login: _Login, host: str, callback: str) -> ConfigFinding | None:
        listeners = set(self._routes[login.route].listener)
        receivers = [
            each
            for each in self._receivers(host, callback)
            if not (listeners and each.route and self._routes[each.route].listener)
            or listeners.intersection(self._routes[each.route].listener)
        ]
        fix = (
            "set callback and logout to paths that this route matches, or add both to its path,"
            f" as in {quote_value('=' + callback)}"
        )
        if not receivers:
            problem = f"no route with the oidc plugin matches the callback path {quote_value(callback)}"
        elif keys := login.differences(receivers[0]):
            problem = f"an oidc plugin with another {keys[0]} receives the callback {quote_value(callback)}"
            fix = "for a stricter rule, use the authorize plugin; for another login, give it its own callback"
        else:
            return None
        return error_at_key((*login.path, "callback"), f"{problem}, so no login can finish", fix)

    def _receivers(self, host: str, path: str) -> list[_Login]:
        """Return the entries that match a plain request for `path`, in the order of their precedence."""
        found = []
        for pattern in dict.fromkeys((*patterns_that_cover(host), _ANY_HOST)):
            logins = self._by_host.get(pattern, [])
            ranked = [
                (RoutePath(each.route, route, own_path).rank, index)
                for index, each in enumerate(logins)
                if (route := self._routes.get(each.route)) is not None
                for own_path in route.paths()
                if path_matches(own_path, path)
            ]
            found += [logins[index] for _, index in sorted(ranked, key=lambda each: each[0])]
            found += [each for each in logins if not each.route]
        return found
