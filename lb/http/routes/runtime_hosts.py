"""
Decides which site serves a host name that was added at runtime.

The routes of a site with `runtime_hosts` have the placeholder `runtime_pattern(site)` among their hosts.
A request for one of the site's names is routed as a request for that placeholder. The config file
always takes precedence: a name that it covers is not served by its site at all.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from lb.http.routes.host_patterns import patterns_that_cover, wildcard_for
from lb.http.routes.host_readings import HOST_LENGTH_MAX
from lb.model import RUNTIME_PREFIX, RuntimeHostConfig, RuntimeSite, runtime_pattern
from lb.support.host_shards import shard_of

ANY_NAME: Final = "*"


def is_runtime_pattern(host: str) -> bool:
    """Whether one of a route's hosts is the placeholder for a site's runtime names."""
    return host.startswith(RUNTIME_PREFIX)


def named_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the names and wildcards among a route's hosts. The placeholder is not a host name."""
    return [each for each in hosts if not is_runtime_pattern(each)]


def describe_host(host: str) -> str:
    """Return one of a route's hosts as an operator knows it."""
    if is_runtime_pattern(host):
        return f"the runtime hosts of site {host.removeprefix(RUNTIME_PREFIX)}"
    return host or "any host"


def describe_host_condition(hosts: Sequence[str], noun: str = "host") -> str:
    """Describe a route's hosts, as in "host a.example or one of the runtime hosts of site shop"."""
    names = named_hosts(hosts)
    parts = [f"{noun} {' or '.join(names)}"] if names else []
    parts += [f"one of {describe_host(each)}" for each in hosts if is_runtime_pattern(each)]
    return " or ".join(parts)


def _first_covering(patterns: Collection[str], name: str) -> str:
    for pattern in patterns_that_cover(name):
        if pattern in patterns:
            return pattern
    return ""


class HostRules:
    """
    What one config says about runtime names. The admin API and the workers apply the same rules.

    Attributes:
        sites: The sites that have `runtime_hosts`, by name.
        divided: The name of the site, for each upstream in which every name has its own backends.
    """

    def __init__(self, config: RuntimeHostConfig) -> None:
        self.config = config
        self.sites: dict[str, RuntimeSite] = {each.name: each for each in config.sites}
        self.divided: dict[str, str] = {each.upstream: each.name for each in config.sites if each.upstream}
        self._routed = frozenset(config.routed)
        self._reserved = frozenset(config.reserved)
        self._certified = {each.name: frozenset(each.certified) for each in config.sites}
        self._allowed_by: dict[str, list[str]] = {}
        for site in config.sites:
            for pattern in site.allow:
                self._allowed_by.setdefault(pattern, []).append(site.name)

    def exclusion(self, name: str, site: str) -> str:
        """Return why `site` does not serve the runtime name `name`, or "" if it does."""
        settings = self.sites.get(site)
        if settings is None:
            return f"the config has no site {site} with runtime_hosts"
        if pattern := _first_covering(self._routed, name):
            return f"the config file routes {pattern}, and takes precedence"
        # As in routing, the most specific pattern decides.
        pattern = _first_covering(self._allowed_by, name) or ANY_NAME
        if site not in self._allowed_by.get(pattern, []):
            if ANY_NAME in settings.allow or _first_covering(settings.allow, name):
                return f"site {self._allowed_by[pattern][0]} reserves {pattern} with runtime_hosts.allow"
            return f"runtime_hosts.allow of site {site} matches only {', '.join(settings.allow)}"
        # A listener's default upstream may serve the names of its certificates, which no route lists.
        for each in [name, wildcard_for(name)] if pattern == ANY_NAME else [name]:
            is_own = settings.tls == "listed" and each in self._certified[site]
            if each in self._reserved and not is_own:
                return f"the config file uses {each}, and takes precedence"
        return ""

    def has_file_certificate(self, name: str, site: str) -> bool:
        """Whether a certificate from the config file covers a name of a site that has `runtime_hosts`."""
        certified = self._certified[site]
        return name in certified or wildcard_for(name) in certified

    def needs_certificate(self, name: str, site: str) -> bool:
        """Whether `site` serves `name` with a certificate that is ordered for that name alone."""
        return (
            not self.exclusion(name, site)
            and self.sites[site].tls == "acme"
            and not self.has_file_certificate(name, site)
        )


NO_HOST_RULES: Final = HostRules(RuntimeHostConfig())


class RuntimeHosts:
    """
    A worker's runtime names. Its routers share one instance, whose attributes a snapshot replaces.

    Attributes:
        shards: For each shard that has names, the registration of each name. That is its site, a space,
            and the time at which it was added, so it differs if the name is removed and added again.
    """

    def __init__(self) -> None:
        self.rules = NO_HOST_RULES
        self.shards: Mapping[int, Mapping[str, str]] = {}

    def registration(self, name: str) -> str:
        """Return the registration of a lower-case name without a final dot, or "" if it has none."""
        shard = self.shards.get(shard_of(name)) if len(name) <= HOST_LENGTH_MAX else None
        return "" if shard is None else shard.get(name, "")

    def _registered_site(self, name: str) -> str:
        return self.registration(name).partition(" ")[0]

    def pattern_for(self, name: str) -> str:
        """Return the placeholder under which a lower-case name without a final dot is routed, or `name`."""
        site = self._registered_site(name)
        return runtime_pattern(site) if site and not self.rules.exclusion(name, site) else name

    def needs_certificate(self, name: str) -> bool:
        """Whether Accord orders a certificate for this name, and so answers its ACME challenges."""
        return self.rules.needs_certificate(name, self._registered_site(name))

    def has_own_certificate_on(self, listener: str, name: str) -> bool:
        """Whether a TLS listener presents the certificate that is ordered for this name."""
        return (
            self.needs_certificate(name)
            and listener in self.rules.sites[self._registered_site(name)].listeners
        )
