"""
`hash`: consistent hashing, which sends equal keys to the same backend while it is available.

A key hashes to a slot in a table, and each slot is assigned to a candidate by weighted rendezvous
(highest random weight) hashing. Removing a candidate does not affect the other candidates' slots,
and a candidate that is added or gains weight only takes slots. Selection is a table lookup, and all
workers and instances compute the same table.

A hash ring is not used because its point counts would depend on the total weight, so changing one
weight would move keys between other backends. Maglev hashing has the same drawback.

With a load bound, a key overflows from a candidate that has too many requests in flight (Mirrokni,
Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2016).
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from hashlib import shake_128
from math import inf
from typing import TYPE_CHECKING, Final
from zlib import crc32

from lb.balance.balancer import Balancer, Candidate, candidate_id

if TYPE_CHECKING:
    import random

    from mypy_extensions import i64

# More slots give more accurate shares (currently a 3% error with ten backends), but the table takes
# longer to build.
SLOTS: Final = 1 << 13
LAST_SLOT: Final = SLOTS - 1
CLAIMS_PER_ROUND: Final = 3  # total claims per slot and round; e**-3 of the slots get none
CLAIMS_PER_STEP: Final = 4096  # The table is built in steps of about this many claims.
PROBES_MAX: Final = 8
LOADS_READ_MAX: Final = 16  # A selection updates the total load from this many candidates.


class LoadBound:
    """Limits each candidate to `factor` times its share, by weight, of all requests in flight."""

    def __init__(self, candidates: Sequence[Candidate], factor: float) -> None:
        self._candidates = candidates
        self._share_per_weight = factor / sum(candidate.weight for candidate in candidates)
        self._loads = [candidate.in_flight for candidate in candidates]
        self._total = sum(self._loads)
        self._next = 0

    def refresh(self) -> None:
        """Update the total. In a large pool, each call reads only the next few candidates."""
        count = len(self._candidates)
        for _ in range(min(count, LOADS_READ_MAX)):
            load = self._candidates[self._next].in_flight
            self._total += load - self._loads[self._next]
            self._loads[self._next] = load
            self._next = (self._next + 1) % count

    def has_room(self, candidate: Candidate) -> bool:
        """Whether one more request keeps a candidate within its bound, which is rounded up."""
        return candidate.in_flight < (self._total + 1) * self._share_per_weight * candidate.weight


class ConsistentHash[C: Candidate](Balancer[C]):
    """Selects the candidate that owns the key's slot."""

    __slots__ = ("_bits", "_bound", "_candidates", "_owners", "_prepared", "_weights")

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        self._bits = rng.getrandbits
        self._bound: LoadBound | None = None
        seeds = hash_seeds([candidate_id(candidate) for candidate in candidates])
        named = sorted(zip(seeds, candidates, strict=True), key=lambda one: one[0])
        self._candidates = [candidate for _, candidate in named]
        self._weights = {identity: candidate.weight for identity, candidate in named}
        self._prepared: SlotTable | None = None
        known = before._known_owners(self._weights) if isinstance(before, ConsistentHash) else None
        self._owners: Sequence[int] = build_slot_table(self._weights) if known is None else known

    def candidate_ids(self) -> set[tuple[str, str]]:
        """Return the `candidate_id` of each candidate in the table."""
        return {candidate_id(candidate) for candidate in self._candidates}

    def prepare(self, weights: dict[bytes, int]) -> Iterator[None]:
        """Build the table for a successor with these `weights_by_seed`, and yield after each small step."""
        if len(weights) > 1 and self._known_owners(weights) is None:
            table = SlotTable(weights)
            yield from table.build()
            self._prepared = table

    def _known_owners(self, weights: dict[bytes, int]) -> Sequence[int] | None:
        if weights == self._weights:
            return self._owners
        prepared = self._prepared
        return prepared.owners if prepared is not None and weights == prepared.weights else None

    def set_load_factor(self, factor: float) -> None:
        """Let keys overflow from a candidate that has `factor` (at least 1) times its share of the load."""
        if self._candidates:
            self._bound = LoadBound(self._candidates, factor)
        if isinstance(self._backup_balancer, ConsistentHash):
            self._backup_balancer.set_load_factor(factor)

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """Return the owner of `key`, or a deterministic alternative if it has been tried or is too busy."""
        if not self._candidates:
            return None
        # Spread requests without a key randomly, or they would all go to one backend.
        mixed = (crc32(key) if key else self._bits(32)) * 0x9E3779B97F4A7C15
        candidate = self._candidates[self._owners[mixed >> 32 & LAST_SLOT]]
        if self._bound is not None and (below := self._pick_below(self._bound, mixed, tried)) is not None:
            return below
        if candidate not in tried:
            return candidate
        return self._pick_untried(mixed, tried, key, now)

    def _pick_below(self, bound: LoadBound, mixed: int, tried: Container[C]) -> C | None:
        """Return the first candidate with room among the key's owner, its probes, and a random range."""
        bound.refresh()
        number = self._owners[mixed >> 32 & LAST_SLOT]
        for step in range(1 + PROBES_MAX + LOADS_READ_MAX):
            candidate = self._candidates[number]
            if candidate not in tried and bound.has_room(candidate):
                return candidate
            if step < PROBES_MAX:
                mixed = _remix(mixed)
                number = self._owners[mixed >> 40 & LAST_SLOT]
            elif step == PROBES_MAX:  # A very popular key needs more candidates than it has probes.
                number = self._bits(32) % len(self._candidates)
            else:
                number = (number + 1) % len(self._candidates)
        # The key's owner would otherwise get every request for which the search fails.
        return None if self._candidates[number] in tried else self._candidates[number]

    def _pick_untried(self, mixed: int, tried: Container[C], key: bytes, now: float) -> C | None:
        """Probe further slots, deterministically per key, to spread failover across all others."""
        number = 0
        for _ in range(PROBES_MAX):
            mixed = _remix(mixed)
            number = self._owners[mixed >> 40 & LAST_SLOT]
            candidate = self._candidates[number]
            if candidate not in tried:
                return candidate
        return self._first_untried_or_backup(self._candidates, number, tried, key, now)


def _remix(mixed: int) -> int:
    return (mixed & 0xFFFFFFFFFFFFFFFF) * 0xD6E8FEB86659FD93 + 1


class SlotTable:
    """
    Assigns each slot to one of the members in `weights`, of which there are at least two.

    Each member claims a pseudo-random sequence of slots, with its n-th claim at time n / weight.
    The earliest claim wins the slot, and a member's claims do not depend on the other members.

    Attributes:
        owners: For each slot, the index of its owner in `weights`, once `build` has finished.
    """

    def __init__(self, weights: Mapping[bytes, int]) -> None:
        self.weights = weights
        self.owners = [0] * SLOTS
        self._earliest = [inf] * SLOTS  # The time of each slot's earliest claim so far.

    def build(self) -> Iterator[None]:
        """Fill `owners`, and yield after each small step."""
        members = list(self.weights.items())
        seen, span, claims = 0.0, CLAIMS_PER_ROUND * SLOTS / sum(self.weights.values()), 0
        while max(self._earliest) >= seen:  # Stop once no later claim can win a slot.
            until = seen + span
            for index, (identity, weight) in enumerate(members):
                claims += self._claim(index, identity, weight, seen, until)
                if claims >= CLAIMS_PER_STEP:
                    claims = 0
                    yield None
            seen = until

    def _claim(self, index: int, identity: bytes, weight: int, seen: float, until: float) -> int:
        """Apply a member's claims between two times, and return their number. Earlier claims are final."""
        owners, earliest = self.owners, self._earliest
        first: i64 = int(seen * weight)
        end: i64 = int(until * weight) + 1
        sequence = shake_128(identity).digest(2 * end)  # Each claim has 16 bits, in little-endian order.
        offset = crc32(identity) / 2**32  # breaks ties between equal weights
        for nth in range(first, end):
            slot = (sequence[2 * nth] | sequence[2 * nth + 1] << 8) & LAST_SLOT
            claimed = earliest[slot]
            if claimed >= seen:
                time = (float(nth) + offset) / weight
                if time < claimed:
                    owners[slot], earliest[slot] = index, time
        return end - first


def build_slot_table(weights: Mapping[bytes, int]) -> Sequence[int]:
    """Return `SlotTable.owners`, which is built in one step."""
    if len(weights) < 2:
        return bytes(SLOTS)
    table = SlotTable(weights)
    for _ in table.build():
        pass
    return table.owners


def weights_by_seed(endpoints: Sequence[tuple[str, str, int]]) -> dict[bytes, int]:
    """Return the members of the table for endpoints that each have a key, an address and a weight."""
    seeds = hash_seeds([(key, address) for key, address, _ in endpoints])
    return dict(sorted(zip(seeds, [weight for _, _, weight in endpoints], strict=True)))


def hash_seeds(ids: Sequence[tuple[str, str]]) -> list[bytes]:
    """
    Return the hash seed for each `candidate_id`, which is its key and independent of its address.

    If several endpoints share a key, the one with the lowest address uses the key alone, and the
    others append their addresses.
    """
    first: dict[str, str] = {}
    for key, address in ids:
        first[key] = min(first.get(key, address), address)
    return [(key if first[key] == address else f"{key} {address}").encode() for key, address in ids]
