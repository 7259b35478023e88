"""
Detect state machine divergence: the same log must produce the same registry on every member.

Each member hashes its registry when writes pause, and periodically under load, and shares the
hashes with its peers. A member that differs from a majority of voters, even the leader, has hit a
bug, faulty hardware or a restored disk. It stops applying entries and stops leading, so that the
difference does not spread, and reports the problem. If no hash has a majority, no member stops,
because the incorrect member might be the one left running.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping

from lb.cluster.log.state_machine import AppliedEntry
from lb.raft.quorum import quorum_size
from lb.registry.state import Registry, state_hash
from lb.support.fast_dataclass import dataclass

HASH_INDEX_INTERVAL = 1_000  # Under load, only log indexes that are multiples of this are hashed.
# Under load, at most one hash is taken per interval of this length. The interval is measured by the
# timestamps in the entries, so that all members hash the same indexes.
HASH_INTERVAL_S = 60.0
HASH_COST_FACTOR = 20.0  # When idle, pause between hashes for this multiple of the last hash's duration.
HASHES_MAX = 8  # Only the most recent hashes are retained.


@dataclass(frozen=True, slots=True)
class HashComparison:
    """
    The result of comparing registry hashes. A revision of 0 means that no difference was found.

    Attributes:
        outvoted: The first revision at which a majority of voters agree on a different hash.
        undecided: The first revision at which hashes differ and none has a majority.
        others: The names of the members whose hash differs from this member's.
    """

    outvoted: int = 0
    undecided: int = 0
    others: tuple[str, ...] = ()

    def describe_mismatch(self, own_name: str) -> str:
        """Describe a difference that an operator must resolve, or return an empty string."""
        if not self.undecided:
            return ""
        return (
            f"registry mismatch: the registries of {own_name} and {', '.join(self.others)} differ at "
            f"revision {self.undecided}, and neither version has a majority of voters: compare the "
            "output of `lb backup` on each member; then stop the incorrect member, remove raft/ "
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
        self._slot = -1.0  # The `HASH_INTERVAL_S` interval of the last hash taken by `hash_registry_if_due`.
        self._last_index = 0  # The applied index at the previous call to `hash_registry_if_idle`.
        self._next_hash_at = 0.0  # Event loop time before which `hash_registry_if_idle` takes no hash.
        self._tasks: set[asyncio.Task[None]] = set()

    def hash_registry_if_due(self, applied: AppliedEntry) -> None:
        """Hash the registry in a thread if the entry just applied is due for a periodic hash."""
        slot = applied.author_and_time[1] // HASH_INTERVAL_S
        if applied.index % HASH_INDEX_INTERVAL == 0 and slot != self._slot:
            self._slot = slot
            task = asyncio.get_running_loop().create_task(self._record_hash(applied.index, applied.registry))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def hash_registry_if_idle(self, index: int, registry: Registry) -> None:
        """Hash the registry if the applied `index` has not changed since the previous call."""
        loop = asyncio.get_running_loop()
        before, self._last_index = self._last_index, index
        started = loop.time()
        if index == before and index not in self._hashes and started >= self._next_hash_at:
            await self._record_hash(index, registry)
            self._next_hash_at = loop.time() + HASH_COST_FACTOR * (loop.time() - started)

    async def _record_hash(self, index: int, registry: Registry) -> None:
        self._hashes[index] = await asyncio.to_thread(state_hash, registry), registry.revision
        while len(self._hashes) > HASHES_MAX:
            del self._hashes[min(self._hashes)]

    def compare_hashes(
        self, own_name: str, reported: Mapping[str, Mapping[int, str]], voters: Collection[str]
    ) -> HashComparison:
        """
        Compare this member's hashes with those reported by the other members.

        Args:
            own_name: This member's name.
            reported: Each other member's hashes by log index, by member name.
            voters: The names of all voters.
        """
        undecided = HashComparison()
        for at, (own_hash, revision) in sorted(self._hashes.items()):
            by_member = {name: hashes.get(at) for name, hashes in reported.items()} | {own_name: own_hash}
            votes = Counter(by_member[name] for name in voters if by_member.get(name))
            agreed = next((each for each, count in votes.items() if count >= quorum_size(voters)), None)
            others = tuple(sorted(name for name, each in by_member.items() if each not in (None, own_hash)))
            if agreed is None and others and not undecided.undecided:
                undecided = HashComparison(undecided=revision, others=others)
            elif agreed not in (None, own_hash):
                return HashComparison(outvoted=revision, others=others)
        return undecided

    def export_hashes(self) -> dict[int, str]:
        """Return the hashes that are sent to other members, by log index."""
        return {index: digest for index, (digest, _) in self._hashes.items()}
