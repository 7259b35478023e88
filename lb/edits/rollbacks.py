"""
Plans the commands that precede a list which `lb reload --rollback` restores.

A list has no states, so on its own it would return a drained backend as an active one, and would not return
the deployed backends that the reload has replaced.
"""

from collections.abc import Iterator

from lb.edits.replaced_backends import find_replaced_backends, is_regular
from lb.model import State
from lb.registry.commands import ApplyFile, BackendFields, PutBackend, SyncFile
from lb.registry.safeguards.withdrawals import Withdrawal, find_withdrawals
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import UpstreamEntry
from lb.support.fast_dataclass import replace


def plan_restores(
    earlier: UpstreamEntry, registry: Registry, command: ApplyFile | SyncFile
) -> list[PutBackend]:
    """
    Return the commands that put back what the upstream had before its current list, when it was `earlier`.

    A dropped backend returns drained, unless the upstream would then have no regular backend in service.
    """
    name = command.upstream
    deployed = list(_restore_deployed(earlier, registry, command))
    drains = list(_restore_drains(earlier, registry.upstreams[name], command))
    for restores in ([*deployed, *drains], deployed) if deployed or drains else ():
        after = replace(registry, upstreams={name: registry.upstreams[name]}, temporary_hosts={})
        for each in restores:
            after, _ = apply(after, each)
        after, reply = apply(after, command)
        is_applied = reply.refusal is None and not reply.skipped
        if is_applied and any(map(is_regular, after.upstreams[name].backends.values())):
            return restores
    return []


def find_dropped(earlier: UpstreamEntry, entry: UpstreamEntry, at: float) -> dict[str, Withdrawal]:
    """Return the addresses that were out of service in `earlier`, and that `entry` no longer has."""
    present = {each.address for each in entry.backends.values()}
    expired = {x.address for x in earlier.backends.values() if x.is_enabled and x.until and x.until <= at}
    withdrawals = find_withdrawals(earlier)
    return {key: kind for key, kind in withdrawals.items() if key not in present and key not in expired}


def _restore_drains(
    earlier: UpstreamEntry, entry: UpstreamEntry, command: ApplyFile | SyncFile
) -> Iterator[PutBackend]:
    dropped = find_dropped(earlier, entry, command.at)
    # Another server may have the name by now. The list takes over a backend without one, with its state.
    for address in dict.fromkeys(each.address for each in command.declared or ()):
        if kind := dropped.get(address):
            state = State.DISABLED if kind is Withdrawal.DISABLED else State.DRAINING
            yield _put(command, address, BackendFields(state=state), None)


def _restore_deployed(
    earlier: UpstreamEntry, registry: Registry, command: ApplyFile | SyncFile
) -> Iterator[PutBackend]:
    entry, deploy = registry.upstreams[command.upstream], registry.deploys.get(command.upstream)
    if (applied := entry.last_applied) is None or (deploy and deploy.id > applied.changed.revision):
        return  # A later deploy has chosen the version.
    for each in find_replaced_backends(earlier, tuple(applied.declared.values())):
        if each.key not in entry.backends:
            fields = BackendFields(each.address, each.weight, each.state, each.backup, each.labels)
            yield _put(command, each.key, fields, each.networks)


def _put(
    command: ApplyFile | SyncFile, key: str, fields: BackendFields, networks: tuple[str, ...] | None
) -> PutBackend:
    return PutBackend(
        upstream=command.upstream,
        by=command.by,
        at=command.at,
        key=key,
        fields=fields,
        networks=networks,
        if_none_match=True,
    )
