"""
Temporary backend overrides ("intents"), which revert automatically under any leader.

A permanent write to an overridden field cancels that field's override. A second override of the
same field reverts to the value from before both. All overrides of one backend share a single end
time, the latest, so that a short weight override cannot cut a drain short.

That end time is `until`, taken from the wall clock of the instance that received the request. It is
shown to users and identifies the override within the cluster. The leader decides when it has been
reached; see `IntentClock`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from lb.model import State
from lb.registry.commands import Fields, PatchBackend
from lb.registry.state import Registry
from lb.registry.values import BackendEntry
from lb.support.fast_dataclass import replace

LASTING_FIELDS = ("state", "weight", "backup")  # The fields that can be overridden temporarily.

DUE_MAX = 1_000  # Overrides ended per command; the rest follow in the next one.
# Backends timed by the monotonic clock. Beyond this limit, the oldest overrides use the wall clock.
MEASURED_MAX = 10_000

Intent = tuple[str, str, float]  # (upstream, backend key, `until`)


def begin(before: BackendEntry, after: BackendEntry, said: Fields, until: float) -> BackendEntry:
    """Return `after` with the fields in `said` set to revert at wall-clock time `until`."""
    names = _names(said)
    back = {name: _plain(getattr(before, name)) for name in names}
    if before.until is not None and set(before.back) - set(names):
        until = max(until, before.until)
    return replace(after, until=until, back=back | dict(before.back))


def settle(entry: BackendEntry, names: Iterable[str]) -> BackendEntry:
    """Return the backend with the named fields made permanent."""
    if entry.until is None:
        return entry
    back = {name: value for name, value in entry.back.items() if name not in names}
    return replace(entry, until=entry.until if back else None, back=back)


def end(entry: BackendEntry) -> BackendEntry:
    """Return the backend with its overrides reverted. Permanent changes are preserved."""
    back = dict(entry.back)
    if "state" in back:
        back["state"] = State(back["state"])
    return replace(entry, until=None, back={}, **back)


def intents(registry: Registry) -> Iterator[Intent]:
    """Yield all overrides in the registry."""
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.until is not None:
                yield name, key, entry.until


class IntentClock:
    """
    One member's timers for overrides. `now` is the process's monotonic time, in seconds.

    The wall clock of the instance that received the request may be wrong by hours. Each member
    therefore counts from the moment it applied the override, and a new leader continues with its
    own count. An override made while the member was down, or before it restarted, ends at `until`
    by the wall clock, because restarting the count could double its duration.
    """

    def __init__(self) -> None:
        # (upstream, key) -> (`until`, local monotonic deadline)
        self._ends: dict[tuple[str, str], tuple[float | None, float]] = {}

    def begin(self, said: PatchBackend, after: BackendEntry, now: float) -> None:
        """Start the timer for an override that was just applied and resulted in `after`."""
        assert said.lasts is not None, "internal error: a temporary backend change has no expiry"
        name, end = (said.upstream, said.key), now + said.lasts
        known = self._ends.pop(name, None)
        if set(after.back) - set(_names(said.fields)):  # An earlier override shares the end time.
            if known is None:
                return
            end = max(end, known[1])
        self._ends[name] = after.until, end
        if len(self._ends) > MEASURED_MAX:
            del self._ends[next(iter(self._ends))]

    def due(self, lasting: Iterable[Intent], now: float, wall: float) -> tuple[Intent, ...]:
        """Return up to `DUE_MAX` expired overrides. `wall` is the wall-clock time in seconds."""
        return tuple(islice((each for each in lasting if self._is_over(each, now, wall)), DUE_MAX))

    def _is_over(self, intent: Intent, now: float, wall: float) -> bool:
        name, key, until = intent
        known, end = self._ends.get((name, key), (None, 0.0))
        return end <= now if known == until else until <= wall


def _names(said: Fields) -> list[str]:
    return [name for name in LASTING_FIELDS if getattr(said, name) is not None]


def _plain(value: object) -> object:
    return value.value if isinstance(value, State) else value
