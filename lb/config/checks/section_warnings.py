"""Warnings about listeners, upstreams, tokens and clusters that are valid, but probably unintended."""

import os
from collections.abc import Iterable, Iterator, Sequence

from lb.config.sections.listeners import ListenerLimits
from lb.config.sections.schema import Config
from lb.config.sections.store import STORE_KEYS
from lb.config.source.findings import LISTED_MAX, ConfigFinding, warning
from lb.config.source.toml_positions import Path
from lb.config.values.addresses import parse_listen_address
from lb.model import TCP


def unused_upstream_warnings(config: Config, in_splits: Iterable[str]) -> list[ConfigFinding]:
    """Warn about the upstreams and `failover` keys that neither the config nor a runtime split uses."""
    if not config.route and any(each.upstream is None for each in config.listener.values()):
        return []
    visited, login_services = config.visited_upstreams(in_splits), config.auth_upstreams()
    ineffective = [
        (("upstream", name, "failover"), f"upstream.{name}.failover")
        for name in sorted(login_services - visited)
        if config.upstream[name].failover
    ]
    # The warning about such a `failover` already explains why its tiers are unused.
    explained = visited.union(config.with_tiers(login_services))
    unused = [(("upstream", name), f"upstream.{name}") for name in config.upstream if name not in explained]
    return [
        *_warn_for_each(
            ineffective,
            "has no effect, because only forward_auth uses this upstream, and login checks never fail over;"
            " add spare login servers to its own backends with backup = true",
        ),
        *_warn_for_each(unused, "is not used by any listener or route"),
    ]


def listener_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn if there is no listener, or if one cannot serve its clients."""
    workers = config.instance.worker_count()
    for name, listener in config.listener.items():
        yield from _connection_limit_warnings(name, listener.limits, workers)
        if listener.upstream is None and not config.route and not config.upstream:
            result = (
                "closes every connection" if listener.protocol == TCP else "returns 404 for every request"
            )
            yield warning(("listener", name), f"listener.{name} has no upstream, so it {result}")
    if not config.listener:
        yield warning((), "no listener is defined, so no clients can connect")


def unused_internal_route_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about the internal routes that no backend can use."""
    redirected = {target for route in config.route.values() for target in route.x_accel_redirect}
    unused = [
        (("route", name), each.key_path(name))
        for name, each in config.route.items()
        if each.internal and name not in redirected
    ]
    return _warn_for_each(unused, "is internal and no x_accel_redirect names it, so it serves no files")


def moving_session_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about the routes whose traffic split defeats their sticky sessions."""
    bouncing = [
        (("route", name, "split_by"), route.key_path(name))
        for name, route in config.route.items()
        if route.split_by == "request" and any(use.traits.chooses_backend for use in route.plugins)
    ]
    return _warn_for_each(
        bouncing,
        'has the sticky plugin, but split_by = "request" moves a session between the upstreams of a traffic'
        " split; split by client_ip, a cookie or a header instead",
    )


def inactive_health_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about the `health` tables that run no check."""
    unchecked = [
        (("upstream", name, "health"), f"upstream.{name}.health")
        for name, upstream in config.upstream.items()
        if upstream.health is not None and not upstream.health.active
    ]
    return _warn_for_each(unchecked, 'has neither path nor type = "tcp", so no health checks run')


def acme_challenge_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn if HTTP-01 challenges have no plain listener on port 80, or if no name uses DNS-01."""
    listeners, dns = config.listener, config.acme_dns
    hosts = {host for each in listeners.values() for pair in each.tls for host in pair.acme}
    providers = {host: dns.provider_for(host, hosts) for host in hosts} if dns else {}
    dns_hosts = {host for host, provider in providers.items() if provider}
    for path, provider in dns.by_path().items() if dns else ():
        table = ".".join(path)
        if not any(each is provider for each in providers.values()):
            yield warning(
                path,
                f"[{table}] is not used, because no listener requests a name that this provider validates",
            )
            continue
        for host in provider.delegation:
            if hosts.isdisjoint((host, f"*.{host}")):
                yield warning(
                    (*path, "delegation", host),
                    f"{table}.delegation: {host} is not used, because no listener requests that name",
                )
    plain = [each for each in listeners.values() if not each.tls and each.protocol != TCP]
    ports = {parse_listen_address(text).port for listener in plain for text in listener.address}
    for name, listener in listeners.items():
        uses_http = any(pair.runtime or not dns_hosts.issuperset(pair.acme) for pair in listener.tls)
        if 80 not in ports and uses_http:
            yield warning(
                ("listener", name, "tls"),
                f"listener.{name} uses ACME, but no plain HTTP listener is on port 80, where the"
                ' CA sends its challenges: add a listener with address = ":80", unless port 80 is'
                " forwarded to a listener without tls",
            )


def _warn_for_each(subjects: Sequence[tuple[Path, str]], message: str) -> Iterator[ConfigFinding]:
    """Yield the warning `message` for up to `LISTED_MAX` paths and names, then a count of the rest."""
    for path, name in subjects[:LISTED_MAX]:
        yield warning(path, f"{name} {message}")
    if len(subjects) > LISTED_MAX:
        path, name = subjects[-1]
        yield warning(path, f"the same applies to {len(subjects) - LISTED_MAX} more, ending with {name}")


def _connection_limit_warnings(name: str, limits: ListenerLimits, workers: int) -> Iterator[ConfigFinding]:
    if limits.connections < workers:
        yield warning(
            ("listener", name, "limits", "connections"),
            f"listener.{name}.limits.connections is {limits.connections}, less than the {workers}"
            " workers: some workers cannot accept any connection",
        )
    if 0 < limits.connections_per_client < workers:
        yield warning(
            ("listener", name, "limits", "connections_per_client"),
            f"listener.{name}.limits.connections_per_client is {limits.connections_per_client},"
            f" less than the {workers} workers: each worker still accepts one connection per"
            " client",
        )


def trusted_proxy_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about listeners that trust every client."""
    for name, listener in config.listener.items():
        if any(network.endswith("/0") for network in listener.trusted_proxies or ()):
            yield warning(
                ("listener", name, "trusted_proxies"),
                f"listener.{name}.trusted_proxies makes every client a trusted proxy, so visitors can forge"
                " their address to pass filters and limits; list only the networks of the proxy",
            )


def undefined_token_scope_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about tokens for upstreams or sites that do not exist."""
    for index, token in enumerate(config.admin.tokens):
        path = ("admin", "tokens", index)
        for name in token.upstreams:
            if name not in config.upstream:
                action = "deploy to" if token.role == "deploy" else "register backends in"
                yield warning(
                    (*path, "upstreams"),
                    f"admin.tokens: {token.name} may {action} upstream {name}, which is not defined",
                )
        for name in token.sites:
            if name not in config.route or config.route[name].runtime_hosts is None:
                yield warning(
                    (*path, "sites"),
                    f"admin.tokens: {token.name} may use site {name}, which has no runtime_hosts",
                )


def primary_token_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about tokens for upstreams that have a primary."""
    for index, token in enumerate(config.admin.tokens):
        path = ("admin", "tokens", index)
        for name in token.upstreams:
            if name not in config.upstream or not config.upstream[name].primary:
                continue
            if token.role == "register":
                yield warning(
                    (*path, "upstreams"),
                    f"admin.tokens: {token.name} can make its own server the primary of upstream {name},"
                    " and so receive every connection; give this token only to the database servers",
                )
            else:
                yield warning(
                    (*path, "upstreams"),
                    f"admin.tokens: {token.name} cannot deploy upstream {name}, because it has primary;"
                    " remove the upstream from the token",
                )


def cluster_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about a cluster that is open, or has settings without effect."""
    cluster, name = config.cluster, config.instance.name
    if cluster is None:
        return
    if cluster.members and not cluster.join and name not in cluster.members:
        yield warning(
            ("cluster", "members"),
            f"cluster.members does not list this instance ({name}), so it can join the cluster but"
            " not bootstrap it",
        )
    if cluster.security == "none":
        yield warning(
            ("cluster",), "the cluster has neither a secret nor tls: any user of this machine can join it"
        )
    elif cluster.security == "tls" and (cluster.secret or cluster.secret_file):
        yield warning(
            ("cluster", "secret_file" if cluster.secret_file else "secret"),
            "cluster.secret is not used, because cluster.tls is set",
        )
    if cluster.store is None:
        for key in STORE_KEYS:
            if getattr(cluster, key):
                yield warning(
                    ("cluster", key), f"cluster.{key} is not used, because cluster.store is not set"
                )


def kubernetes_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn if the bearer token would be sent to another machine without TLS."""
    if config.kubernetes.sends_token_unencrypted():
        yield warning(
            ("kubernetes", "server"),
            "kubernetes.server is a remote http:// URL, so the bearer token in"
            f" {config.kubernetes.token_file} is sent unencrypted and anyone on the network path can use it."
            " Use https://, or run `kubectl proxy` on 127.0.0.1",
        )


def dns_command_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn if a DNS provider's program, which is needed only later, cannot be run."""
    for path, provider in config.acme_dns.by_path().items() if config.acme_dns else ():
        command = provider.command
        if command and not (os.path.isfile(command) and os.access(command, os.X_OK, effective_ids=True)):
            yield warning(
                (*path, "command"),
                f"{'.'.join(path)}.command: {command} is not an executable file, so DNS-01 challenges will"
                " fail; give the path of a program, without arguments",
            )
