"""
Per-request counts, accumulated in plain integers and flushed to shared memory on each tick.

An increment in shared memory costs ten times as much, and it is read only a few times per second.
"""

from collections.abc import Callable, Hashable, Iterable
from math import inf
from typing import TYPE_CHECKING, Final, Generic, TypeVar, cast

from lb.telemetry.metrics import BOUNDS, SUM

if TYPE_CHECKING:
    from lb.telemetry.metrics import BufferedStats, MetricsWriter

_EMPTY_BUCKETS: Final = [0] * SUM
_EDGES: Final = [-inf, *BOUNDS, inf]  # bucket boundaries

Label = TypeVar("Label", bound=Hashable)


# With type parameters, mypyc would put `Generic` before `dict`, and the instances would not be dictionaries.
class CounterSlotsByLabel(dict[Label, int], Generic[Label]):  # noqa: UP046
    """
    Maps a label value to its counter's slot, creating the counter on first use.

    The counters in `preallocate` are created immediately, at 0, so that their first burst appears as an
    increase and not as the start of a series.
    """

    __slots__ = ("_make",)

    def __init__(self, make: Callable[[Label], int], preallocate: Iterable[Label] = ()) -> None:
        super().__init__()
        self._make = make
        for key in preallocate:
            self[key] = make(key)

    def __missing__(self, key: Label) -> int:
        slot = self[key] = self._make(key)
        return slot


class BufferedCounter:
    """A counter that most requests increment. `slot` is its place in shared memory."""

    __slots__ = ("_count", "_dirty", "_slot", "_view")

    def __init__(self, meters: MetricsWriter, slot: int) -> None:
        self._view = meters.view
        self._dirty: list[BufferedStats] = meters.dirty
        self._slot = slot
        self._count = 0

    def increment(self) -> None:
        """Add one to the counter."""
        if not self._count:
            self._dirty.append(self)
        self._count += 1

    def flush(self) -> None:
        """Add the count to shared memory, and reset it."""
        self._view[self._slot] += self._count
        self._count = 0


class BufferedResponseStats[K: Hashable]:
    """
    The responses since the last tick: counts by kind, and a histogram of durations.

    It is optimised for the common case of the same kind and bucket as the previous response.
    """

    __slots__ = (
        "_bucket",
        "_buckets",
        "_count",
        "_dirty",
        "_kind",
        "_kinds",
        "_lower",
        "_seconds",
        "_sum",
        "_upper",
        "slots",
        "view",
    )  # fmt: skip

    def __init__(self, meters: MetricsWriter, slots: CounterSlotsByLabel[K], seconds: int) -> None:
        """`slots` has the counter for each kind, and `seconds` is the histogram's base slot."""
        self.slots = slots
        self.view = meters.view
        self._seconds = seconds
        self._dirty: list[BufferedStats] = meters.dirty
        self._kinds: dict[K, int] = {}  # excludes the current run
        self._kind: K | None = None
        self._count = 0  # length of the current run of `_kind`
        self._buckets = _EMPTY_BUCKETS.copy()
        self._bucket = 0  # the last bucket used, which covers (`_lower`, `_upper`]
        self._lower = self._upper = 0.0
        self._sum = 0.0

    def add(self, kind: K, seconds: float) -> None:
        """Count one response."""
        if not self._count or kind != self._kind:
            self._switch_current_kind(kind)
        self._count += 1
        if seconds > self._upper or seconds <= self._lower:
            self._select_histogram_bucket(seconds)
        self._buckets[self._bucket] = self._buckets[self._bucket] + 1  # When compiled, `+=` is slower.
        self._sum += seconds

    def _switch_current_kind(self, kind: K) -> None:
        if self._count:
            self._save_current_kind_count()
        else:
            self._dirty.append(self)
        self._kind, self._count = kind, 0

    def _save_current_kind_count(self) -> None:
        kind = cast("K", self._kind)
        self._kinds[kind] = self._kinds.get(kind, 0) + self._count

    def _select_histogram_bucket(self, seconds: float) -> None:
        index = 0
        while seconds > _EDGES[index + 1]:
            index += 1
        self._bucket, self._lower, self._upper = index, _EDGES[index], _EDGES[index + 1]

    def flush(self) -> None:
        """Add the counts to shared memory, and reset them."""
        self._save_current_kind_count()
        view, base = self.view, self._seconds
        for kind, count in self._kinds.items():
            view[self.slots[kind]] += count
        for index, count in enumerate(self._buckets):
            if count:
                view[base + index] += count
        view[base + SUM] += int(self._sum * 1e6)
        self._kinds.clear()
        self._count = 0
        self._buckets = _EMPTY_BUCKETS.copy()
        self._sum = 0.0
