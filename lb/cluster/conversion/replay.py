"""
Computes the registry that a log of an earlier format stands for.

The rules of some commands have changed, so replaying a whole log could give another result than it once
did. The replay therefore continues from the last good registry, which the old rules have produced, and
applies only the entries that it lacks.
"""

import json
from collections.abc import Iterable
from dataclasses import replace

import orjson

from lb.cluster.conversion.steps import Conversion
from lb.cluster.log.last_known_good import LogPosition
from lb.cluster.log.state_machine import STATE_BYTES_MAX, AppliedEntry, StateMachine
from lb.raft.messages import Entry, EntryKind
from lb.registry.codec import JSON, decode_plain_command, decompress
from lb.registry.commands import idempotency_cache_key
from lb.registry.idempotency import RESULTS_MAX, IdempotencyCache
from lb.registry.serialize import from_dict
from lb.registry.state import Registry, registry_from_dict
from lb.registry.values import Actor, ChangeStamp
from lb.support.fast_dataclass import dataclass
from lb.support.json_types import JsonDict


@dataclass(frozen=True, slots=True)
class LastGood:
    """The converted content of `last-good.json`."""

    registry: Registry
    position: LogPosition


class OldStateMachine(StateMachine):
    """
    Applies entries of an earlier format to the converted registry of their `snapshot`.

    Between `skip_commands` and `continue_from`, it follows only the membership.
    """

    def __init__(self, snapshot: bytes) -> None:
        self._conversion = Conversion(snapshot[0])
        plain = orjson.loads(decompress(snapshot[1:], STATE_BYTES_MAX))
        super().__init__(registry_from_dict(self._conversion.registry(plain)))
        self._is_skipping = False
        # The last good registry has no recorded results, but a retried command must not take effect twice.
        self._used_keys = dict.fromkeys(plain.get("idempotency_results") or plain.get("answers", ()))

    def skip_commands(self) -> None:
        """Apply no commands until `continue_from` is called."""
        self._is_skipping = True

    def continue_from(self, registry: Registry) -> None:
        """Take `registry` as the result of the entries so far."""
        self.registry, self._is_skipping = registry, False

    def apply(self, entry: Entry) -> AppliedEntry:
        if entry.kind is not EntryKind.NORMAL:
            return super().apply(entry)
        command = decode_plain_command(entry.data)
        if self._is_first_use_of_key(command) and not self._is_skipping:
            if command["kind"] == "inherit-upstream":
                self.registry = _copy_renamed_upstream(self.registry, command)
            else:
                converted = self._conversion.command(command, self.registry)
                data = bytes([JSON]) + json.dumps(converted).encode()
                super().apply(Entry(entry.index, entry.term, entry.kind, data))
                self.registry = replace(self.registry, idempotency_results=IdempotencyCache())
        return AppliedEntry(entry.index, entry.term, self.registry)

    def _is_first_use_of_key(self, command: JsonDict) -> bool:
        if command.get("idempotency_key") is None or self.registry.migrated_to:
            return True
        key = idempotency_cache_key(command["by"].get("token", ""), command["idempotency_key"])
        if key in self._used_keys:
            return False
        self._used_keys[key] = None
        if len(self._used_keys) > RESULTS_MAX:
            del self._used_keys[next(iter(self._used_keys))]
        return True


def _copy_renamed_upstream(registry: Registry, command: JsonDict) -> Registry:
    """Keep the backends and drains of an upstream that format 4 has renamed, for which no command remains."""
    name, revision = command["upstream"], registry.revision + 1
    if registry.applied_list(name) is not None:
        return registry
    for old_name in command["predecessors"]:
        if (listed := registry.applied_list(old_name)) is not None:
            stamp = ChangeStamp(from_dict(Actor, command["by"]), revision, command["at"])
            old = registry.upstreams[old_name]
            copy = replace(old, revision=revision, last_applied=replace(listed, changed=stamp))
            return replace(registry, revision=revision, upstreams={**registry.upstreams, name: copy})
    return registry


def replay_log(
    snapshot: bytes, entries: Iterable[Entry], last_good: LastGood | None, commit: int
) -> tuple[Registry, Registry]:
    """
    Return the registry after the entry `commit`, and after all the `entries` that follow `snapshot`.

    An entry beyond `commit` may have been acknowledged, because a member learns that only afterwards.
    """
    machine, later = OldStateMachine(snapshot), list(entries)
    if last_good is not None and last_good.registry.id != machine.registry.id:
        last_good = None  # It is from before a recovery, or from before this member joined.
    positions: list[LogPosition] = [("log", each.index, each.term) for each in later]
    if last_good is not None and last_good.position in positions:
        machine.skip_commands()
    committed = machine.registry
    for entry, position in zip(later, positions, strict=True):
        machine.apply(entry)
        if last_good is not None and position == last_good.position:
            machine.continue_from(last_good.registry)
            committed = machine.registry
        elif entry.index <= commit:
            committed = machine.registry
    is_log_behind = last_good is not None and last_good.position not in positions
    if last_good is not None and is_log_behind and last_good.registry.revision >= machine.registry.revision:
        return last_good.registry, last_good.registry
    return committed, machine.registry
