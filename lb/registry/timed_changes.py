"""
Temporary backend overrides, which revert automatically under any leader.

A permanent write to an overridden field cancels that field's override. A second override of the
same field reverts to the value from before both. Each field has its own end time. Below
`SEPARATE_FIELDS_LEVEL`, a backend's overrides share the latest one, as they do on older members.

An end time is taken from the wall clock of the instance that received the request. It is shown to users
and identifies the override within the cluster. The leader decides when it has been reached; see
`OverrideTimers`.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

from lb.model import State
from lb.registry.commands import BackendFields, Command, PatchBackend, Reply
from lb.registry.places import SetPlace
from lb.registry.state import Registry
from lb.registry.values import OVERRIDE_FIELDS, BackendEntry, ChangeStamp
from lb.support.fast_dataclass import replace

SEPARATE_FIELDS_LEVEL: Final = 3  # The feature level of `BackendEntry.other_ends` and `set_by`.
_WAITING_DRAIN: Final = "revert_to.state"  # The key in `set_by` of the drain that an override reverts to.
DUE_MAX = 1_000  # Overrides ended per command; the rest follow in the next one.
# Backends timed by the monotonic clock. Beyond this limit, the oldest overrides use the wall clock.
MONOTONIC_TIMERS_MAX = 10_000

Override = tuple[str, str, float]  # (upstream, backend key, end time), or ("", key of a place, end time)


def begin_override(
    before: BackendEntry, after: BackendEntry, fields: BackendFields, until: float, level: int
) -> BackendEntry:
    """Return `after` with the fields in `fields` set to revert at wall-clock time `until`."""
    names = _specified_fields(fields)
    previous = {name: _to_json_value(getattr(before, name)) for name in names} | dict(before.revert_to)
    if level >= SEPARATE_FIELDS_LEVEL:
        return after.with_overrides(previous, before.ends | dict.fromkeys(names, until))
    if before.until is not None and meets_other_override(before, fields):
        until = max(until, before.until)
    return replace(after, until=until, revert_to=previous)


def meets_other_override(entry: BackendEntry, fields: BackendFields) -> bool:
    """Whether the backend has an override of a field that `fields` leaves as it is."""
    return not entry.revert_to.keys() <= set(_specified_fields(fields))


def make_permanent(entry: BackendEntry, names: Collection[str]) -> BackendEntry:
    """Return the backend with the named fields made permanent."""
    if entry.until is None:
        return entry
    previous = {name: value for name, value in entry.revert_to.items() if name not in names}
    return entry.with_overrides(previous, entry.ends)


def fields_ending_at(entry: BackendEntry, until: float) -> list[str]:
    """Return the names of the fields whose override has this end time."""
    return [name for name, end in entry.ends.items() if end == until]


def revert_override(entry: BackendEntry, names: Collection[str]) -> BackendEntry:
    """Return the backend with the overrides of the named fields reverted."""
    previous = {name: entry.revert_to[name] for name in names}
    if "state" in previous:
        previous["state"] = State(previous["state"])
        if resumed := _resumed_drain(entry):
            previous["set_by"] = {**entry.set_by, "state": resumed}
    return replace(make_permanent(entry, names), **previous)


def _resumed_drain(entry: BackendEntry) -> ChangeStamp | None:
    """Return the author and the note of the drain that continues when the override of the state ends."""
    drain, end = entry.set_by.get(_WAITING_DRAIN), entry.ends.get("state")
    return replace(drain, at=end) if drain and end else None


def keep_authors(before: BackendEntry, after: BackendEntry) -> BackendEntry:
    """Return `after` with the `set_by` that it needs once a write has replaced `before.changed`."""
    set_by = {
        name: before.change_of(name)
        for name in after.exceptional_fields
        if (getattr(before, name), before.ends.get(name)) == (getattr(after, name), after.ends.get(name))
    }
    drain = before.set_by.get(_WAITING_DRAIN) if "state" in before.revert_to else before.change_of("state")
    if drain and after.revert_to.get("state", State.ACTIVE) != State.ACTIVE:
        set_by[_WAITING_DRAIN] = drain
    elif (resumed := _resumed_drain(before)) and resumed == after.set_by.get("state"):
        set_by["state"] = resumed
    return after if set_by == after.set_by else replace(after, set_by=set_by)


def iter_overrides(registry: Registry) -> Iterator[Override]:
    """Yield all overrides in the registry."""
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.until is not None:
                yield from ((name, key, end) for end in entry.end_times)
    yield from (("", key, row.until) for key, row in registry.places.items() if row.until is not None)


class OverrideTimers:
    """
    One member's timers for overrides. `now` is the process's monotonic time, in seconds.

    The wall clock of the instance that received the request may be wrong by hours. Each member
    therefore counts from the moment it applied the override, and a new leader continues with its
    own count. An override made while the member was down, or before it restarted, ends at its end time
    by the wall clock, because restarting the count could double its duration.
    """

    def __init__(self) -> None:
        # (upstream, key) -> end time -> local monotonic deadline
        self._deadlines: dict[tuple[str, str], dict[float, float]] = {}

    def note_change(self, command: Command, reply: Reply, now: float) -> None:
        """Start the timer of a command that has just been applied, if it is a temporary change."""
        if isinstance(command, PatchBackend) and command.duration_s and reply.backend:
            name, others = command.upstream, reply.backend.end_times
        elif isinstance(command, SetPlace) and command.duration_s:
            name, others = "", []
        else:
            return
        known = self._deadlines.pop((name, command.key), {})
        deadlines = {end: known[end] for end in others if end in known}
        deadlines[command.at + command.duration_s] = now + command.duration_s
        self._deadlines[name, command.key] = deadlines
        if len(self._deadlines) > MONOTONIC_TIMERS_MAX:
            del self._deadlines[next(iter(self._deadlines))]

    def expired_overrides(
        self, overrides: Iterable[Override], now: float, wall: float
    ) -> tuple[Override, ...]:
        """Return up to `DUE_MAX` expired overrides. `wall` is the wall-clock time in seconds."""
        return tuple(islice((each for each in overrides if self._is_expired(each, now, wall)), DUE_MAX))

    def _is_expired(self, override: Override, now: float, wall: float) -> bool:
        name, key, until = override
        deadline = self._deadlines.get((name, key), {}).get(until)
        return until <= wall if deadline is None else deadline <= now


def _specified_fields(fields: BackendFields) -> list[str]:
    return [name for name in OVERRIDE_FIELDS if getattr(fields, name) is not None]


def _to_json_value(value: object) -> object:
    return value.value if isinstance(value, State) else value
