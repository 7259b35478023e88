"""Remembers the cluster's previous backend lists, so that a rollback restores them and no older ones."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from lb.edits.comparison import NO_UPSTREAM
from lb.edits.file_edits import (
    NO_RECORD,
    ListSource,
    LoadedLists,
    Records,
    predict_registry,
)
from lb.edits.rollbacks import find_dropped, plan_restores
from lb.registry.commands import (
    ApplyFile,
    PutBackend,
    SyncFile,
)
from lb.registry.safeguards.withdrawals import Withdrawal
from lb.registry.state import Registry
from lb.registry.values import (
    AppliedConfig,
    UpstreamEntry,
)


class PrecedingLists:
    """
    For each upstream, the list that the cluster had before its current one, as this controller has seen it.

    A member's previous config can be older than that, and a rollback must not bring its backends back.
    """

    def __init__(self) -> None:
        self._observed: Mapping[str, UpstreamEntry] = {}
        self._earlier: dict[str, UpstreamEntry] = {}  # Each upstream as it last was with the preceding list.
        self._current: dict[str, AppliedConfig] = {}
        self._preceding: dict[str, AppliedConfig] = {}

    def observe(self, registry: Registry, *, is_catching_up: bool) -> None:
        """Note the lists of `registry`. A member that is catching up may skip versions."""
        if registry.upstreams is self._observed:  # Lock operations occur by the thousand.
            return
        previous, self._observed = self._observed, registry.upstreams
        for name, entry in registry.upstreams.items():
            applied, known = entry.last_applied, self._current.get(name)
            if applied is not known and applied is not None:
                self._current[name] = applied
                if known is not None and known.version != applied.version and not is_catching_up:
                    self._preceding[name] = known
                    self._earlier[name] = previous.get(name, NO_UPSTREAM)
        if len(self._current) > len(registry.upstreams):
            for name in self._current.keys() - registry.upstreams.keys():
                del self._current[name]
                self._preceding.pop(name, None)
                self._earlier.pop(name, None)

    def plan_restores(self, commands: Iterable[ApplyFile | SyncFile], registry: Registry) -> list[PutBackend]:
        """Return the commands that must precede the `commands` of a rollback."""
        return [
            restore
            for command, earlier in self._returning_to_earlier(commands, registry)
            for restore in plan_restores(earlier, registry, command)
        ]

    def drain_warnings(self, commands: Iterable[ApplyFile | SyncFile], registry: Registry) -> Iterator[str]:
        """Yield a warning for each backend that was out of service, and that a rollback brings back."""
        for command, earlier in self._returning_to_earlier(commands, registry):
            name = command.upstream
            dropped = find_dropped(earlier, registry.upstreams[name], command.at)
            drained = {each.key for each in plan_restores(earlier, registry, command)}
            reply = predict_registry(registry, [command])[1][name]
            is_applied = reply.refusal is None and not reply.skipped
            for each in command.declared or ():
                if dropped.get(each.address) in (None, Withdrawal.RETIRED):
                    continue  # Enabling a retired address would mix two versions.
                if each.address in drained:
                    yield (
                        f"{each.address} stays out of service in upstream {name}, as it was before the config"
                        f" dropped it; to use it, run `lb backend enable {name} {each.key}`"
                    )
                elif is_applied:
                    yield (
                        f"upstream {name} uses {each.address} again, although a command had taken it out of"
                        " service, because it would otherwise have no regular backend"
                    )

    def _returning_to_earlier(
        self, commands: Iterable[ApplyFile | SyncFile], registry: Registry
    ) -> Iterator[tuple[ApplyFile | SyncFile, UpstreamEntry]]:
        for command in commands:
            name, listed = command.upstream, command.declared or ()
            preceding, current = self._preceding.get(name), registry.applied_list(name)
            if preceding and current and preceding.matches(listed) and not current.matches(listed):
                yield command, self._earlier[name]

    def outdated_records(self, records: Records, lists: LoadedLists) -> Records:
        """Return records without a base for the lists that a rollback must skip, because they are too old."""
        updates = {}
        for name, backends in lists.file.upstreams.items() if lists.source is ListSource.ROLLBACK else ():
            record, current = records.get(name, NO_RECORD), self._current.get(name)
            if backends is None or current is None or not current.matches(record.declared or ()):
                continue  # The reload that is being undone has not reached the cluster.
            if not current.matches(backends) and not self._preceding.get(name, current).matches(backends):
                updates[name] = replace(record, base=None)
        return updates
