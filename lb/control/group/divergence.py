"""Members compare what they have come to: the same commands must have made the same registry.

When nothing was written for a moment, and now and then while much is, each member names its
registry by a hash, and tells the others. One that differs from a majority of the voters has met a
bug, a machine that computes wrongly, or a disk that went back in time, be it the leader or not. It
stops applying and leads no more, so that the difference does not spread, and says so. Where no
majority says who is right, nobody stops: the wrong one might be left.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lb.control.group.state_machine import Applied
from lb.raft.quorum import size
from lb.registry import Registry, state_hash

HASH_EVERY = 1_000  # Entries.
HASH_SECONDS = 60.0  # By the clocks of those who write, so that all members hash the same ones.
HASH_COSTS = 20.0  # At rest, as many times longer than the last hash took is none made.
HASHES_MAX = 8  # Kept, the newest.


@dataclass(frozen=True, slots=True)
class Comparison:
    """
    The first revisions at which registries differ, and whose from ours; 0: they do not.

    `outvoted`: most voters have one and the same registry, and ours is another. `open`: somebody
    has another than we, and no majority says whose is right.
    """

    outvoted: int = 0
    open: int = 0
    others: tuple[str, ...] = ()

    def dispute(self, own: str) -> str:
        """Say what an operator has to decide; empty if there is nothing."""
        if not self.open:
            return ""
        return (
            f"the registries of {own} and {', '.join(self.others)} differ at revision "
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
        self._hashes: dict[int, tuple[str, int]] = {}  # With the revision.
        self._slot = -1.0  # In which minute the last was.
        self._seen = 0  # Where we stood at the last look,
        self._look_at = 0.0  # and when another hash may be made.
        self._tasks: set[asyncio.Task[None]] = set()

    def note(self, applied: Applied) -> None:
        """Take in a registry that was just come to; it is hashed in a thread, if its turn."""
        slot = applied.written[1] // HASH_SECONDS
        if applied.index % HASH_EVERY == 0 and slot != self._slot:
            self._slot = slot
            task = asyncio.get_running_loop().create_task(
                self._hash(applied.index, applied.registry)
            )
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def look(self, index: int, registry: Registry) -> None:
        """Hash what was applied up to an entry, if that was so at the last look as well."""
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
        """Hold ours against what the other members, by name, said of theirs."""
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
        """Return them as they are told to others."""
        return [[at, name] for at, (name, _) in sorted(self._hashes.items())]
