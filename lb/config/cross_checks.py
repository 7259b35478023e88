"""Checks that span several values: undefined names, duplicate addresses, conflicting routes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from lb.config.addresses import Address, backend_address, listen_address
from lb.config.lint_auth_bypass import plain_routes, unguarded
from lb.config.lint_shadowed_routes import overtaken
from lb.config.schema import Config, Group, Listener, ListenerLimits
from lb.config.store import STORE_KEYS
from lb.config.toml_positions import Path
from lb.config.value_types import NAME, nearest, shown
from lb.http import routing

NAMED_MAX: Final = 10  # upstreams or routes listed for the same warning

MATCHED: Final = ("listener", "host", "path", "method", "header")  # a route's match keys

NOT_SERVED = (
    "this value is sent to clients, so a rollout must not use an environment variable in it",
    "use a literal value, or set it in each instance's own config file",
)


@dataclass(frozen=True, slots=True)
class Finding:
    """
    A config error at a key path, before its source position is looked up.

    `at_key` points the error at the key rather than the value. `secret` marks a plugin's secret
    setting, which the schema does not know about.
    """

    path: Path
    message: str
    hint: str = ""
    at_key: bool = False
    secret: bool = False


def check(config: Config, tree: Mapping[str, Any], *, sound: bool) -> list[Finding]:
    """
    Check the relations between valid tables. See `dangling` for undefined names.

    `sound` means that no other error was found, which some checks require. `tree` is the config as
    written: an invalid value is absent from `config`, but must not be reported as missing.
    """
    findings = [*_addresses(config), *_admin(config, _table(tree, "admin"))]
    findings += [*_group(config, _table(tree, "cluster")), *_acme(config)]
    findings += _conflicts(config, {} if sound else _table(tree, "route"))
    if sound and not findings:
        findings += [*_unreachable(config), *_nothing(config)]
    return findings


def dangling(tree: Mapping[str, Any]) -> Iterator[Finding]:
    """Find references to undefined listeners and upstreams in the unvalidated tree."""
    listeners, upstreams = _table(tree, "listener"), _table(tree, "upstream")
    for name in listeners:
        path: Path = ("listener", name, "upstream")
        yield from _missing(path, "upstream", _table(listeners, name).get("upstream"), upstreams)
    for name, table in _table(tree, "route").items():
        route = table if isinstance(table, dict) else {}
        several = route.get("listener")
        for index, listener in enumerate(several if isinstance(several, list) else [several]):
            path = ("route", name, "listener", index)
            yield from _missing(path, "listener", listener, listeners)
        target = route.get("upstream")
        yield from _missing(("route", name, "upstream"), "upstream", target, upstreams)
        for share in target if isinstance(target, dict) else ():
            path = ("route", name, "upstream", share)
            yield from _missing(path, "upstream", share, upstreams, at_key=True)


def warnings(config: Config) -> tuple[str, ...]:
    """Return warnings about settings that are valid but probably unintended."""
    return (
        *_warnings(config),
        *_warnings_of_admin(config),
        *_warnings_of_group(config),
        *config.kubernetes.warnings(),
    )


def _missing(
    path: Path, what: str, name: object, known: Mapping[str, Any], *, at_key: bool = False
) -> Iterator[Finding]:
    # An invalid name has already been reported as invalid.
    if isinstance(name, str) and NAME.fullmatch(name) and name not in known:
        hint = nearest(name, sorted(known)) or f"add [{what}.{name}]"
        yield Finding(path, f"unknown {what} {shown(name)}", hint, at_key)


def _table(tree: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    table = tree.get(key)
    return table if isinstance(table, dict) else {}


def _addresses(config: Config) -> Iterator[Finding]:
    taken: dict[Address, str] = {}
    for path, text, owner in _all_addresses(config):
        address = listen_address(text)
        several = [address]
        if address.is_everywhere and not address.host:
            # ":80" binds both wildcard addresses, which may also be bound separately.
            several = [Address("0.0.0.0", address.port), Address("::", address.port)]
        other = next((taken[each] for each in several if each in taken), None)
        if other is not None:
            yield Finding(
                path, f"{text} is already used by {other}", "choose another address or port"
            )
        taken.update(dict.fromkeys(several, owner))


def _all_addresses(config: Config) -> Iterator[tuple[Path, str, str]]:
    yield ("admin", "address"), config.admin.address, "[admin]"
    if config.admin.probe_address is not None:
        yield ("admin", "probe_address"), config.admin.probe_address, "[admin] probe_address"
    if config.cluster is not None:
        yield ("cluster", "listen"), config.cluster.listen, "[cluster]"
    for name, listener in config.listener.items():
        for index, text in enumerate(listener.address):
            yield ("listener", name, "address", index), text, f"[listener.{name}]"


def _admin(config: Config, written: Mapping[str, Any]) -> Iterator[Finding]:
    admin = config.admin
    missing = [
        *([] if written.get("tls") else ['tls = { cert = "a.pem", key = "a.key" }']),
        *([] if written.get("tokens") else ["tokens"]),
    ]
    if missing and not listen_address(admin.address).is_local:
        yield Finding(
            ("admin", "address"),
            "an admin address that other machines can reach requires TLS and tokens",
            f"add {' and '.join(missing)}, or use a loopback address or a Unix socket",
        )
    if admin.tls and listen_address(admin.address).path:
        yield Finding(
            ("admin", "tls"),
            "TLS is not supported when the admin address is a Unix socket",
            "remove it",
        )


def _group(config: Config, written: Mapping[str, Any]) -> Iterator[Finding]:
    group = config.cluster
    if group is None:
        return
    listen, name = listen_address(group.listen), config.node.name
    if listen.is_everywhere and name not in _table(written, "members"):
        yield Finding(
            ("cluster", "listen"),
            f"other members cannot determine the address of {shown(name)}",
            f"listen on a specific IP address, or add {shown(name)} to members",
        )
    known = any(written.get(key) for key in ("tls", "secret", "secret_file"))
    if not known and not _stays_here(group):
        yield Finding(
            ("cluster", "listen"),
            "a cluster that other machines can reach requires tls or a secret to authenticate"
            " members",
            'add secret_file = "cluster.secret", or tls',
        )


def _acme(config: Config) -> Iterator[Finding]:
    group, acme = config.cluster, config.acme
    if group and group.security != "secret" and not (acme.secret or acme.secret_file):
        for name, listener in config.listener.items():
            if any(pair.acme for pair in listener.tls):
                yield Finding(
                    ("listener", name, "tls"),
                    "cluster members need a shared secret to answer each other's ACME challenges",
                    'add [acme] with secret_file = "acme.secret", using the same secret on all'
                    " members",
                )


def _stays_here(group: Group) -> bool:
    """Whether the cluster's listen address and all member addresses are loopback."""
    others = (*group.members.values(), *group.join)
    return listen_address(group.listen).is_local and all(map(_is_loopback, others))


def _is_loopback(text: str) -> bool:
    address = backend_address(text)
    try:
        return address.is_local
    except ValueError:
        return address.host == "localhost"  # Any other name may resolve to any address.


def _conflicts(config: Config, written: Mapping[str, Any]) -> Iterator[Finding]:
    """Find routes that match the same requests, except those with an invalid match key."""
    lost = {
        name
        for name in written.keys() & config.route.keys()
        if any(key in written[name] and not getattr(config.route[name], key) for key in MATCHED)
    }
    for first, second in routing.conflicts(plain_routes(config)):
        if first in lost or second in lost:
            continue
        yield Finding(
            ("route", second),
            f"routes {shown(first)} and {shown(second)} match the same requests",
            "give them a different host, path, method or header",
            at_key=True,
        )


def _unreachable(config: Config) -> Iterator[Finding]:
    """Find listeners for which no upstream can be chosen."""
    if config.route or len(config.upstream) < 2:
        return
    for name, listener in config.listener.items():
        if listener.upstream is None:
            yield Finding(
                ("listener", name),
                f"listener {shown(name)} has no upstream or route, and several upstreams are"
                " defined",
                f"add upstream = {shown(next(iter(config.upstream)))}, or a [route.NAME]",
                at_key=True,
            )


def _nothing(config: Config) -> Iterator[Finding]:
    # Reloading a file that an editor has just truncated must not remove everything.
    if not config.listener and not config.route and not config.upstream:
        yield Finding(
            (), "the config defines no listener, route or upstream", "add a [listener.NAME]"
        )


def _warnings(config: Config) -> Iterator[str]:
    workers = config.node.worker_count()
    used = {target for route in config.route.values() for target in route.targets()}
    for name, listener in config.listener.items():
        yield from _warnings_of_shares(name, listener.limits, workers)
        if listener.upstream is not None:
            used.add(listener.upstream)
        elif not config.route:
            used |= set(config.upstream)
            if not config.upstream:
                yield f"listener.{name} has no upstream, so it returns 404 for every request"
    if not config.listener:
        yield "no listener is defined, so no clients can connect"
    yield from _unasked(config.listener)
    unused = [f"upstream.{name}" for name in config.upstream if name not in used]
    yield from _of_each(unused, "is not used by any listener or route")
    strays = [
        f"route.{name}.host: {host}"
        for name, route in config.route.items()
        for host in route.host
        if host[0] == "[" and ":" not in host
    ]
    yield from _of_each(
        strays, "is in brackets but is not an IPv6 address, so no request matches it"
    )
    yield from islice(overtaken(config.route), NAMED_MAX)
    yield from islice(unguarded(config), NAMED_MAX)
    unchecked = [
        f"upstream.{name}.health"
        for name, upstream in config.upstream.items()
        if upstream.health is not None and not upstream.health.active
    ]
    yield from _of_each(unchecked, 'has neither path nor type = "tcp", so no health checks run')


def _unasked(listeners: Mapping[str, Listener]) -> Iterator[str]:
    """Warn if ACME is used without a plain listener on port 80 for HTTP-01 challenges."""
    plain = [each for each in listeners.values() if not each.tls]
    ports = {listen_address(text).port for listener in plain for text in listener.address}
    for name, listener in listeners.items():
        if any(pair.acme for pair in listener.tls) and 80 not in ports:
            yield (
                f"listener.{name} uses ACME, but no plain HTTP listener is on port 80, where the"
                ' CA sends its challenges: add a listener with address = ":80", unless port 80 is'
                " forwarded to a listener without tls"
            )


def _of_each(names: list[str], what: str) -> Iterator[str]:
    """Yield the warning `what` for up to `NAMED_MAX` names, then a count of the rest."""
    for name in names[:NAMED_MAX]:
        yield f"{name} {what}"
    if len(names) > NAMED_MAX:
        yield f"the same applies to {len(names) - NAMED_MAX} more, ending with {names[-1]}"


def _warnings_of_shares(name: str, limits: ListenerLimits, workers: int) -> Iterator[str]:
    if limits.connections < workers:
        yield (
            f"listener.{name}.limits.connections is {limits.connections}, less than the {workers}"
            " workers: some workers cannot accept any connection"
        )
    if 0 < limits.connections_per_client < workers:
        yield (
            f"listener.{name}.limits.connections_per_client is {limits.connections_per_client},"
            f" less than the {workers} workers: each worker still accepts one connection per"
            " client"
        )


def _warnings_of_admin(config: Config) -> Iterator[str]:
    for token in config.admin.tokens:
        for name in token.upstreams:
            if name not in config.upstream:
                yield (
                    f"admin.tokens: {token.name} may register backends in upstream {name}, which"
                    " is not defined"
                )


def _warnings_of_group(config: Config) -> Iterator[str]:
    group, name = config.cluster, config.node.name
    if group is None:
        return
    if group.members and not group.join and name not in group.members:
        yield (
            f"cluster.members does not list this instance ({name}), so it can join the cluster but"
            " not bootstrap it"
        )
    if group.security == "none":
        yield "the cluster has neither a secret nor tls: any user of this machine can join it"
    elif group.security == "tls" and (group.secret or group.secret_file):
        yield "cluster.secret is not used, because cluster.tls is set"
    if group.store is None:
        for key in STORE_KEYS:
            if getattr(group, key):
                yield f"cluster.{key} is not used, because cluster.store is not set"
