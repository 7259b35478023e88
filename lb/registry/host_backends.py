"""
Runtime host names that have their own backends (`runtime_hosts.own_backends`).

A backend's label `host` is a request for a name. If the rules of `PutHosts` grant it, the same command
stores it in `BackendEntry.host`, and adds the name if it is new. Only that field affects routing, so a
label that was never checked has no effect. A name cannot be removed while it has backends.

A name that a label has added is temporary: it expires `VACANT_S` after its last backend was removed.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from lb.model import BACKENDS_MAX, HOST_LABEL
from lb.registry.commands import (
    BackendCommand,
    BackendFields,
    Command,
    InvalidCommandError,
    Outcome,
    PutBackend,
    RefusalCode,
    RefusalError,
    RegistryView,
    Reply,
    command_type,
)
from lb.registry.describe import summarize_changes
from lb.registry.host_commands import (
    HOSTS_PER_COMMAND_MAX,
    HostCommand,
    PutHosts,
    RestoreHosts,
    SiteHostCommand,
    apply_host_command,
    canonical_host_name,
    token_share,
    write_hosts,
)
from lb.registry.state import Registry
from lb.registry.upstream_edit import UpstreamEdit
from lb.registry.values import BackendEntry
from lb.support.fast_dataclass import replace

NAMES_WITH_BACKENDS_MAX: Final = 2_000  # Each has its own balancer in every worker.
VACANT_S: Final = 7 * 86_400
IN_USE: Final = 0  # In `Registry.temporary_hosts`: the name has backends, so it does not expire.


@command_type("expire-hosts")
class ExpireHosts(Command):
    """Remove temporary names whose time has run out. Names that are in use again are skipped."""

    names: tuple[str, ...]

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return summarize_changes([f"{name} expired without backends" for name in self.names])


def requested_hosts(command: BackendCommand) -> Iterator[tuple[str, str]]:
    """Yield the key and the requested name of each backend whose label is written. The name may be ""."""
    for key, fields in command.backend_edits():
        labels = (fields or BackendFields()).labels or {}
        if isinstance(command, PutBackend) or HOST_LABEL in labels:
            yield key, canonical_host_name(labels.get(HOST_LABEL) or "")


def names_with_backends(registry: Registry) -> set[str]:
    """Return the names that at least one backend serves."""
    backends = (each for upstream in registry.upstreams.values() for each in upstream.backends.values())
    return {each.host for each in backends if each.host}


def names_tied_to_backends(registry: Registry) -> set[str]:
    """Return the names that have backends or are temporary. Each must be in `Registry.hosts`."""
    return names_with_backends(registry).union(registry.temporary_hosts)


def serves_foreign_name(registry: Registry, backend: BackendEntry, token: str) -> bool:
    """Whether a backend serves a name that was not added by the token with the name `token`."""
    host = registry.hosts.get(backend.host) if backend.host else None
    return host is not None and host.owner != token


def check_backend_owner(registry: Registry, backend: BackendEntry, token: str) -> None:
    """Raise `RefusalError` if `serves_foreign_name`."""
    if serves_foreign_name(registry, backend, token):
        raise RefusalError(
            RefusalCode.HOST_TAKEN,
            f"backend {backend.key} serves a host name that was added by another token",
            "change it with that token, or with a token that has the write role",
        )


def claim_hosts(registry: Registry, command: BackendCommand, edit: UpstreamEdit) -> Registry:
    """
    Give the backends in `edit` the names that their labels request, or raise `RefusalError`.

    Return the registry with the names that are new. Its revision is unchanged.
    """
    for key, _ in command.backend_edits() if command.own_only else ():
        if before := edit.before.backends.get(key):
            check_backend_owner(registry, before, command.token_name)
    claimed: dict[str, None] = {}
    for key, requested in requested_hosts(command):
        name = requested if command.site else ""
        entry, before = edit.get(key), edit.before.backends.get(key)
        assert entry is not None, "internal error: a removed backend has a label"
        if command.site and not name:
            raise InvalidCommandError(
                f"backend {key} would receive no requests, because each backend of upstream"
                f" {command.upstream} must name the host that it serves",
                f"add a label such as {HOST_LABEL}=blog.example.com",
            )
        if entry.host != name:
            edit.put(key, replace(entry, host=name))
        if name and not (before and before.host == name):
            claimed[name] = None
    if not claimed:
        return registry
    after = _add_names(registry, command, tuple(claimed))
    if command.hosts_max:
        _check_token_shares(registry, after, command.token_name, claimed, edit)
    return after


def _check_token_shares(
    before: Registry, after: Registry, token: str, claimed: Iterable[str], edit: UpstreamEdit
) -> None:
    """Raise `RefusalError` if a token would leave too few names or backends for the others."""
    names_max, backends_max = token_share(NAMES_WITH_BACKENDS_MAX), token_share(BACKENDS_MAX)
    known = names_tied_to_backends(before)
    names = known.union(claimed)
    if len(names) <= names_max and edit.size <= backends_max:
        return
    owned = {name for name in names if (host := after.hosts.get(name)) and host.owner == token}
    added = edit.size - len(edit.before.backends)
    if len(owned) > names_max and len(names) > len(known):
        problem = f"{names_max:,} host names with their own backends"
    elif (
        added > 0 and added + sum(each.host in owned for each in edit.before.backends.values()) > backends_max
    ):
        problem = f"{backends_max:,} backends in upstream {edit.name}"
    else:
        return
    raise RefusalError(
        RefusalCode.TOO_MANY,
        f'the token "{token}" can have at most {problem}',
        "remove those that are no longer needed, or use a further token",
    )


def _add_names(registry: Registry, command: BackendCommand, names: tuple[str, ...]) -> Registry:
    # An image can supply the label, so not even a write token takes another token's name unless forced.
    own_only = command.own_only or not command.force
    put = PutHosts(
        site=command.site,
        names=names,
        own_only=own_only,
        hosts_max=command.hosts_max,
        by=command.by,
        at=command.at,
    )
    try:
        hosts = write_hosts(registry.hosts, put)
    except RefusalError as error:
        refusal = error.refusal
        if refusal.code is RefusalCode.HOST_TAKEN and not command.own_only and not command.force:
            hint = "use another name, or add the backend with --force (?force=true in the admin API)"
            raise RefusalError(refusal.code, refusal.detail, hint) from None
        raise
    added = {name: IN_USE for name in names if name not in registry.hosts}
    known = names_tied_to_backends(registry)
    if len(known.union(names)) > max(NAMES_WITH_BACKENDS_MAX, len(known)):
        raise RefusalError(
            RefusalCode.TOO_MANY,
            f"the limit of {NAMES_WITH_BACKENDS_MAX:,} host names with their own backends has been reached",
            "remove names that are no longer needed with `lb host remove`",
        )
    return replace(registry, hosts=hosts, temporary_hosts={**registry.temporary_hosts, **added})


def update_expiries(registry: Registry, now: float) -> Registry:
    """Start or cancel the expiry of temporary names after backends have changed, at Unix time `now`."""
    if not registry.temporary_hosts:
        return registry
    used = names_with_backends(registry)
    expiries = {
        name: IN_USE if name in used else expiry or int(now) + VACANT_S
        for name, expiry in registry.temporary_hosts.items()
    }
    return registry if expiries == registry.temporary_hosts else replace(registry, temporary_hosts=expiries)


def apply_host_command_with_backends(registry: Registry, command: HostCommand) -> tuple[Registry, Reply]:
    """Apply a `HostCommand`, unless it would take a name from its backends."""
    after, reply = apply_host_command(registry, command)
    if isinstance(command, RestoreHosts) and after is not registry:
        # A backend may have claimed one of these names since the restore began.
        tied = {name: registry.hosts.get(name) for name in names_tied_to_backends(registry)}
        return replace(after, hosts=after.hosts.with_edits(tied)), reply
    if not isinstance(command, SiteHostCommand):
        return after, reply
    gone = [
        name
        for name in command.names
        if (old := registry.hosts.get(name)) and not ((new := after.hosts.get(name)) and new.site == old.site)
    ]
    if gone and (used := names_with_backends(registry).intersection(gone)):
        raise RefusalError(
            RefusalCode.HOST_TAKEN,
            f"{min(used)} still has its own backends",
            f"stop its containers or remove its backends first; `lb host show {min(used)}` lists them",
        )
    # A name that is added explicitly no longer expires.
    dropped = command.names if isinstance(command, PutHosts) else gone
    if registry.temporary_hosts.keys().isdisjoint(dropped):
        return after, reply
    revision = registry.revision + 1
    after = replace(after, revision=revision, temporary_hosts=_without(registry.temporary_hosts, dropped))
    return after, Reply(Outcome.CHANGED if reply.outcome is Outcome.UNCHANGED else reply.outcome, revision)


def expired_hosts(registry: Registry, now: float) -> tuple[str, ...]:
    """Return as many names as one `ExpireHosts` can carry that have expired at Unix time `now`."""
    due = sorted(name for name, expiry in registry.temporary_hosts.items() if IN_USE < expiry <= now)
    return tuple(due[:HOSTS_PER_COMMAND_MAX])


def apply_expire_hosts(registry: Registry, command: ExpireHosts) -> tuple[Registry, Reply]:
    """Apply an `ExpireHosts`."""
    expiries = registry.temporary_hosts
    names = [name for name in command.names if IN_USE < expiries.get(name, IN_USE) <= command.at]
    if not names:
        return registry, Reply(Outcome.UNCHANGED, registry.revision)
    hosts, revision = registry.hosts.with_edits(dict.fromkeys(names)), registry.revision + 1
    after = replace(registry, revision=revision, hosts=hosts, temporary_hosts=_without(expiries, names))
    return after, Reply(Outcome.CHANGED, revision)


def check_saved_host_backends(saved: Registry) -> None:
    """Raise `RefusalError` if a backup's backends or temporary names do not agree with its names."""
    names = names_tied_to_backends(saved)
    if not all(name in saved.hosts for name in names):
        raise InvalidCommandError("a backend or an expiry time belongs to a name that it does not contain")
    if not all(type(expiry) is int for expiry in saved.temporary_hosts.values()):
        raise InvalidCommandError("a name has an invalid expiry time")
    if len(names) > NAMES_WITH_BACKENDS_MAX:
        raise InvalidCommandError(f"more than {NAMES_WITH_BACKENDS_MAX:,} names have their own backends")


def _without(expiries: Mapping[str, int], names: list[str] | tuple[str, ...]) -> dict[str, int]:
    dropped = set(names)
    return {name: expiry for name, expiry in expiries.items() if name not in dropped}
