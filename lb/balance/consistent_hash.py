"""
`hash`: equal keys go to the same backend, as long as it is there.

A key falls into a slot of a table, and a slot belongs to one candidate by weighted rendezvous
(highest random weight). So whoever leaves leaves the others' slots as they were, and whoever
joins or gains weight only takes slots. A pick is a look-up. All workers and instances have the
same table.

Not here: a ring of points, whose number would have to follow from all weights together, so that
a change of one moves keys between the others; Maglev, which does so too.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from hashlib import shake_128
from math import inf
from struct import unpack_from
from typing import TYPE_CHECKING, Final
from zlib import crc32

from lb.balance.balancer import Balancer, C, first_untried

if TYPE_CHECKING:
    import random

SLOTS: Final = 1 << 13  # more make shares more exact (3 % off among ten), and take longer to fill
LAST_SLOT: Final = SLOTS - 1
CLAIMS_A_ROUND: Final = 3  # for each slot, by all together; e**-3 of the slots get none
PROBES_MAX: Final = 8


class ConsistentHash(Balancer[C]):
    """Looks up who owns the slot of a key."""

    __slots__ = ("_bits", "_candidates", "_owners", "_weights")

    def set_candidates(
        self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
    ) -> None:
        self._bits = rng.getrandbits
        named = sorted(zip(identities(candidates), candidates, strict=True), key=lambda one: one[0])
        self._candidates = [candidate for _, candidate in named]
        self._weights = {identity: candidate.weight for identity, candidate in named}
        if isinstance(before, ConsistentHash) and before._weights == self._weights:
            self._owners: Sequence[int] = before._owners
        else:
            self._owners = owners_of_slots(self._weights)

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """Return the owner of the key."""
        if not self._candidates:
            return None
        # What has no key is nobody's: were it all one key's, one backend would get all of it.
        mixed = (crc32(key) if key else self._bits(32)) * 0x9E3779B97F4A7C15
        candidate = self._candidates[self._owners[mixed >> 32 & LAST_SLOT]]
        if candidate not in tried:
            return candidate
        return self._pick_other(mixed, tried, key, now)

    def _pick_other(self, mixed: int, tried: Container[C], key: bytes, now: float) -> C | None:
        """Try further slots, the same for the same key: a share is spread over all others."""
        number = 0
        for _ in range(PROBES_MAX):
            mixed = (mixed & 0xFFFFFFFFFFFFFFFF) * 0xD6E8FEB86659FD93 + 1
            number = self._owners[mixed >> 40 & LAST_SLOT]
            candidate = self._candidates[number]
            if candidate not in tried:
                return candidate
        other = first_untried(self._candidates, number, tried)
        if other is None and self._backups is not None:
            return self._backups.pick(tried, key, now)
        return other


def owners_of_slots(weights: Mapping[bytes, int]) -> Sequence[int]:
    """
    Return the place among the members of each slot's owner.

    Each member claims random slots one after the other, the faster the more weight it has: its
    n-th claim falls at n / weight. The earliest claim has the slot, whoever else is there.
    """
    if len(weights) < 2:
        return bytes(SLOTS)
    owners, earliest = [0] * SLOTS, [inf] * SLOTS
    seen, span = 0.0, CLAIMS_A_ROUND * SLOTS / sum(weights.values())
    while max(earliest) >= seen:  # Else no later claim is of use.
        until = seen + span
        for place, (identity, weight) in enumerate(weights.items()):
            first, end = int(seen * weight), int(until * weight) + 1
            claims = unpack_from(f"<{end - first}H", shake_128(identity).digest(2 * end), 2 * first)
            offset = crc32(identity) / 2**32  # part of a claim: equals would tie
            for nth, claim in enumerate(claims, first):
                slot = claim & LAST_SLOT
                if earliest[slot] >= seen:
                    time = (nth + offset) / weight
                    if time < earliest[slot]:
                        owners[slot], earliest[slot] = place, time
        seen = until
    return owners


def identities(candidates: Sequence[C]) -> list[bytes]:
    """
    Return what each candidate's claims come from: its key, whatever its address.

    Where several endpoints have one key, the first by address stands for it and the others
    add their addresses.
    """
    first: dict[str, str] = {}
    for one in candidates:
        first[one.key] = min(first.get(one.key, one.address), one.address)
    return [
        (one.key if first[one.key] == one.address else f"{one.key} {one.address}").encode()
        for one in candidates
    ]
