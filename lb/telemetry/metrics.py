"""
Metrics in shared memory: written by the workers, and aggregated by the controller.

Each worker slot has one block of memory, a memfd that the supervisor creates and keeps. The worker
writes to it, so counting costs a request only `view[slot] += 1`. The controller maps the same
blocks and sums them. Neither side waits for the other. A block has one writer at a time, and a
replacement worker continues from its predecessor's values.

A block is a header followed by one record per series, in 64-bit words:

    word 0    marker (16 bits), state (8), number of values (16), record size (24)
    word 1    CRC-32 (32 bits), text length (16)
    values    one word for a counter or gauge, `HISTOGRAM_SLOTS` for a histogram
    text      name, label, value, label, value: UTF-8, separated by NUL bytes

The header's `EDITS` word is a seqlock: it is odd while records are added or removed, and has a new
value afterwards. A reader copies the block, and retries if the word changed meanwhile. Both sides
separate that word from the records with memory fences, which ARM64 needs. Every field is checked
against the bounds of the copy, so corruption results only in missing series.

`exposition` renders the scrape text. Exemplars and summaries are not supported.
"""

# Not compiled: it runs only for timer ticks and occasional events.

import mmap
import os
import struct
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from functools import cache
from itertools import compress, islice, repeat
from operator import add, ne
from typing import NamedTuple, Protocol

from lb.errors import InternalError
from lb.support.fast_dataclass import dataclass
from lb.support.linux import create_memfd, seal_memfd
from lb.support.memory_fence import memory_fence
from lb.telemetry.metric_names import FAMILIES, MICRO, MetricType

# Histogram bucket bounds, in seconds. This is not typed as a fixed-length tuple, which mypyc would
# unbox and box again for each search.
BOUNDS: Sequence[float] = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0,
)  # fmt: skip
SUM = len(BOUNDS) + 1  # index of the sum (in microseconds), after the +Inf bucket
HISTOGRAM_SLOTS = SUM + 1

SLOTS_MAX = 262_144
MEMORY_BYTES = 32 * 1024 * 1024  # sparse, so untouched pages cost nothing
TEXT_BYTES_MAX = 2_048  # Maximum bytes for one series' name and labels.
REMOVED_TTL_S = 600.0  # maximum time to keep a removed object's series before reuse
SWEEP_BATCH_MAX = 512  # Each sweep is limited to this many items, so that requests are not delayed.
COPY_ATTEMPTS_MAX = 5

FORMAT = 1
MAGIC = int.from_bytes(b"LBMETR\0" + bytes([FORMAT]), "little")
MAGIC_AT, EDITS, END, HEADER_WORDS = 0, 1, 2, 8
RECORD_HEAD = 2
RECORD_STEP = 4  # Record sizes are multiples of this many words, so holes are easy to reuse.
MARK = 0x4C42
LIVE, FREE = 1, 2
LOW_63 = (1 << 62) - 1

DROPPED = "lb_metrics_dropped_total"
# Receives the histogram and gauge writes that found no space. Only `DROPPED` exposes them.
OVERFLOW = "lb_metrics_overflow"
OVERFLOW_SLOTS = HISTOGRAM_SLOTS + 1

Labels = tuple[tuple[str, str], ...]
# Identifies a configured object: (label, value), or ("backend", upstream, backend).
OwnerKey = tuple[str, ...]
OWNER_LABELS = frozenset({"listener", "route", "upstream", "plugin"})
# Plain tuples, because there are tens of thousands. The garbage collector untracks a tuple of
# numbers and strings after one pass, but traverses other objects on every collection.
Values = tuple[int, ...]
Memory = int | mmap.mmap


class SeriesLocation(NamedTuple):
    """A series in one block: the word index of its first value, and the number of values."""

    name: str
    labels: Labels
    base: int
    slots: int


def create_metrics_memory() -> int:
    """Create the block for one worker slot. The caller owns the returned file descriptor."""
    fd = create_memfd("lb-metrics")
    os.ftruncate(fd, MEMORY_BYTES)
    # Truncating the file under a reader would kill the reader with SIGBUS.
    seal_memfd(fd)
    return fd


class BufferedStats(Protocol):
    """Counts that a worker accumulates in its own memory between ticks."""

    def flush(self) -> None:
        """Add the counts to shared memory, and reset them."""


class MetricsWriter:
    """
    The worker's side of a block: allocates slots and maintains the records.

    Look up a slot once and keep it: `counter`, `gauge` and `histogram` cost a few microseconds,
    while `view[slot] += 1` is almost free. If the block is full they return a slot that counts
    towards `lb_metrics_dropped_total`, so callers need no check. Values are signed, so a miscounted
    gauge goes negative instead of raising in the middle of a request.

    If `memory` is a file descriptor, the caller still has to close it. Taking over a predecessor's
    block keeps its counters and zeroes its gauges.
    """

    def __init__(self, memory: Memory) -> None:
        self._memory = mmap.mmap(memory, 0) if isinstance(memory, int) else memory
        self.view = memoryview(self._memory).cast("q")
        # The statistics that have changed since the last `flush`. Each is listed once.
        self.dirty: list[BufferedStats] = []
        self._bases: dict[tuple[str, Labels], int] = {}
        self._slots_used = 0
        self._holes: dict[int, list[int]] = {}  # reusable records, by size in words
        self._by_owners: dict[tuple[OwnerKey, ...], list[SeriesLocation]] = {}
        self._removed: dict[tuple[OwnerKey, ...], float] = {}  # when one of the names was removed
        self._load_or_init()
        overflow = self._get_or_create_series(OVERFLOW, (), OVERFLOW_SLOTS)
        self._overflow_histogram = overflow
        self._overflow_gauge = overflow + HISTOGRAM_SLOTS
        self._dropped_slot = self._get_or_create_series(DROPPED, (), 1)

    def counter(self, name: str, **labels: str) -> int:
        """Return the slot of a counter: `view[slot] += n`."""
        return self._get_or_create_series(name, _validate_labels(name, MetricType.COUNTER, labels), 1)

    def gauge(self, name: str, **labels: str) -> int:
        """Return the slot of a gauge: `view[slot] = n`. Durations are stored in microseconds."""
        return self._get_or_create_series(name, _validate_labels(name, MetricType.GAUGE, labels), 1)

    def histogram(self, name: str, **labels: str) -> int:
        """
        Return the base of a histogram. To observe `s` seconds:
        `view[base + bisect_left(BOUNDS, s)] += 1; view[base + SUM] += int(s * 1e6)`.
        """
        return self._get_or_create_series(
            name, _validate_labels(name, MetricType.HISTOGRAM, labels), HISTOGRAM_SLOTS
        )

    def observe(self, base: int, seconds: float) -> None:
        """Record one observation. Hot paths should inline this instead."""
        self.view[base + bisect_left(BOUNDS, seconds)] += 1
        self.view[base + SUM] += int(seconds * 1e6)

    def flush(self) -> None:
        """Flush the tallies to shared memory. Call this on each tick and before exiting."""
        for stats in self.dirty:
            stats.flush()
        self.dirty.clear()

    def set_existing_config_objects(self, present: set[OwnerKey], now: float) -> None:
        """
        Declare which configured objects exist (see `OwnerKey`). `now` is on the clock that
        `free_expired_series` uses.

        The series of all other objects are freed later, after which a retained slot would count for
        a different series. So `present` must include removed objects that still have requests in
        flight.
        """
        # Even if `present` is unchanged, objects may have come and gone since the last call.
        for owners in self._by_owners:
            if present.issuperset(owners):
                self._removed.pop(owners, None)
            else:
                self._removed.setdefault(owners, now)

    def free_expired_series(self, now: float) -> bool:
        """
        Free the series of objects removed `REMOVED_TTL_S` ago. Return whether to call again soon.

        Series are freed sooner if removed ones outnumber live ones. By then a scraper has either
        seen them or has far too many series to process.
        """
        removed = sum(len(self._by_owners[owners]) for owners in self._removed)
        # The oldest come first, because `set_existing_config_objects` only appends.
        for owners, removed_at in tuple(islice(self._removed.items(), SWEEP_BATCH_MAX)):
            if now - removed_at < REMOVED_TTL_S and 2 * removed <= len(self._bases):
                return False
            removed -= len(self._by_owners[owners])
            self._free_series_of_removed_object(owners)
        return bool(self._removed)

    def close(self) -> None:
        """Unmap the memory, which closes the mapping's descriptor. No slot may be used after."""
        self.view.release()
        self._memory.close()

    def _free_series_of_removed_object(self, owners: tuple[OwnerKey, ...]) -> None:
        del self._removed[owners]
        for entry in self._by_owners.pop(owners):
            self._release_series(entry)

    def _get_or_create_series(self, name: str, labels: Labels, slots: int) -> int:
        owners = _config_objects_in_labels(labels)
        # The objects may have been added again since the last `set_existing_config_objects`.
        self._removed.pop(owners, None)
        base = self._bases.get((name, labels))
        if base is not None:
            return base
        text = _encode_series_key(name, labels)
        if len(text) > TEXT_BYTES_MAX:
            return self._overflow_slot(name)
        size = _record_size(slots, text)
        while (at := self._find_space(size, slots)) is None:
            if not self._removed:
                return self._overflow_slot(name)
            self._free_series_of_removed_object(next(iter(self._removed)))  # Live series take priority.
        self._write_record(at, size, slots, text)
        base = at + RECORD_HEAD
        self._index_series(SeriesLocation(name, labels, base, slots), owners)
        return base

    def _overflow_slot(self, name: str) -> int:
        """Return the fallback slot for a series that does not fit. It counts towards `DROPPED`."""
        match FAMILIES[name].kind:
            case MetricType.COUNTER:
                return self._dropped_slot
            case MetricType.HISTOGRAM:
                return self._overflow_histogram
            case MetricType.GAUGE:
                # A gauge's value is not a count, so count the drop here.
                self.view[self._dropped_slot] += 1
                return self._overflow_gauge

    def _find_space(self, size: int, slots: int) -> int | None:
        """Return a word index for a record of `size` words, reusing a hole if possible, or None."""
        if self._slots_used + slots > SLOTS_MAX:
            return None
        for hole_size in range(size, 2 * size + 1, RECORD_STEP) if self._holes else ():
            holes = self._holes.get(hole_size)
            if holes:
                return holes.pop()
        end = self.view[END]
        return end if end + size <= len(self.view) else None

    def _write_record(self, at: int, size: int, slots: int, text: bytes) -> None:
        view = self.view
        end = view[END]
        if at < end:
            # Keep the hole's size, which `_iter_records` depends on.
            size = _unpack_record_header(view[at]).size
        else:
            end = at + size
        body, body_at = bytes(8 * slots) + text, (at + RECORD_HEAD) * 8
        self._begin_edit()
        self._memory[body_at : body_at + len(body)] = body
        view[at + 1] = _checksum(text, slots) | len(text) << 32
        view[at] = _pack_record_header(LIVE, slots, size)
        view[END] = end
        self._end_edit()

    def _begin_edit(self) -> None:
        """Make `EDITS` odd and new to every reader. It is already odd if a predecessor died in an edit."""
        self.view[EDITS] = ((self.view[EDITS] | 1) & LOW_63) + 2
        memory_fence()

    def _end_edit(self) -> None:
        memory_fence()
        self.view[EDITS] += 1

    def _index_series(self, entry: SeriesLocation, owners: tuple[OwnerKey, ...]) -> None:
        name, labels, base, slots = entry
        self._bases[name, labels] = base
        self._slots_used += slots
        if owners:
            self._by_owners.setdefault(owners, []).append(entry)

    def _release_series(self, entry: SeriesLocation) -> None:
        view = self.view
        at = entry.base - RECORD_HEAD
        head = _unpack_record_header(view[at])
        self._begin_edit()
        view[at] = _pack_record_header(FREE, 0, head.size)
        self._end_edit()
        del self._bases[entry.name, entry.labels]
        self._slots_used -= entry.slots
        self._holes.setdefault(head.size, []).append(at)

    def _load_or_init(self) -> None:
        """Load a predecessor's records, or initialise a new or unrecognised block."""
        view = self.view
        self._begin_edit()
        if view[MAGIC_AT] != MAGIC or not HEADER_WORDS <= view[END] <= len(view):
            view[END] = HEADER_WORDS
            view[MAGIC_AT] = MAGIC
        end = HEADER_WORDS
        for at, size, record in _iter_records(self._memory, view, HEADER_WORDS, view[END]):
            if record is not None and (record.name, record.labels) not in self._bases:
                self._index_series(record, _config_objects_in_labels(record.labels))
                if record.name != OVERFLOW and FAMILIES[record.name].kind is MetricType.GAUGE:
                    view[record.base] = 0
            else:
                view[at] = _pack_record_header(FREE, 0, size)
                self._holes.setdefault(size, []).append(at)
            end = at + size
        view[END] = end  # Nothing after this point can be parsed.
        self._end_edit()


class Histogram(NamedTuple):
    """The observations per bucket (not cumulative), and their sum in seconds."""

    buckets: tuple[int, ...]
    seconds: float

    @property
    def observations(self) -> int:
        return sum(self.buckets)

    def quantile(self, q: float) -> float | None:
        """
        Estimate the `q` quantile (0 to 1) in seconds, or return None without observations.

        The estimate is interpolated linearly within a bucket. A quantile in the +Inf bucket is
        reported as the highest finite bound.
        """
        rank = q * self.observations
        if not self.observations:
            return None
        lower, seen = 0.0, 0
        for bound, count in zip(BOUNDS, self.buckets, strict=False):
            if count and seen + count >= rank:
                return lower + (bound - lower) * (rank - seen) / count
            lower, seen = bound, seen + count
        return lower


NO_OBSERVATIONS = Histogram((0,) * SUM, 0.0)


class MetricsSnapshot:
    """
    A snapshot of all workers' metrics, summed at construction or at the last `refresh`.

    `retired` holds the blocks from before an upgrade, from which no worker removes obsolete series.
    Such a series is included only while a current worker also has it, or `live_owners` returns its
    names.

    A query sums over the labels that it omits. The first query for a name and set of labels groups
    all series of that name; later ones are a single lookup.
    """

    def __init__(
        self,
        memories: Iterable[Memory],
        retired: Iterable[Memory] = (),
        live_owners: Callable[[], set[OwnerKey]] = set,
        *,
        refresh: bool = True,
    ) -> None:
        self._blocks = [_WorkerMetricsReader(memory) for memory in memories]
        self._retired = [_WorkerMetricsReader(memory) for memory in retired]
        self._live_owners = live_owners
        self._sums: dict[str, dict[Labels, Values]] = {}
        self._groups: dict[tuple[str, tuple[str, ...]], dict[tuple[str, ...], Values]] = {}
        self._nested: dict[tuple[str, ...], dict[tuple[str, ...], dict[str, float]]] = {}
        self._derive: Callable[[str], dict[Labels, Values]] | None = None
        if refresh:
            self.refresh()

    @classmethod
    def derived(cls, derive: Callable[[str], dict[Labels, Values]]) -> MetricsSnapshot:
        """Return a snapshot without blocks. `derive` returns the series of a name on its first use."""
        snapshot = cls((), refresh=False)
        snapshot._derive = derive
        return snapshot

    def refresh(self) -> MetricsSnapshot:
        """Read the blocks again, and return self."""
        sums: dict[str, dict[Labels, Values]] = {DROPPED: {(): (0,)}}
        for block in self._blocks:
            for name, series in block.read():
                _add_to_series_sums(sums, name, series)
        present = self._live_owners() if self._retired else set()
        for block in self._retired:
            for name, series in block.read():
                _add_to_series_sums(sums, name, _still_existing(series, sums.get(name, {}), present))
        lost = sum(sum(values[:SUM]) for values in sums.pop(OVERFLOW, {}).values())
        sums[DROPPED][()] = (sums[DROPPED][()][0] + lost,)
        self._sums = sums
        self._groups.clear()
        self._nested.clear()
        return self

    def new_snapshot(self) -> MetricsSnapshot:
        """Return a new snapshot of the same blocks, leaving this one unchanged."""
        snapshot = MetricsSnapshot((), live_owners=self._live_owners, refresh=False)
        snapshot._blocks, snapshot._retired = list(self._blocks), list(self._retired)
        return snapshot.refresh()

    def of_upstream(self, upstream: str) -> MetricsSnapshot:
        """
        Return a snapshot of only the series with this upstream's label that are not zero.

        It reads each name from the blocks on first use, so its cost does not depend on other upstreams.
        """
        blocks, retired, live_owners = list(self._blocks), list(self._retired), cache(self._live_owners)

        def read(name: str) -> dict[Labels, Values]:
            sums: dict[str, dict[Labels, Values]] = {name: {}}
            for block in blocks:
                _add_to_series_sums(sums, name, block.read_upstream(name, upstream))
            for block in retired:
                if series := block.read_upstream(name, upstream):
                    current = {labels for each in blocks for labels in each.labels_of(name, upstream)}
                    current.update(sums[name])
                    if not current.issuperset(series):
                        series = _still_existing(series, current, live_owners())
                    _add_to_series_sums(sums, name, series)
            return sums[name]

        return MetricsSnapshot.derived(read)

    def total(self, name: str, **labels: str) -> float:
        """Return the sum of a counter's or gauge's series that carry these labels."""
        values = self._find(name, labels)
        return 0 if values is None else scale_to_unit(values[0], FAMILIES[name].scale)

    def sum_by(self, name: str, *labels: str) -> dict[tuple[str, ...], float]:
        """Return a counter's or gauge's sums for each combination of the labels named."""
        scale = FAMILIES[name].scale
        groups = self._group_by(name, labels)
        return {key: scale_to_unit(values[0], scale) for key, values in groups.items()}

    def sum_by_label(self, name: str, label: str, **labels: str) -> Mapping[str, float]:
        """Return a counter's or gauge's sums by one label, of the series that carry the others."""
        key = (name, label, *labels)
        nested = self._nested.get(key)
        if nested is None:
            nested = {}
            for (inner, *outer), value in self.sum_by(name, label, *labels).items():
                nested.setdefault(tuple(outer), {})[inner] = value
            self._nested[key] = nested  # Publish only when complete: threads share a reading.
        return nested.get(tuple(labels.values()), {})

    def histogram(self, name: str, **labels: str) -> Histogram:
        """Return the sum of a histogram's series that carry these labels."""
        values = self._find(name, labels)
        if values is None:
            return NO_OBSERVATIONS
        return Histogram(values[:SUM], values[SUM] * MICRO)

    def histograms_by(self, name: str, *labels: str) -> dict[tuple[str, ...], Histogram]:
        """Return a histogram's sums for each combination of the labels named."""
        groups = self._group_by(name, labels)
        return {key: Histogram(values[:SUM], values[SUM] * MICRO) for key, values in groups.items()}

    def series(self, name: str) -> Mapping[Labels, Values]:
        """Return the raw values of every series of that name."""
        if self._derive is not None and name not in self._sums:
            self._sums[name] = self._derive(name)
        return self._sums.get(name, {})

    def close(self) -> None:
        """Unmap the blocks. The last snapshot remains usable."""
        for block in (*self._blocks, *self._retired):
            block.close()
        self._blocks.clear()
        self._retired.clear()

    def _find(self, name: str, labels: dict[str, str]) -> Values | None:
        return self._group_by(name, tuple(labels)).get(tuple(labels.values()))

    def _group_by(self, name: str, labels: tuple[str, ...]) -> dict[tuple[str, ...], Values]:
        groups = self._groups.get((name, labels))
        if groups is None:
            groups = {}
            for series_labels, values in self.series(name).items():
                lookup = dict(series_labels)
                key = tuple(lookup.get(label, "") for label in labels)
                before = groups.get(key)
                groups[key] = values if before is None else tuple(map(add, before, values))
            self._groups[name, labels] = groups  # Publish only when complete, as above.
        return groups


def _still_existing(
    retired: dict[Labels, Values], current: Container[Labels], present: set[OwnerKey]
) -> dict[Labels, Values]:
    """Return the series of a retired block that a `current` worker has too, or whose owners are `present`."""
    return {
        labels: values
        for labels, values in retired.items()
        if labels in current or present.issuperset(_config_objects_in_labels(labels))
    }


def _add_to_series_sums(sums: dict[str, dict[Labels, Values]], name: str, more: dict[Labels, Values]) -> None:
    """Add one block's series of `name` to `sums`, which may keep and modify `more`."""
    series = sums.setdefault(name, more)
    if series is more:
        return
    for labels, values in more.items():
        before = series.get(labels)
        if before is None:
            series[labels] = values
        elif len(values) == 1:
            series[labels] = (before[0] + values[0],)
        else:
            series[labels] = tuple(map(add, before, values))


class _UpstreamSeries:
    """One upstream's series of one name in a block, with their ascending byte offsets."""

    __slots__ = ("_all_values", "labels", "offsets")

    def __init__(self) -> None:
        self.labels: list[Labels] = []
        self.offsets: list[int] = []
        self._all_values: struct.Struct | None = None

    def read_nonzero(self, name: str, raw: mmap.mmap | bytes) -> dict[Labels, Values]:
        """Read the series that are not zero. One call fetches all, so that an unused one costs little."""
        slots = _slot_count(name)
        if self._all_values is None:
            code = "q" if slots == 1 else f"{8 * slots}s"
            ends = (0, *(offset + 8 * slots for offset in self.offsets))
            gaps = (offset - end for offset, end in zip(self.offsets, ends, strict=False))
            self._all_values = struct.Struct("=" + "".join([f"{gap}x{code}" for gap in gaps]))
        if self._all_values.size > len(raw):  # The block's header is corrupt.
            return {}
        values = self._all_values.unpack_from(raw)
        if slots == 1:
            return dict(zip(compress(self.labels, values), zip(filter(None, values)), strict=True))
        is_used = list(map(ne, values, repeat(bytes(8 * slots))))
        unpacked = map(struct.Struct(f"{slots}q").unpack, compress(values, is_used))
        return dict(zip(compress(self.labels, is_used), unpacked, strict=True))


@dataclass(frozen=True, slots=True)
class _Layout:
    """
    Where the series are in a block. Only `by_upstream` is modified, because several threads may read it.

    Attributes:
        edits: The block's `EDITS` value, or None if the layout must not be used for another copy.
        series: The labels and the byte offsets of each name's series.
        head_indexes: The word indexes of the heads of all records, including the holes.
        heads: The words at those indexes.
        end: The word index that follows the last record.
        by_upstream: The results of `upstream_series`, by name and upstream.
    """

    edits: int | None = None
    series: Mapping[str, tuple[list[Labels], list[int]]] = field(default_factory=dict)
    head_indexes: array[int] = field(default_factory=lambda: array("q"))
    heads: array[int] = field(default_factory=lambda: array("q"))
    end: int = HEADER_WORDS
    by_upstream: dict[str, dict[str, _UpstreamSeries]] = field(default_factory=dict)

    def upstream_series(self, name: str, upstream: str) -> _UpstreamSeries:
        """Return an upstream's series of a name that has the label `upstream`."""
        groups = self.by_upstream.get(name)
        if groups is None:
            groups, position = defaultdict(_UpstreamSeries), FAMILIES[name].labels.index("upstream")
            for labels, offset in zip(*self.series.get(name, ([], [])), strict=True):
                group = groups[labels[position][1]]
                group.labels.append(labels)
                group.offsets.append(offset)
            self.by_upstream[name] = groups  # Publish only when complete.
        return groups.get(upstream) or _UpstreamSeries()

    def is_prefix_of(self, words: memoryview) -> bool:
        """Whether a block still starts with these records. A record's head has the checksum of its text."""
        return (
            self.edits is not None
            and self.end <= len(words)
            and self.heads == array("q", map(words.__getitem__, self.head_indexes))
        )


class _WorkerMetricsReader:
    """A reader's view of one worker's block. It validates everything that it reads."""

    def __init__(self, memory: Memory) -> None:
        self._memory: mmap.mmap | None
        if not isinstance(memory, int):
            self._memory = memory
        elif os.fstat(memory).st_size >= HEADER_WORDS * 8:
            self._memory = mmap.mmap(memory, 0, prot=mmap.PROT_READ)
        else:
            self._memory = None
        self._layout = _Layout()

    def read(self) -> Iterator[tuple[str, dict[Labels, Values]]]:
        """Yield each name with the current values of its series."""
        if self._memory is None:
            return
        raw, layout = self._copy(self._memory)
        for name, (labels, offsets) in layout.series.items():
            unpack = struct.Struct(f"{_slot_count(name)}q").unpack_from
            # The offsets ascend. They exceed the copy only if the block's header is corrupt.
            within = offsets[: bisect_right(offsets, len(raw) - 8 * _slot_count(name))]
            yield name, dict(zip(labels, map(unpack, repeat(raw), within), strict=False))

    def read_upstream(self, name: str, upstream: str) -> dict[Labels, Values]:
        """Return an upstream's series of `name` that are not zero. Only a new layout needs a copy."""
        memory, layout = self._memory, self._layout
        if memory is None:
            return {}
        if _read_word(memory, EDITS) == layout.edits:
            memory_fence()
            series = layout.upstream_series(name, upstream).read_nonzero(name, memory)
            memory_fence()
            if _read_word(memory, EDITS) == layout.edits:
                return series
        raw, layout = self._copy(memory)
        return layout.upstream_series(name, upstream).read_nonzero(name, raw)

    def labels_of(self, name: str, upstream: str) -> list[Labels]:
        """Return the labels of all of an upstream's series of `name`, as of the last read."""
        return self._layout.upstream_series(name, upstream).labels

    def _copy(self, memory: mmap.mmap) -> tuple[bytes, _Layout]:
        raw, edits = _consistent_copy(memory)
        layout = self._layout
        if edits is None or edits != layout.edits:
            layout = self._layout = _parse_layout(raw, edits, layout)
        return raw, layout

    def close(self) -> None:
        if self._memory is not None:
            self._memory.close()
            self._memory = None


def _parse_layout(raw: bytes, edits: int | None, known: _Layout) -> _Layout:
    """Return the layout of a copy of a block. If records were only appended to `known`, parse only those."""
    words = memoryview(raw).cast("q")
    if words[MAGIC_AT] != MAGIC:
        return _Layout()
    if not known.is_prefix_of(words):
        known = _Layout()
    series = {name: (labels[:], offsets[:]) for name, (labels, offsets) in known.series.items()}
    head_indexes, heads, end = known.head_indexes[:], known.heads[:], known.end
    # The series of a backend share their (label, value) pairs, which saves memory and speeds up hashing.
    pairs: dict[tuple[str, str], tuple[str, str]] = {}
    for at, size, record in _iter_records(raw, words, known.end, len(words)):
        head_indexes.extend((at, at + 1))
        heads.extend((words[at], words[at + 1]))
        end = at + size
        if record is not None:
            labels, offsets = series.setdefault(record.name, ([], []))
            labels.append(tuple([pairs.setdefault(pair, pair) for pair in record.labels]))
            offsets.append(8 * record.base)
    return _Layout(edits, series, head_indexes, heads, end)


def _consistent_copy(memory: mmap.mmap) -> tuple[bytes, int | None]:
    """Return a copy of the block and its `EDITS` value, which is None if every copy was torn."""
    raw = b""
    for _ in range(COPY_ATTEMPTS_MAX):
        before = _read_word(memory, EDITS)
        memory_fence()
        raw = memory[: max(HEADER_WORDS, min(_read_word(memory, END), len(memory) // 8)) * 8]
        memory_fence()
        after = _read_word(memory, EDITS)
        if before == after and not before & 1:
            return raw, before
    return raw, None


def _read_word(memory: mmap.mmap, at: int) -> int:
    return int.from_bytes(memory[at * 8 : at * 8 + 8], "little")


class _RecordHeader(NamedTuple):
    mark: int
    state: int
    slots: int
    size: int


def _pack_record_header(state: int, slots: int, size: int) -> int:
    return MARK << 48 | state << 40 | slots << 24 | size


def _unpack_record_header(word: int) -> _RecordHeader:
    return _RecordHeader(word >> 48, word >> 40 & 0xFF, word >> 24 & 0xFFFF, word & 0xFFFFFF)


def _record_size(slots: int, text: bytes) -> int:
    words = RECORD_HEAD + slots + -(-len(text) // 8)
    return -(-words // RECORD_STEP) * RECORD_STEP


def _iter_records(
    raw: mmap.mmap | bytes, words: memoryview, start: int, end: int
) -> Iterator[tuple[int, int, SeriesLocation | None]]:
    """Yield each record's word index, size and series, with None for a hole or an unusable record."""
    at = start
    while at + RECORD_HEAD <= end:
        head = _unpack_record_header(words[at])
        if head.mark != MARK or head.size < RECORD_STEP or at + head.size > end:
            return
        yield at, head.size, _read_record(raw, words, at, head) if head.state == LIVE else None
        at += head.size


def _read_record(
    raw: mmap.mmap | bytes, words: memoryview, at: int, head: _RecordHeader
) -> SeriesLocation | None:
    length = words[at + 1] >> 32 & 0xFFFF
    text_at = (at + RECORD_HEAD + head.slots) * 8
    if text_at + length > (at + head.size) * 8:
        return None
    text = raw[text_at : text_at + length]
    if _checksum(text, head.slots) != words[at + 1] & 0xFFFFFFFF:
        return None
    name, *rest = text.decode("utf-8", "replace").split("\0")
    labels = tuple(zip(rest[::2], rest[1::2], strict=False))
    is_known = name in FAMILIES and FAMILIES[name].labels == tuple(label for label, _ in labels)
    if not (is_known or name == OVERFLOW) or head.slots != _slot_count(name):
        return None  # It was written by another version of Accord.
    return SeriesLocation(name, labels, at + RECORD_HEAD, head.slots)


def _slot_count(name: str) -> int:
    """Return the number of values in each series of `name`."""
    if name == OVERFLOW:
        return OVERFLOW_SLOTS
    return HISTOGRAM_SLOTS if FAMILIES[name].kind is MetricType.HISTOGRAM else 1


def _checksum(text: bytes, slots: int) -> int:
    return zlib.crc32(text, slots)


def _encode_series_key(name: str, labels: Labels) -> bytes:
    words = [name]
    for label, value in labels:
        words += (label, value.replace("\0", "\ufffd"))
    return "\0".join(words).encode("utf-8", "replace")


def _validate_labels(name: str, kind: MetricType, labels: dict[str, str]) -> Labels:
    """
    Return the labels in the order of `FAMILIES`. Raise InternalError for an undeclared metric.
    """
    found = FAMILIES.get(name)
    if found is None or found.kind is not kind or len(found.labels) != len(labels):
        raise InternalError(
            f"internal error: no {kind} metric {name} with labels {sorted(labels)} is declared in "
            "lb/telemetry/metric_names.py"
        )
    if tuple(labels) == found.labels:
        return tuple(labels.items())
    try:
        return tuple([(label, labels[label]) for label in found.labels])
    except KeyError as error:
        raise InternalError(
            f"internal error: the metric {name} lacks the label {error} that is declared in "
            "lb/telemetry/metric_names.py"
        ) from None


def _config_objects_in_labels(labels: Labels) -> tuple[OwnerKey, ...]:
    """Return the objects that own a series. It is removed when any of them is removed."""
    # The upstream label precedes the backend. With an empty backend, the upstream is the owner.
    if len(labels) > 1 and labels[1][0] == "backend" and labels[1][1]:
        return (("backend", labels[0][1], labels[1][1]),)
    return tuple([pair for pair in labels if pair[1] and pair[0] in OWNER_LABELS])


def scale_to_unit(value: int, scale: float) -> float:
    """Convert a stored integer to its unit. It stays an integer if `scale` is 1."""
    return value if scale == 1.0 else value * scale
