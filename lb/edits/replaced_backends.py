"""
Lets an edited backend list replace the backends of a deploy that no file has caught up with.

The registry removes only what a file has listed, so such a list would add a version instead of replacing
one. The member that applies the list therefore follows it with a second command, which any version knows.

A reload removes the backends. A rollout only drains them for as long as it can be rolled back, because its
rollback needs no controller that remembers them.
"""

import re
from collections.abc import Iterator
from typing import Final

from lb.model import State
from lb.registry.commands import ApplyFile, BackendFields, PatchUpstream, SyncFile
from lb.registry.state import Registry
from lb.registry.upstream_edit import is_below_active_min
from lb.registry.values import Actor, BackendEntry, FileBackendList, RolloutState, Source, UpstreamEntry

_NOTE: Final = "replaced by rollout {}"
_NOTED_ID: Final = re.compile(_NOTE.format(r"(\d{1,18})"))


def find_replaced_backends(entry: UpstreamEntry, listed: FileBackendList) -> list[BackendEntry]:
    """Return the deployed backends, if the list has only other servers. A lease belongs to its agent."""
    retirement = entry.retirement
    if retirement is None:
        return []
    deployed = set(retirement.deployed)
    if any(each.address in deployed or each.address in retirement.retired for each in listed):
        return []  # The file is outdated, or adds to the deployed version.
    backends = entry.backends.values()
    return [x for x in backends if x.address in deployed and x.source is not Source.FILE and not x.ttl]


def _find_superseded(registry: Registry, upstream: str) -> list[BackendEntry]:
    """Return the deployed backends that the cluster's list replaces, unless a later command has set them."""
    entry, deploy = registry.upstreams[upstream], registry.deploys.get(upstream)
    applied = entry.last_applied
    if applied is None or (deploy is not None and deploy.is_running):
        return []
    if not any(is_regular(entry.backends[key]) for key in applied.declared if key in entry.backends):
        return []
    replaced = find_replaced_backends(entry, tuple(applied.declared.values()))
    return [each for each in replaced if each.revision < applied.changed.revision]


def is_regular(backend: BackendEntry) -> bool:
    """Whether a backend gets requests while the others work."""
    return backend.is_active and not backend.backup


def plan_removal(registry: Registry, command: ApplyFile | SyncFile) -> PatchUpstream | None:
    """Return the removal of what the list of `command` replaces. `registry` is the state after `command`."""
    name, since = command.upstream, command.at
    if isinstance(command, ApplyFile):
        if command.is_rollback:
            return None
        since = command.unconfirmed_since or since  # An earlier attempt may have applied the list.
    applied = registry.applied_list(name)
    if applied is None or applied.changed.by.member != command.by.member or applied.changed.at < since:
        return None
    if not (replaced := _find_superseded(registry, name)) or not applied.matches(command.declared or ()):
        return None
    old = sum(each.is_active for each in replaced)
    new = sum(each.is_active for each in registry.upstreams[name].backends.values()) - old
    return PatchUpstream(
        upstream=name,
        by=command.by,
        at=command.at,
        force=command.force,
        # The registry would compare the new version with the sum of both.
        active_min=command.active_min if is_below_active_min(new, old, command.active_min) else 0.0,
        edits=tuple((each.key, None) for each in replaced),
    )


def plan_rollout_drains(registry: Registry, member: str, at: float) -> Iterator[PatchUpstream]:
    """Yield the commands that drain what the lists of the active rollout replace."""
    if (rollout := registry.active_rollout) is None:
        return
    by = Actor(member=member, source="rollout", note=_NOTE.format(rollout.id))
    for name in sorted(rollout.rollback_data.keys() & registry.upstreams.keys()):
        keys = [each.key for each in _find_superseded(registry, name) if each.is_enabled]
        if edits := tuple((key, BackendFields(state=State.DRAINING)) for key in keys):
            revision = registry.upstreams[name].revision
            yield PatchUpstream(upstream=name, by=by, at=at, if_match=(revision,), edits=edits)


def plan_ends_of_rollout_drains(registry: Registry, member: str, at: float) -> Iterator[PatchUpstream]:
    """Yield the commands that enable such backends after a rollback, or remove them once none is possible."""
    by = Actor(member=member, source="rollout")
    for name, entry in registry.upstreams.items() if registry.rollouts else ():
        edits: list[tuple[str, BackendFields | None]] = []
        for backend in entry.backends.values() if entry.withdrawn else ():
            stamp = entry.withdrawn.get(backend.address)
            noted = _NOTED_ID.fullmatch(stamp.by.note) if stamp and stamp.by.source == by.source else None
            if noted is None or backend.ttl:
                continue
            rollout = registry.rollout(int(noted[1]))
            if rollout is not None and rollout.state is RolloutState.REVERTED:
                edits.append((backend.key, BackendFields(state=State.ACTIVE)))
            elif (rollout is None or not rollout.config) and backend.source is not Source.FILE:
                edits.append((backend.key, None))
        if edits:
            yield PatchUpstream(upstream=name, by=by, at=at, if_match=(entry.revision,), edits=tuple(edits))
