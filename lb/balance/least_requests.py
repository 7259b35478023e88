"""
`least_requests`: weighted round robin that yields to a less loaded candidate.

Load is compared as in `two_choices`: another candidate wins if its requests per weight, including
this request, would not exceed the current value of the candidate whose turn it is. With equal
weights, the least loaded candidates always take turns. With unequal weights, the shares stay
correct at any load.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from typing import TYPE_CHECKING, ClassVar, Final, Generic

from lb.balance.balancer import Balancer, C, candidate_id

if TYPE_CHECKING:
    import random

STALE_PER_CANDIDATE_MAX: Final = 4
TURNS_SAVED_MAX: Final = 8  # most turns that a busy candidate may make up later, to limit bursts


class _CandidateState(Generic[C]):
    """The scheduling state of one candidate."""

    __slots__ = ("candidate", "index", "load", "turn", "turn_step")

    def __init__(self, candidate: C, index: int, turn: float) -> None:
        self.candidate = candidate
        self.index = index  # tie-breaker
        self.turn = turn
        self.turn_step = 1 / candidate.weight
        self.load = self.load_with_one_more()  # the value in its latest load heap entry

    def load_with_one_more(self) -> float:
        return (self.candidate.in_flight + 1) * self.turn_step


_Entry = tuple[float, int, _CandidateState[C]]


class LeastRequests(Balancer[C]):
    """
    Selects with two heaps, one ordered by turn and one by load.

    The heaps are updated lazily. An entry may be too low but never too high, and is corrected when
    it reaches the top. Only a decrease in load is pushed immediately.
    """

    __slots__ = ("_by_load", "_by_turn", "_loads_max", "_states")

    counts: ClassVar[bool] = True

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        known = before.next_turns() if isinstance(before, LeastRequests) else {}
        now = min(known.values(), default=0.0)
        self._states: dict[C, _CandidateState[C]] = {}
        for index, one in enumerate(candidates):
            turn = known.get(candidate_id(one))
            if turn is None:
                turn = now + rng.random() / one.weight
            self._states[one] = _CandidateState(one, index, turn)
        self._by_turn: list[_Entry[C]] = [(state.turn, state.index, state) for state in self._states.values()]
        heapify(self._by_turn)
        self._by_load: list[_Entry[C]] = []
        self._loads_max = STALE_PER_CANDIDATE_MAX * len(candidates)
        self._rebuild_load_heap()

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """Return the next candidate; call `on_request_start` if it gets the request."""
        due = self._peek_next_due()
        if due is None:
            return None
        candidate = due.candidate
        if candidate in tried:
            return self._pick_untried(tried, key, now)
        busy = candidate.in_flight
        if busy > 0:
            idlest = self._peek_least_loaded()
            if idlest.candidate in tried:
                return self._pick_due_or_less_loaded(due, tried)
            if idlest.load <= busy * due.turn_step:
                return idlest.candidate
        return candidate

    def on_request_start(self, candidate: C) -> None:
        """Advance the candidate's turn."""
        state = self._states.get(candidate)
        if state is None:
            if self._backup_balancer is not None:
                self._backup_balancer.on_request_start(candidate)
            return
        due = self._peek_next_due()
        assert due is not None, "internal error: least_requests selected no backend"
        if due is not state:
            due.turn = max(due.turn, state.turn - TURNS_SAVED_MAX * due.turn_step)
        state.turn += state.turn_step

    def on_request_end(self, candidate: C) -> None:
        """Push the candidate's reduced load, unless the heap already has a lower entry for it."""
        state = self._states.get(candidate)
        if state is None:
            if self._backup_balancer is not None:
                self._backup_balancer.on_request_end(candidate)
            return
        load = state.load_with_one_more()
        if load < state.load:
            state.load = load
            heappush(self._by_load, (load, state.index, state))
            if len(self._by_load) > self._loads_max:
                # The rebuild is amortised over several requests per candidate.
                self._rebuild_load_heap()

    def next_turns(self) -> dict[tuple[str, str], float]:
        """Return the next turn of every candidate, including backups."""
        backups = self._backup_balancer
        known = backups.next_turns() if isinstance(backups, LeastRequests) else {}
        known.update((candidate_id(one), state.turn) for one, state in self._states.items())
        return known

    def _peek_next_due(self) -> _CandidateState[C] | None:
        heap = self._by_turn
        while heap:
            turn, index, state = heap[0]
            if turn == state.turn:
                return state
            heapreplace(heap, (state.turn, index, state))
        return None

    def _peek_least_loaded(self) -> _CandidateState[C]:
        heap = self._by_load
        while True:
            entered, index, state = heap[0]
            if entered != state.load:
                heappop(heap)  # superseded by a newer entry
                continue
            load = state.load_with_one_more()
            if load <= entered:
                return state
            state.load = load
            heapreplace(heap, (load, index, state))

    def _rebuild_load_heap(self) -> None:
        for state in self._states.values():
            state.load = state.load_with_one_more()
        self._by_load = [(state.load, state.index, state) for state in self._states.values()]
        heapify(self._by_load)

    def _pick_untried(self, tried: Container[C], key: bytes, now: float) -> C | None:
        """Select among untried candidates by temporarily popping the tried ones off the heap."""
        popped = []
        while (due := self._peek_next_due()) is not None and due.candidate in tried:
            popped.append(heappop(self._by_turn))
        if due is None:
            found = None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)
        elif due.candidate.in_flight > 0:
            found = self._pick_due_or_less_loaded(due, tried)
        else:
            found = due.candidate
        for entry in popped:
            heappush(self._by_turn, entry)
        return found

    def _pick_due_or_less_loaded(self, due: _CandidateState[C], tried: Container[C]) -> C:
        popped = []
        while (idlest := self._peek_least_loaded()).candidate in tried:
            popped.append(heappop(self._by_load))
        for entry in popped:
            heappush(self._by_load, entry)
        if idlest.load <= due.candidate.in_flight * due.turn_step:
            return idlest.candidate
        return due.candidate
