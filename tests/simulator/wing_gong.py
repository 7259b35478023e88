"""
Linearizability check without revisions: Wing and Gong's search with Lowe's memoisation.

A history is linearizable if some order of the calls respects real time and explains all responses.
The search builds such an order call by call and backtracks when it is stuck. A combination of calls
and state is never explored twice. Calls without a response may take effect at any time, or never.

The time can be exponential in the number of concurrent calls, so the steps are limited. Exceeding
the limit has its own verdict and never counts as a pass.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from simulator.histories import NEVER, Call, End, Kind, Value

STEPS_MAX = 200_000

Step = Callable[[Value, Call], tuple[bool, Value]]


class CheckResult(Enum):
    """The result of checking a history."""

    LINEARIZABLE = "linearizable"
    NOT = "not linearizable"
    UNKNOWN = "too many steps"


def step_key(value: Value, call: Call) -> tuple[bool, Value]:
    """Return whether a call's response is consistent with `value`, and the key's next value."""
    known = call.end is End.OK
    match call.kind:
        case Kind.READ:
            return not known or call.value == value, value
        case Kind.PUT:
            return True, call.put
        case Kind.APPEND:
            assert isinstance(value, tuple), "appended to a register"
            after = (*value, call.put)
            return not known or call.value == after, after
        case Kind.CAS:
            fits = value == call.expected
            if known and call.done != fits:
                return False, value
            if known and not fits and call.value != value:
                return False, value
            return True, call.put if fits else value


@dataclass(slots=True, eq=False)
class _Event:
    """A call's invocation or return, in a linked list ordered by time."""

    call: Call | None
    bit: int
    before: _Event | None = None
    after: _Event | None = None
    returns: _Event | None = None  # Set if the call got a response.

    def unlink(self) -> None:
        assert self.before is not None
        self.before.after = self.after
        if self.after is not None:
            self.after.before = self.before

    def relink(self) -> None:
        assert self.before is not None
        self.before.after = self
        if self.after is not None:
            self.after.before = self


def check(
    calls: Sequence[Call], start: Value, step: Step = step_key, steps_max: int = STEPS_MAX
) -> CheckResult:
    """Check whether the calls on one key with initial value `start` are linearizable."""
    head, completed = _link(calls)
    taken, state = 0, start
    reached = {(taken, state)}
    stack: list[tuple[_Event, Value]] = []
    event = head.after
    for _ in range(steps_max):
        if not completed:
            return CheckResult.LINEARIZABLE
        if event is not None and event.call is not None:
            fits, after = step(state, event.call)
            if fits and (taken | event.bit, after) not in reached:
                stack.append((event, state))
                taken, state = taken | event.bit, after
                reached.add((taken, state))
                event.unlink()
                if event.returns is not None:
                    event.returns.unlink()
                    completed -= 1
                event = head.after
            else:
                event = event.after
            continue
        # This return's call is not linearized yet, so backtrack to place it earlier.
        if not stack:
            return CheckResult.NOT
        event, state = stack.pop()
        taken &= ~event.bit
        if event.returns is not None:
            event.returns.relink()
            completed += 1
        event.relink()
        event = event.after
    return CheckResult.UNKNOWN


def _link(calls: Sequence[Call]) -> tuple[_Event, int]:
    """Return the head of the event list and the number of calls with a response."""
    events: list[tuple[int, int, _Event]] = []
    completed = 0
    for number, call in enumerate(calls):
        if call.end is End.FAILED or (call.kind is Kind.READ and call.end is not End.OK):
            continue  # The call had no effect and observed nothing.
        made = _Event(call, 1 << number)
        events.append((call.called, 0, made))
        if call.end is End.OK:
            assert call.returned < NEVER
            made.returns = _Event(None, 0)
            # At equal times, invocations sort before returns, so that the calls are concurrent.
            events.append((call.returned, 1, made.returns))
            completed += 1
    events.sort(key=lambda event: event[:2])
    head = last = _Event(None, 0)
    for _, _, event in events:
        last.after, event.before = event, last
        last = event
    return head, completed
