"""
Temporary backend overrides, which revert automatically under any leader.

A permanent write to an overridden field cancels that field's override. A second override of the
same field reverts to the value from before both. All overrides of one backend share a single end
time, the latest, so that a short weight override cannot cut a drain short.

That end time is `until`, taken from the wall clock of the instance that received the request. It is
shown to users and identifies the override within the cluster. The leader decides when it has been
reached; see `OverrideTimers`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from lb.model import State
from lb.registry.commands import BackendFields, PatchBackend
from lb.registry.state import Registry
from lb.registry.values import OVERRIDE_FIELDS, BackendEntry
from lb.support.fast_dataclass import replace

DUE_MAX = 1_000  # Overrides ended per command; the rest follow in the next one.
# Backends timed by the monotonic clock. Beyond this limit, the oldest overrides use the wall clock.
MONOTONIC_TIMERS_MAX = 10_000

Override = tuple[str, str, float]  # (upstream, backend key, `until`)


def begin_override(
    before: BackendEntry, after: BackendEntry, fields: BackendFields, until: float
) -> BackendEntry:
    """Return `after` with the fields in `fields` set to revert at wall-clock time `until`."""
    names = _specified_fields(fields)
    previous = {name: _to_json_value(getattr(before, name)) for name in names}
    if before.until is not None and set(before.revert_to) - set(names):
        until = max(until, before.until)
    return replace(after, until=until, revert_to=previous | dict(before.revert_to))


def make_permanent(entry: BackendEntry, names: Iterable[str]) -> BackendEntry:
    """Return the backend with the named fields made permanent."""
    if entry.until is None:
        return entry
    previous = {name: value for name, value in entry.revert_to.items() if name not in names}
    return replace(entry, until=entry.until if previous else None, revert_to=previous)


def revert_override(entry: BackendEntry) -> BackendEntry:
    """Return the backend with its overrides reverted. Permanent changes are preserved."""
    previous = dict(entry.revert_to)
    if "state" in previous:
        previous["state"] = State(previous["state"])
    return replace(entry, until=None, revert_to={}, **previous)


def iter_overrides(registry: Registry) -> Iterator[Override]:
    """Yield all overrides in the registry."""
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.until is not None:
                yield name, key, entry.until


class OverrideTimers:
    """
    One member's timers for overrides. `now` is the process's monotonic time, in seconds.

    The wall clock of the instance that received the request may be wrong by hours. Each member
    therefore counts from the moment it applied the override, and a new leader continues with its
    own count. An override made while the member was down, or before it restarted, ends at `until`
    by the wall clock, because restarting the count could double its duration.
    """

    def __init__(self) -> None:
        # (upstream, key) -> (`until`, local monotonic deadline)
        self._deadlines: dict[tuple[str, str], tuple[float | None, float]] = {}

    def start_timer(self, command: PatchBackend, after: BackendEntry, now: float) -> None:
        """Start the timer for an override that was just applied and resulted in `after`."""
        assert command.duration_s is not None, "internal error: a temporary backend change has no expiry"
        name, end = (command.upstream, command.key), now + command.duration_s
        known = self._deadlines.pop(name, None)
        if set(after.revert_to) - set(_specified_fields(command.fields)):
            # An earlier override shares the end time.
            if known is None:
                return
            end = max(end, known[1])
        self._deadlines[name] = after.until, end
        if len(self._deadlines) > MONOTONIC_TIMERS_MAX:
            del self._deadlines[next(iter(self._deadlines))]

    def expired_overrides(
        self, overrides: Iterable[Override], now: float, wall: float
    ) -> tuple[Override, ...]:
        """Return up to `DUE_MAX` expired overrides. `wall` is the wall-clock time in seconds."""
        return tuple(islice((each for each in overrides if self._is_expired(each, now, wall)), DUE_MAX))

    def _is_expired(self, override: Override, now: float, wall: float) -> bool:
        name, key, until = override
        known, end = self._deadlines.get((name, key), (None, 0.0))
        return end <= now if known == until else until <= wall


def _specified_fields(fields: BackendFields) -> list[str]:
    return [name for name in OVERRIDE_FIELDS if getattr(fields, name) is not None]


def _to_json_value(value: object) -> object:
    return value.value if isinstance(value, State) else value
