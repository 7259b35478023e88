"""
`round_robin`: smooth weighted round robin, which spreads out a heavy candidate's turns.

For a small pool, the schedule is precomputed in nginx's smooth order. That would take too long for
a large pool, so its candidates are grouped into classes of equal weight. A heap schedules the
classes, and plain round robin is used within each class.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from heapq import heapify, heapreplace
from math import gcd
from typing import TYPE_CHECKING, Final, Generic

from lb.balance.balancer import Balancer, C, first_untried, name_of

if TYPE_CHECKING:
    import random

LAID_OUT_CANDIDATES_MAX: Final = 32
LAID_OUT_TURNS_MAX: Final = 4096
PASSES_MAX: Final = 32  # turns skipped for one request before weights are ignored


class RoundRobin(Balancer[C]):
    """Follows the schedule. A rebuilt balancer resumes at its predecessor's position."""

    __slots__ = ("_at", "_candidates", "_classes", "_other_at", "_turns", "_weights")

    def set_candidates(
        self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
    ) -> None:
        self._candidates = candidates
        # copied, since weights can change
        self._weights = weights = [one.weight for one in candidates]
        self._turns: list[C] = []
        self._classes: list[_Class[C]] = []
        self._at = self._other_at = 0
        due = before.due() if isinstance(before, RoundRobin) else {}
        divisor = gcd(*weights) or 1
        if not candidates:
            return
        if len(set(weights)) == 1:
            self._turns = list(candidates)
            self._at = soonest(candidates, due, rng)
        elif (
            len(candidates) > LAID_OUT_CANDIDATES_MAX
            or sum(weights) // divisor > LAID_OUT_TURNS_MAX
        ):
            self._classes = make_classes(candidates, due, rng)
        elif isinstance(before, RoundRobin) and before._has(candidates, weights):
            now = dict(zip(map(name_of, candidates), candidates, strict=True))
            self._turns = [now[name_of(one)] for one in before._turns]
            self._at = before._at
        else:
            order_of_turns = lay_out_turns([weight // divisor for weight in weights])
            self._turns = [candidates[index] for index in order_of_turns]
            self._at = nearest(self._turns, due, rng)

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        turns = self._turns
        if turns:
            at = self._at
            candidate = turns[at]
            at += 1
            self._at = at if at < len(turns) else 0
        elif self._classes:
            candidate = next_of_classes(self._classes)
        else:
            return None
        if candidate not in tried:
            return candidate
        return self._pick_other(tried, key, now)

    def due(self) -> dict[tuple[str, str], float]:
        """Return each candidate's wait for its next turn, as a fraction of its turn interval."""
        if not self._turns:
            return due_by_class(self._classes)
        found: dict[tuple[str, str], float] = {}
        count = len(self._turns)
        total = sum(self._weights)
        weights = dict(zip(map(name_of, self._candidates), self._weights, strict=True))
        for distance in range(count):
            name = name_of(self._turns[(self._at + distance) % count])
            if name not in found:
                found[name] = distance * weights[name] / total
                if len(found) == len(weights):
                    break
        return found

    def _has(self, candidates: Sequence[C], weights: Sequence[int]) -> bool:
        """Whether the precomputed schedule also fits these candidates and weights."""
        return (
            bool(self._turns)
            and self._weights == weights
            and list(map(name_of, self._candidates)) == list(map(name_of, candidates))
        )

    def _pick_other(self, tried: Container[C], key: bytes, now: float) -> C | None:
        """Skip the turns of tried candidates, which preserves the others' relative shares."""
        for _ in range(PASSES_MAX):
            candidate = self.pick()
            assert candidate is not None, "internal error: round robin has no available backend"
            if candidate not in tried:
                return candidate
        self._other_at = (self._other_at + 1) % len(self._candidates)
        other = first_untried(self._candidates, self._other_at, tried)
        if other is None and self._backups is not None:
            return self._backups.pick(tried, key, now)
        return other


# --- Precomputed schedule ---------------------------------------------------------------------


def lay_out_turns(weights: Sequence[int]) -> list[int]:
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


def soonest(candidates: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random) -> int:
    """Return the index of the candidate that is due first, or a random one if all are new."""
    known = [(due[name], at) for at, one in enumerate(candidates) if (name := name_of(one)) in due]
    return min(known)[1] if known else rng.randrange(len(candidates))


def nearest(turns: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random) -> int:
    """Return the position in `turns` that best preserves the waits from before the rebuild."""
    count = len(turns)
    often: dict[tuple[str, str], int] = {}
    following: dict[tuple[str, str], int] = {}
    for at in reversed(range(count)):
        name = name_of(turns[at])
        if name in due:
            often[name] = often.get(name, 0) + 1
            following[name] = at + count
    if not often:
        return rng.randrange(count)
    best, best_at = float("inf"), 0
    for at in reversed(range(count)):
        name = name_of(turns[at])
        if name in following:
            following[name] = at
        apart = sum(
            abs((turn - at) * often[name] / count - due[name]) for name, turn in following.items()
        )
        if apart <= best:
            best, best_at = apart, at
    return best_at


# --- Classes of equal weight ------------------------------------------------------------------


class _Class(Generic[C]):
    """The candidates that share one weight, and the time of the class's next turn."""

    __slots__ = ("at", "interval", "members", "turn")

    def __init__(self, members: list[C], interval: float) -> None:
        self.members = members
        self.interval = interval  # total selections per selection from this class
        self.turn = 0.0
        self.at = 0

    def __lt__(self, other: _Class[C]) -> bool:
        return self.turn < other.turn


def make_classes(
    candidates: Sequence[C], due: dict[tuple[str, str], float], rng: random.Random
) -> list[_Class[C]]:
    """Return a heap of weight classes, each resuming at its members' previous position."""
    members: dict[int, list[C]] = {}
    for one in candidates:
        members.setdefault(one.weight, []).append(one)
    total = sum(one.weight for one in candidates)
    classes = []
    for weight, some in members.items():
        made = _Class(some, total / (weight * len(some)))
        made.at = soonest(some, due, rng)
        wait = due.get(name_of(some[made.at]))
        phase = rng.random() if wait is None else min(wait * len(some), 1.0)
        made.turn = phase * made.interval
        classes.append(made)
    heapify(classes)
    return classes


def next_of_classes(classes: list[_Class[C]]) -> C:
    """Return the next member of the class that is due, and advance that class."""
    first = classes[0]
    candidate = first.members[first.at]
    first.at = first.at + 1 if first.at + 1 < len(first.members) else 0
    first.turn += first.interval
    heapreplace(classes, first)
    return candidate


def due_by_class(classes: Sequence[_Class[C]]) -> dict[tuple[str, str], float]:
    """Return each candidate's wait for its next turn, as `RoundRobin.due` does."""
    if not classes:
        return {}
    now = classes[0].turn
    found = {}
    for one in classes:
        count = len(one.members)
        wait = (one.turn - now) / one.interval
        for distance in range(count):
            member = one.members[(one.at + distance) % count]
            found[name_of(member)] = (wait + distance) / count
    return found
