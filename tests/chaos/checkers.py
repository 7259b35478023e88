"""
Black-box checks of the client and watcher histories, using the simulator's checkers.

Watchers report the effect and the originating call of each revision. `simulator.revisions` replays
these effects per upstream, because a read shows only its upstream's revision. The revisions of
writes are compared across all upstreams. Finally, `simulator.wing_gong` checks each key for
linearizability without using revisions.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from simulator.histories import Call, Effect, End, History, Kind, Value
from simulator.revisions import check_revisions, initial
from simulator.wing_gong import STEPS_MAX, CheckResult, check, step_key

CALLS_OF_A_KEY_MAX = 250  # The most that the search can handle.


@dataclass(frozen=True, slots=True)
class ReportedRevision:
    """One revision as reported to a watcher: its call and the keys that it changed."""

    revision: int
    call: str  # The call's `note`; empty if no test client made it.
    keys: tuple[str, ...]
    text: str = field(default="", compare=False)  # Members of different versions word it differently.


@dataclass(slots=True)
class WatcherLog:
    """The events that one watcher received, in order."""

    name: str
    start: int  # The first revision that it asked for.
    reported_revisions: list[ReportedRevision] = field(default_factory=list)
    skipped: range = range(0)  # Revisions that no instance retained after all of them restarted.


def find_violations(
    history: History, watched: Sequence[WatcherLog], newest: int, steps_max: int = STEPS_MAX, later: int = 0
) -> list[str]:
    """
    Return all violations.

    `newest` is the cluster's revision after the last call. `later` is the number of revisions that the
    cluster added automatically until the watchers had stopped, for example because a lease expired.
    """
    wrong = [text for each in watched for text in _check_watched(each, newest, later)]
    reported: dict[int, ReportedRevision] = {}
    for each in watched:
        wrong += [
            f"told in two ways: {reported[one.revision]} and {one}"
            for one in each.reported_revisions
            if reported.setdefault(one.revision, one) != one
        ]
    calls = {note_of(call): call for call in history.calls}
    effects = [(r, calls[reported[r].call]) for r in sorted(reported) if reported[r].call in calls]
    wrong += _check_keys(reported.values(), calls)
    wrong += _check_writes(history)
    # Replaying needs every revision. The linearizability check below does not.
    complete = all(revision in reported for each in watched for revision in each.skipped)
    for upstream, part in _by_upstream(history).items() if complete else ():
        mine = [(r, call) for r, call in effects if upstream_of(call.key) == upstream]
        wrong += _check_upstream(part, mine)
    for key, some in history.by_key().items():
        result = check(some, initial(key), step_unseen, steps_max)
        if result is not CheckResult.LINEARIZABLE:
            wrong.append(f"{key}: {len(some)} calls: {result.value}")
    return wrong


def note_of(call: Call) -> str:
    """Return the `note` that identifies a call in the cluster's events."""
    return f"c{call.client}.{call.number}"


def upstream_of(key: str) -> str:
    """Return the upstream of a key of the form `upstream/backend`."""
    return key.partition("/")[0]


def step_unseen(value: Value, call: Call) -> tuple[bool, Value]:
    """Like `step_key`, but a failed CAS does not reveal the key's value."""
    if call.kind is Kind.CAS and call.end is End.OK and not call.done:
        return value != call.expected, value
    return step_key(value, call)


def _check_watched(watched: WatcherLog, newest: int, later: int) -> Iterator[str]:
    """Check that a watcher saw every revision exactly once and in order, up to the newest."""
    due = watched.start
    for reported in watched.reported_revisions:
        if due in watched.skipped:
            due = watched.skipped.stop
        if reported.revision != due:
            yield f"{watched.name} received revision {reported.revision} instead of {due}"
        due = reported.revision + 1
    if not newest <= due - 1 <= newest + later:
        yield f"{watched.name} received events up to {due - 1}; the newest revision is {newest}"


def _check_keys(reported: Iterable[ReportedRevision], calls: Mapping[str, Call]) -> Iterator[str]:
    """Check that no event attributes a change to a call that did not request it."""
    for one in reported:
        call = calls.get(one.call)
        if call is not None and one.keys != (call.key,):
            yield f"revision {one.revision} changed {one.keys}, asked for was {call}"


def _check_writes(history: History) -> Iterator[str]:
    """Check across upstreams that a write's revision exceeds those of all earlier writes."""
    writes = [
        call for call in history.calls if call.end is End.OK and call.kind is not Kind.READ and call.done
    ]
    by_return = sorted(writes, key=lambda call: call.returned)
    newest: Call | None = None
    position = 0
    for call in sorted(writes, key=lambda call: call.called):
        while by_return[position].returned < call.called:
            if newest is None or by_return[position].revision > newest.revision:
                newest = by_return[position]
            position += 1
        if newest is not None and call.revision <= newest.revision:
            yield f"went back in time: {call}, after {newest}"


def _by_upstream(history: History) -> dict[str, History]:
    parts: dict[str, History] = {}
    for call in history.calls:
        parts.setdefault(upstream_of(call.key), History()).calls.append(call)
    return parts


def _check_upstream(history: History, reported: Sequence[tuple[int, Call]]) -> Iterator[str]:
    """Renumber an upstream's revisions from 1 and replay them."""
    revisions = [revision for revision, _ in reported]
    effects = [Effect(call.client, call.number, call.key, call.put) for _, call in reported]
    values: dict[str, list[tuple[int, Value]]] = {}
    for number, effect in enumerate(effects, 1):
        values.setdefault(effect.key, []).append((number, effect.value))
    numbered = History()
    for call in history.calls:
        number = bisect_right(revisions, call.revision)
        wrote = call.end is End.OK and call.kind is not Kind.READ and call.done
        if wrote and (not number or revisions[number - 1] != call.revision):
            yield f"acknowledged, but no watcher received it: {call}"
            number = len(effects) + 1
        value = call.value
        if call.kind is Kind.CAS and call.end is End.OK and not call.done:
            # A failed CAS returns the revision but not the value.
            value = _value_at(values.get(call.key, []), call.key, number)
        numbered.calls.append(replace(call, revision=number, value=value))
    yield from check_revisions(numbered, effects)


def _value_at(changes: Sequence[tuple[int, Value]], key: str, number: int) -> Value:
    place = bisect_right(changes, number, key=lambda change: change[0])
    return changes[place - 1][1] if place else initial(key)
