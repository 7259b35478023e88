"""What is said of a backend for a while only: it ends by itself, whoever leads then.

Whatever is said of the same field meanwhile, for good, stays; what is said for another while leads
back to what was before both. All that is said of a backend for a while has one end, the latest:
nobody's drain is cut short by another's weight.

That end is `until`, by the clock of the instance that was asked: it is what people are shown, and
what the group knows an intent by. When it has come is for the leader to say; see `IntentClock`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from lb.frozen import replace
from lb.model import State
from lb.registry.commands import Fields, PatchBackend
from lb.registry.state import Registry
from lb.registry.values import BackendEntry

LASTING_FIELDS = ("state", "weight", "backup")  # Those that may be said for a while.

DUE_MAX = 1_000  # Of one command; the rest comes next.
MEASURED_MAX = 10_000  # Backends; of more, those of the oldest intents go by the wall clock.

Intent = tuple[str, str, float]  # Upstream, key, and when it ends.


def begin(before: BackendEntry, after: BackendEntry, said: Fields, until: float) -> BackendEntry:
    """Return a backend of which something is said until a time."""
    names = _names(said)
    back = {name: _plain(getattr(before, name)) for name in names}
    if before.until is not None and set(before.back) - set(names):
        until = max(until, before.until)
    return replace(after, until=until, back=back | dict(before.back))


def settle(entry: BackendEntry, names: Iterable[str]) -> BackendEntry:
    """Return a backend of which these fields are said for good."""
    if entry.until is None:
        return entry
    back = {name: value for name, value in entry.back.items() if name not in names}
    return replace(entry, until=entry.until if back else None, back=back)


def end(entry: BackendEntry) -> BackendEntry:
    """Return a backend as it was before; with what was said for good meanwhile."""
    back = dict(entry.back)
    if "state" in back:
        back["state"] = State(back["state"])
    return replace(entry, until=None, back={}, **back)


def intents(registry: Registry) -> Iterator[Intent]:
    """All there are."""
    for name, upstream in registry.upstreams.items():
        for key, entry in upstream.backends.items():
            if entry.until is not None:
                yield name, key, entry.until


class IntentClock:
    """
    When intents are over, as one member measures it. `now` is monotonic seconds of its process.

    Whoever was asked may have a clock that is wrong by hours. So each member counts from when it
    applied what was said, and a new leader goes on by its own count. What was said while it was
    away, or before a restart, ends at `until` by the clock on the wall: to count anew would make
    an hour of half an hour.
    """

    def __init__(self) -> None:
        # By upstream and key: `until`, and when that is here.
        self._ends: dict[tuple[str, str], tuple[float | None, float]] = {}

    def begin(self, said: PatchBackend, after: BackendEntry, now: float) -> None:
        """Count from now on: this was just applied, and the backend is as in `after`."""
        assert said.lasts is not None, "the change must be temporary"
        name, end = (said.upstream, said.key), now + said.lasts
        known = self._ends.pop(name, None)
        if set(after.back) - set(_names(said.fields)):  # Said before, and it has the same end.
            if known is None:
                return
            end = max(end, known[1])
        self._ends[name] = after.until, end
        if len(self._ends) > MEASURED_MAX:
            del self._ends[next(iter(self._ends))]

    def due(self, lasting: Iterable[Intent], now: float, wall: float) -> tuple[Intent, ...]:
        """Return those that are over, as many as one command may end."""
        return tuple(islice((each for each in lasting if self._is_over(each, now, wall)), DUE_MAX))

    def _is_over(self, intent: Intent, now: float, wall: float) -> bool:
        name, key, until = intent
        known, end = self._ends.get((name, key), (None, 0.0))
        return end <= now if known == until else until <= wall


def _names(said: Fields) -> list[str]:
    return [name for name in LASTING_FIELDS if getattr(said, name) is not None]


def _plain(value: object) -> object:
    return value.value if isinstance(value, State) else value
