"""
`least_requests`: weighted round robin that yields to a less loaded candidate.

Load is compared as in `two_choices`: another candidate wins if its requests per weight, including
this request, would not exceed the current value of the candidate whose turn it is. With equal
weights, the least loaded candidates always take turns. With unequal weights, the shares stay
correct at any load. In a larger pool, `COMPARED_MAX` candidates are compared.
"""

from collections.abc import Container, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from typing import TYPE_CHECKING, ClassVar, Final

from lb.balance.auto import STREAM_KEY
from lb.balance.balancer import COMPARED_MAX, Balancer, Candidate, candidate_id
from lb.balance.load import load_of

if TYPE_CHECKING:
    import random

TURNS_SAVED_MAX: Final = 8  # most turns that a busy candidate may make up later, to limit bursts


class _CandidateState[C: Candidate]:
    """The scheduling state of one candidate."""

    __slots__ = ("candidate", "index", "turn", "turn_step")

    def __init__(self, candidate: C, index: int, turn: float) -> None:
        self.candidate = candidate
        self.index = index  # tie-breaker
        self.turn = turn
        self.turn_step = 1 / candidate.weight


type _Entry[C: Candidate] = tuple[float, int, _CandidateState[C]]


class LeastRequests[C: Candidate](Balancer[C]):
    """
    Keeps the turns in a heap, and reads the loads afresh, because other workers change them too.

    The heap is updated lazily. An entry may be too low, and is corrected when it reaches the top.
    """

    __slots__ = ("_by_turn", "_draw", "_ring", "_states")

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
        states = list(self._states.values())
        self._ring = states + states[:COMPARED_MAX]  # A window can then start at any candidate.
        self._draw = rng.random

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """Return the next candidate; call `on_request_start` if it gets the request."""
        due = self._peek_next_due()
        if due is None:
            return None
        if due.candidate in tried:
            return self._pick_untried(tried, key, now)
        return self._pick_due_or_less_loaded(due, tried, key, now)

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

    def _pick_untried(self, tried: Container[C], key: bytes, now: float) -> C | None:
        """Select among untried candidates by temporarily popping the tried ones off the heap."""
        popped = []
        while (due := self._peek_next_due()) is not None and due.candidate in tried:
            popped.append(heappop(self._by_turn))
        if due is None:
            found = None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)
        else:
            found = self._pick_due_or_less_loaded(due, tried, key, now)
        for entry in popped:
            heappush(self._by_turn, entry)
        return found

    def _pick_due_or_less_loaded(
        self, due: _CandidateState[C], tried: Container[C], key: bytes, now: float
    ) -> C:
        best, lowest = due, due.candidate.in_flight * due.turn_step
        if not lowest:
            return due.candidate
        count = len(self._states)
        start = int(self._draw() * count) if count > COMPARED_MAX else 0
        for state in self._ring[start : start + min(count, COMPARED_MAX)]:
            load = (state.candidate.in_flight + 1) * state.turn_step
            wins_tie = load == lowest and (best is due or state.turn < best.turn)
            is_better = (load < lowest or wins_tie) and state.candidate not in tried
            if is_better and not load_of(state.candidate).only_looks_idle(
                load_of(due.candidate), now, is_stream=key == STREAM_KEY
            ):
                best, lowest = state, load
        return best.candidate
