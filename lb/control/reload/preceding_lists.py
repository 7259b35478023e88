"""Remembers the cluster's previous backend lists, so that a rollback restores no older ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from lb.edits.file_edits import (
    NO_RECORD,
    ListSource,
    LoadedLists,
    Records,
    predict_registry,
)
from lb.registry.commands import (
    ApplyFile,
    SyncFile,
)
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
        self._dropped: dict[str, set[str]] = {}  # Addresses that were out of service when dropped.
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
                    kept = {*entry.withdrawn, *(each.address for each in entry.backends.values())}
                    self._dropped[name] = (
                        previous[name].withdrawn.keys() - kept if name in previous else set()
                    )
        if len(self._current) > len(registry.upstreams):
            for name in self._current.keys() - registry.upstreams.keys():
                del self._current[name]
                self._preceding.pop(name, None)
                self._dropped.pop(name, None)

    def lost_drain_warnings(
        self, commands: Iterable[ApplyFile | SyncFile], registry: Registry
    ) -> Iterator[str]:
        """Yield a warning for each backend that a rollback's `commands` bring back without its drain."""
        after, replies = predict_registry(
            registry, (each for each in commands if self._dropped.get(each.upstream))
        )
        for name, reply in replies.items():
            for change in reply.changes:
                backend = after.upstreams[name].backends.get(change.key)
                if backend is not None and backend.is_active and backend.address in self._dropped[name]:
                    yield (
                        f"upstream {name} uses {backend.address} again, although a command had taken it out"
                        f" of service before the config dropped it; to keep it out, run"
                        f" `lb backend drain {name} {backend.key}`"
                    )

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
