"""
Decides which backend lists of a config are edits, and plans the commands that propose them.

An instance has a record of each upstream. It holds the file's last list, which shows whether the next one
is an edit, and the version of the cluster's list that this instance last loaded, which the registry compares
(`lb.registry.file_lists`). An edit is recorded as unconfirmed before it is proposed, and is proposed until it
is applied or skipped. `EditState` names the states in between.
"""

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from enum import Enum, auto

from lb.config.load import LoadedConfig
from lb.config.sections.schema import Config, Upstream
from lb.config.values.section import cached_per_section
from lb.edits.replaced_backends import plan_removal
from lb.registry.commands import (
    ApplyFile,
    Reply,
    SyncFile,
)
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import (
    Actor,
    DeclaredBackends,
    FileBackend,
    FileBackendList,
    ListVersion,
    backends_by_key,
)
from lb.support.fast_dataclass import dataclass


class EditState(Enum):
    """What remains to be done about the backend list of one upstream in the active config."""

    SETTLED = auto()  # The list is not edited, or the registry has applied or skipped the edit.
    NEW = auto()  # The list or the serial differs from the record, and has not been proposed yet.
    PENDING = auto()  # The edit has been proposed, but its outcome is not known.
    REFUSED = auto()  # A guard has refused the edit. Each reload proposes it again.
    RETIRED = auto()  # Like REFUSED, but because the edit would bring back a retired address.


class ListSource(Enum):
    """Where the backend lists of the active config come from."""

    FILE = auto()
    ROLLBACK = auto()  # `lb reload --rollback` has restored the config.
    ROLLOUT = auto()  # It may have been detached since.


@dataclass(frozen=True, slots=True)
class AppliedRecord:
    """
    What this instance knows about the backend list of one upstream.

    Attributes:
        declared, serial: The list and the `serial` that it last loaded from its own file.
        loaded_at: The Unix time at which the config with that edit became active.
        base: The version of the cluster's list that it last loaded.
        unconfirmed_since: The Unix time of the first proposal, until an edit is applied or skipped.
        refusal: Why the registry has refused the unconfirmed edit, if it has.
        had_retired_address: The registry's latest answer was a refusal because of a retired address.
    """

    declared: FileBackendList | None = None
    serial: int | None = None
    loaded_at: float = 0.0
    base: ListVersion | None = None
    unconfirmed_since: float | None = None
    refusal: str = ""
    had_retired_address: bool = False

    @property
    def state(self) -> EditState:
        """The state of the list in `declared`."""
        if self.unconfirmed_since is None:
            return EditState.SETTLED
        if not self.refusal:
            return EditState.PENDING
        return EditState.RETIRED if self.had_retired_address else EditState.REFUSED

    def settled(self) -> AppliedRecord:
        """Return the record after its edit has been applied, skipped or superseded."""
        return replace(self, unconfirmed_since=None, refusal="", had_retired_address=False)


Records = Mapping[str, AppliedRecord]  # By upstream.
NO_RECORD = AppliedRecord()


@dataclass(frozen=True, slots=True)
class FileUpstreams(DeclaredBackends):
    """The upstreams and backends that a config file declares."""

    @classmethod
    def from_config(cls, config: Config, without: Container[str] = ()) -> FileUpstreams:
        """Extract them from a validated config, except for the upstreams in `without`."""
        upstreams = {name: each for name, each in config.upstream.items() if name not in without}
        return cls(
            upstreams={name: _file_backends(upstream) for name, upstream in upstreams.items()},
            serial=config.serial,
            active_min={name: upstream.active_min for name, upstream in upstreams.items()},
        )


@dataclass(frozen=True, slots=True)
class LoadedLists:
    """
    The backend lists of a config, and how this instance came to use that config.

    Attributes:
        since: The Unix time at which the config became active.
        is_standalone: The config names neither peers nor an external store.
        is_resumed: This controller has taken the config over from another, after a crash or an upgrade.
    """

    file: FileUpstreams
    since: float = 0.0
    is_standalone: bool = False
    source: ListSource = ListSource.FILE
    is_resumed: bool = False

    @classmethod
    def from_loaded(cls, loaded: LoadedConfig, since: float, *, is_rollback: bool = False) -> LoadedLists:
        """Extract them from a config that became active at Unix time `since`, or would in a dry run."""
        cluster = loaded.config.cluster
        if loaded.rollout is None and is_rollback:
            source = ListSource.ROLLBACK
        elif loaded.rollout is not None or (loaded.written and loaded.written.rollout):
            source = ListSource.ROLLOUT
        else:
            source = ListSource.FILE
        return cls(
            FileUpstreams.from_config(loaded.config),
            since,
            is_standalone=cluster is None or not (cluster.store or cluster.join or len(cluster.members) > 1),
            source=source,
        )

    def is_single_instance(self, registry: Registry) -> bool:
        """Return whether no other instance's file can change `registry`."""
        return self.is_standalone and len(registry.members) <= 1

    def is_new_edit(self, upstream: str, record: AppliedRecord) -> bool:
        """Return whether the upstream's list or the serial differs from what this instance loaded last."""
        backends = self.file.upstreams[upstream]
        if backends is None or self.source is ListSource.ROLLOUT:
            return False
        return self.file.serial != record.serial or not are_same_backends(backends, record.declared)

    def edit_state(self, upstream: str, record: AppliedRecord, registry: Registry) -> EditState:
        """Return the state of the upstream's list, given this instance's `record` of it."""
        if self.source is ListSource.ROLLOUT or self.file.upstreams[upstream] is None:
            return EditState.SETTLED
        if self.is_resumed and self.since < record.loaded_at and not self.is_single_instance(registry):
            # A crash during a reload has brought back the previous config, which is no revert.
            return EditState.SETTLED
        return EditState.NEW if self.is_new_edit(upstream, record) else record.state


@cached_per_section
def _file_backends(upstream: Upstream) -> FileBackendList | None:
    if upstream.backends is None:
        return None
    return tuple(FileBackend(each.address, each.name, each.weight, each.backup) for each in upstream.backends)


def plan_apply_file_commands(
    records: Records,
    lists: LoadedLists,
    registry: Registry,
    *,
    by: Actor,
    at: float,
    force: bool = False,
) -> list[ApplyFile]:
    """Return one command for each upstream that is new or whose backends changed in the file."""
    if lists.source is ListSource.ROLLOUT:
        return []  # A rollout's backends were applied in the revision that activated it.
    declared, plans, is_rollback = lists.file, [], lists.source is ListSource.ROLLBACK
    for name, backends in declared.upstreams.items():
        record = records.get(name, NO_RECORD)
        is_known = name in registry.upstreams if backends is None else registry.applied_list(name) is not None
        state = lists.edit_state(name, record, registry)
        if is_known and state is EditState.SETTLED:
            continue
        # The rollback of a refused edit has nothing to undo, and may restore a list that was refused too.
        is_exempt = is_rollback and not record.had_retired_address
        plans.append(
            ApplyFile(
                upstream=name,
                by=by,
                at=at,
                force=force,
                active_min=declared.active_min.get(name, 0.0),
                declared=backends,
                base=record.base,
                serial=None if is_rollback else declared.serial,
                unconfirmed_since=record.unconfirmed_since,
                is_standalone=lists.is_standalone,
                is_rollback=is_exempt,
                is_correction=record.had_retired_address
                and state is not EditState.RETIRED
                and not is_rollback,
            )
        )
    return plans


def plan_sync_file_commands(
    declared: FileUpstreams, *, by: Actor, at: float, force: bool = False
) -> list[SyncFile]:
    """Return the commands for `lb reload --reapply`, which makes this file's lists the cluster's."""
    return [
        SyncFile(
            upstream=name,
            by=by,
            at=at,
            force=force,
            active_min=declared.active_min.get(name, 0.0),
            declared=backends,
            serial=declared.serial or 0,
        )
        for name, backends in declared.upstreams.items()
        if backends is not None
    ]


def plan_rollout_commands(file: FileUpstreams, registry: Registry) -> list[ApplyFile]:
    """Return commands that have the effect of a rollout of `file` on a registry without an active one."""
    return [
        ApplyFile(
            upstream=name,
            by=Actor(source="rollout"),
            at=0.0,
            active_min=file.active_min.get(name, 0.0),
            declared=backends,
            base=applied.version if (applied := registry.applied_list(name)) else None,
        )
        for name, backends in file.upstreams.items()
    ]


def apply_edit(registry: Registry, command: ApplyFile | SyncFile) -> tuple[Registry, Reply]:
    """Apply a list, followed by the removal of the deployed backends that it replaces."""
    registry, reply = apply(registry, command)
    if reply.refusal is None and (removal := plan_removal(registry, command)):
        registry, second = apply(registry, removal)
        return registry, join_replies(reply, second)
    return registry, reply


def join_replies(first: Reply, second: Reply) -> Reply:
    """Return the reply to the second of two commands, with the changes of both."""
    return replace(second, changes=(*first.changes, *second.changes))


def predict_registry(
    registry: Registry, commands: Iterable[ApplyFile | SyncFile]
) -> tuple[Registry, dict[str, Reply]]:
    """
    Return the registry after one command for each upstream, and the replies by upstream.

    Each command runs on a registry with only its own upstream, so the time is linear. The result therefore
    assumes that new upstreams fit into the registry, and its revisions are not those of a real run.
    """
    upstreams, replies = dict(registry.upstreams), {}
    for command in commands:
        name = command.upstream
        own = {name: upstreams[name]} if name in upstreams else {}
        after, replies[name] = apply_edit(replace(registry, upstreams=own, temporary_hosts={}), command)
        upstreams |= after.upstreams
    return replace(registry, upstreams=upstreams), replies


def are_same_backends(backends: FileBackendList, last: FileBackendList | None) -> bool:
    """Return whether two lists have the same backends, in any order."""
    return last is not None and (backends == last or backends_by_key(backends) == backends_by_key(last))
