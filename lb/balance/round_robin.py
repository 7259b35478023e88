"""
`round_robin`: smooth weighted round robin, which spreads out a heavy candidate's turns.

For a small pool, the schedule is precomputed in nginx's smooth order. That would take too long for
a large pool, so its candidates are grouped into classes of equal weight. A heap schedules the
classes, and plain round robin is used within each class.
"""

from collections.abc import Container, Sequence
from heapq import heapify, heapreplace
from math import gcd
from typing import TYPE_CHECKING, Final

from lb.balance.balancer import Balancer, Candidate, candidate_id, is_empty

if TYPE_CHECKING:
    import random

SCHEDULE_CANDIDATES_MAX: Final = 32
SCHEDULE_TURNS_MAX: Final = 4096
SKIPS_MAX: Final = 32  # turns skipped for one request before weights are ignored


class RoundRobin[C: Candidate](Balancer[C]):
    """Follows the schedule. A rebuilt balancer resumes at its predecessor's position."""

    __slots__ = ("_at", "_candidates", "_classes", "_other_at", "_retry_at", "_schedule", "_weights")

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        self._candidates = candidates
        # copied, since weights can change
        self._weights = weights = [one.weight for one in candidates]
        self._schedule: list[C] = []
        self._classes: list[_WeightClass[C]] = []
        self._at = self._other_at = self._retry_at = 0
        due = before.waits_by_candidate() if isinstance(before, RoundRobin) else {}
        divisor = gcd(*weights) or 1
        if not candidates:
            return
        if len(set(weights)) == 1:
            self._schedule = list(candidates)
            self._at = first_due_index(candidates, due, rng)
        elif len(candidates) > SCHEDULE_CANDIDATES_MAX or sum(weights) // divisor > SCHEDULE_TURNS_MAX:
            self._classes = build_weight_classes(candidates, due, rng)
        elif isinstance(before, RoundRobin) and before._can_reuse_schedule(candidates, weights):
            now = dict(zip(map(candidate_id, candidates), candidates, strict=True))
            self._schedule = [now[candidate_id(one)] for one in before._schedule]
            self._at = before._at
        else:
            order_of_turns = smooth_schedule([weight // divisor for weight in weights])
            self._schedule = [candidates[index] for index in order_of_turns]
            self._at = best_resume_position(self._schedule, due, rng)
        self._retry_at = self._at

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        if is_empty(tried):
            return self._next_turn()
        # Retries have their own position. If they used up turns, one of two candidates would get every first
        # attempt for as long as it fails.
        at, self._at = self._at, self._retry_at
        candidate = self._pick_untried(tried, key, now) if self._candidates else None
        self._retry_at, self._at = self._at, at
        return candidate

    def _next_turn(self) -> C | None:
        turns = self._schedule
        if not turns:
            return pick_from_classes(self._classes) if self._classes else None
        at = self._at
        self._at = at + 1 if at + 1 < len(turns) else 0
        return turns[at]

    def waits_by_candidate(self) -> dict[tuple[str, str], float]:
        """Return each candidate's wait for its next turn, as a fraction of its turn interval."""
        if not self._schedule:
            return candidate_waits_from_classes(self._classes)
        found: dict[tuple[str, str], float] = {}
        count = len(self._schedule)
        total = sum(self._weights)
        weights = dict(zip(map(candidate_id, self._candidates), self._weights, strict=True))
        for distance in range(count):
            name = candidate_id(self._schedule[(self._at + distance) % count])
            if name not in found:
                found[name] = distance * weights[name] / total
                if len(found) == len(weights):
                    break
        return found

    def _can_reuse_schedule(self, candidates: Sequence[C], weights: Sequence[int]) -> bool:
        """Whether the precomputed schedule also fits these candidates and weights."""
        return (
            bool(self._schedule)
            and self._weights == weights
            and list(map(candidate_id, self._candidates)) == list(map(candidate_id, candidates))
        )

    def _pick_untried(self, tried: Container[C], key: bytes, now: float) -> C | None:
        """Skip the turns of tried candidates, which preserves the others' relative shares."""
        for _ in range(SKIPS_MAX if len(self._candidates) > 1 else 0):
            candidate = self._next_turn()
            assert candidate is not None, "internal error: round robin has no available backend"
            if candidate not in tried:
                return candidate
        self._other_at = (self._other_at + 1) % len(self._candidates)
        return self._first_untried_or_backup(self._candidates, self._other_at, tried, key, now)


# --- Precomputed schedule ---------------------------------------------------------------------


def smooth_schedule(weights: Sequence[int]) -> list[int]:
    """
    Return one cycle of the smooth schedule, in which each index occurs `weight` times.

    On each turn, every candidate gains its weight in credit. The one with the most credit is
    selected and loses the total weight. Weights 5, 1, 1 give 0 0 1 0 2 0 0 instead of a burst.
    """
    credit = [0] * len(weights)
    total = sum(weights)
    turns = []
    for _ in range(total):
        credit = [have + earned for have, earned in zip(credit, weights, strict=True)]
        richest = credit.index(max(credit))  # ties go to the first, for determinism
        credit[richest] -= total
        turns.append(richest)
    assert not any(credit), "internal error: round robin ended a round unbalanced"
    return turns


def first_due_index[C: Candidate](
    candidates: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random
) -> int:
    """Return the index of the candidate that is due first, or a random one if all are new."""
    known = [(due[name], at) for at, one in enumerate(candidates) if (name := candidate_id(one)) in due]
    return min(known)[1] if known else rng.randrange(len(candidates))


def best_resume_position[C: Candidate](
    turns: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random
) -> int:
    """Return the position in `turns` that best preserves the waits from before the rebuild."""
    count = len(turns)
    occurrences: dict[tuple[str, str], int] = {}
    following: dict[tuple[str, str], int] = {}
    for at in reversed(range(count)):
        name = candidate_id(turns[at])
        if name in due:
            occurrences[name] = occurrences.get(name, 0) + 1
            following[name] = at + count
    if not occurrences:
        return rng.randrange(count)
    best, best_at = float("inf"), 0
    for at in reversed(range(count)):
        name = candidate_id(turns[at])
        if name in following:
            following[name] = at
        error = sum(
            (abs((turn - at) * occurrences[name] / count - due[name]) for name, turn in following.items()),
            0.0,
        )
        if error <= best:
            best, best_at = error, at
    return best_at


# --- Classes of equal weight ------------------------------------------------------------------


class _WeightClass[C: Candidate]:
    """The candidates that share one weight, and the time of the class's next turn."""

    __slots__ = ("at", "interval", "members", "turn")

    def __init__(self, members: list[C], interval: float) -> None:
        self.members = members
        self.interval = interval  # total selections per selection from this class
        self.turn = 0.0
        self.at = 0

    def __lt__(self, other: _WeightClass[C]) -> bool:
        return self.turn < other.turn


def build_weight_classes[C: Candidate](
    candidates: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random
) -> list[_WeightClass[C]]:
    """Return a heap of weight classes, each resuming at its members' previous position."""
    members: dict[int, list[C]] = {}
    for one in candidates:
        members.setdefault(one.weight, []).append(one)
    total = sum(one.weight for one in candidates)
    classes = []
    for weight, peers in members.items():
        weight_class = _WeightClass(peers, total / (weight * len(peers)))
        weight_class.at = first_due_index(peers, due, rng)
        wait = due.get(candidate_id(peers[weight_class.at]))
        phase = rng.random() if wait is None else min(wait * len(peers), 1.0)
        weight_class.turn = phase * weight_class.interval
        classes.append(weight_class)
    heapify(classes)
    return classes


def pick_from_classes[C: Candidate](classes: list[_WeightClass[C]]) -> C:
    """Return the next member of the class that is due, and advance that class."""
    first = classes[0]
    candidate = first.members[first.at]
    first.at = first.at + 1 if first.at + 1 < len(first.members) else 0
    first.turn += first.interval
    heapreplace(classes, first)
    return candidate


def candidate_waits_from_classes[C: Candidate](
    classes: Sequence[_WeightClass[C]],
) -> dict[tuple[str, str], float]:
    """Return each candidate's wait for its next turn, as `RoundRobin.waits_by_candidate` does."""
    if not classes:
        return {}
    now = classes[0].turn
    found = {}
    for one in classes:
        count = len(one.members)
        wait = (one.turn - now) / one.interval
        for distance in range(count):
            member = one.members[(one.at + distance) % count]
            found[candidate_id(member)] = (wait + distance) / count
    return found
