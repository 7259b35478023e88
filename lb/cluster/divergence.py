"""
Detect state machine divergence: the same log must produce the same registry on every member.

Each member hashes its registry when writes pause, and periodically under load, and shares the
hashes with its peers. A member that differs from a majority of voters, even the leader, has hit a
bug, faulty hardware or a restored disk. It stops applying entries and stops leading, so that the
difference does not spread, and reports the problem. If no hash has a majority, no member stops,
because the incorrect member might be the one left running.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lb.cluster.state_machine import Applied
from lb.raft.quorum import size
from lb.registry import Registry, state_hash

HASH_EVERY = 1_000  # Under load, only log indexes that are multiples of this are hashed.
# Under load, at most one hash is taken per interval of this length. The interval is measured by the
# timestamps in the entries, so that all members hash the same indexes.
HASH_SECONDS = 60.0
HASH_COSTS = 20.0  # When idle, pause between hashes for this multiple of the last hash's duration.
HASHES_MAX = 8  # Only the most recent hashes are retained.


@dataclass(frozen=True, slots=True)
class Comparison:
    """
    The result of comparing registry hashes. A revision of 0 means that no difference was found.

    Attributes:
        outvoted: The first revision at which a majority of voters agree on a different hash.
        open: The first revision at which hashes differ and none has a majority.
        others: The names of the members whose hash differs from this member's.
    """

    outvoted: int = 0
    open: int = 0
    others: tuple[str, ...] = ()

    def dispute(self, own: str) -> str:
        """Describe a difference that an operator must resolve, or return an empty string."""
        if not self.open:
            return ""
        return (
            f"cluster state mismatch: the registries of {own} and "
            f"{', '.join(self.others)} differ at revision "
            f"{self.open}, and neither version has a majority of voters: compare the output of "
            "`lb cluster backup` on each member; then stop the incorrect member, remove raft/ "
            "from its data_dir, and start it again"
        )


class DivergenceCheck:
    """
    The hashes of this member's registry, by the index of the last applied entry.

    An index has a meaning in one log only: indexes restart after a move to or from a store, and
    after disaster recovery. So each log gets its own check. `log` identifies that log among the
    members; it is empty while this member has none.
    """

    def __init__(self, log: str = "") -> None:
        self.log = log
        self._hashes: dict[int, tuple[str, int]] = {}  # Log index -> (hash, revision).
        self._slot = -1.0  # The `HASH_SECONDS` interval of the last hash taken by `note`.
        self._seen = 0  # The applied index at the previous call to `look`.
        self._look_at = 0.0  # Event loop time before which `look` takes no hash.
        self._tasks: set[asyncio.Task[None]] = set()

    def note(self, applied: Applied) -> None:
        """Hash the registry in a thread if the entry just applied is due for a periodic hash."""
        slot = applied.written[1] // HASH_SECONDS
        if applied.index % HASH_EVERY == 0 and slot != self._slot:
            self._slot = slot
            task = asyncio.get_running_loop().create_task(
                self._hash(applied.index, applied.registry)
            )
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def look(self, index: int, registry: Registry) -> None:
        """Hash the registry if the applied `index` has not changed since the previous call."""
        loop = asyncio.get_running_loop()
        before, self._seen = self._seen, index
        began = loop.time()
        if index == before and index not in self._hashes and began >= self._look_at:
            await self._hash(index, registry)
            self._look_at = loop.time() + HASH_COSTS * (loop.time() - began)

    async def _hash(self, index: int, registry: Registry) -> None:
        self._hashes[index] = await asyncio.to_thread(state_hash, registry), registry.revision
        while len(self._hashes) > HASHES_MAX:
            del self._hashes[min(self._hashes)]

    def compare(
        self, own: str, said: Mapping[str, Sequence[Any]], voters: Collection[str]
    ) -> Comparison:
        """
        Compare this member's hashes with those reported by the other members.

        Args:
            own: This member's name.
            said: Each other member's [index, hash] pairs, by member name.
            voters: The names of all voters.
        """
        undecided = Comparison()
        for at, (ours, revision) in sorted(self._hashes.items()):
            named = {name: dict(hashes).get(at) for name, hashes in said.items()} | {own: ours}
            votes = Counter(named[name] for name in voters if named.get(name))
            agreed = next((each for each, count in votes.items() if count >= size(voters)), None)
            others = tuple(sorted(name for name, each in named.items() if each not in (None, ours)))
            if agreed is None and others and not undecided.open:
                undecided = Comparison(open=revision, others=others)
            elif agreed not in (None, ours):
                return Comparison(outvoted=revision, others=others)
        return undecided

    def to_plain(self) -> list[list[Any]]:
        """Return the [index, hash] pairs that are sent to other members."""
        return [[at, name] for at, (name, _) in sorted(self._hashes.items())]
