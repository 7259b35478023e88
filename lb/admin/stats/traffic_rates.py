"""Overall traffic rates, one hour of their history, and the sum of the members' histories."""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Sequence
from time import monotonic
from typing import Annotated, Final, NamedTuple, cast

from pydantic import Field

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread
from lb.admin.stats.figures import COUNT_MAX, REQUEST, Count, CounterSample, Figures, percentiles
from lb.cluster.transport.rpc import Replies
from lb.support.aligned_timers import sleep_aligned
from lb.support.fast_dataclass import dataclass
from lb.support.json_types import JsonDict
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import SUM, Histogram, MetricsSnapshot

POINT_INTERVAL_S: Final = 10.0
POINTS_MAX: Final = 360  # This many history points cover one hour.
POINTS_MIN: Final = 2  # With fewer points, add a partial one so that charts are not empty at startup.
PARTIAL_MIN_S: Final = 0.5
STATUS_CLASSES: Final = ("2xx", "3xx", "4xx", "5xx")
SUMMED_COLUMNS: Final = (*STATUS_CLASSES, "connections", "bytes_in", "bytes_out", "queue")
COLUMNS: Final = ("at", *SUMMED_COLUMNS, "p50_ms", "p99_ms")

Amount = Annotated[float, Field(ge=0, le=COUNT_MAX)]
ColumnValues = Annotated[
    tuple[Amount, ...], Field(min_length=len(SUMMED_COLUMNS), max_length=len(SUMMED_COLUMNS))
]
Buckets = Annotated[tuple[Count, ...], Field(min_length=SUM, max_length=SUM)]


class HistoryPoint(NamedTuple):
    """The `SUMMED_COLUMNS` and the request durations of the interval that ended at monotonic time `at`."""

    at: float
    values: tuple[float, ...]
    durations: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class HistoryReport:
    """
    A member's traffic history.

    Attributes:
        points: Its `HistoryPoint`s, newest first. Their times are ages, because members' clocks may differ.
        is_new: The member has never restarted, so it had no traffic before its first point.
    """

    points: Annotated[list[tuple[Amount, ColumnValues, Buckets]], Field(max_length=POINTS_MAX)]
    is_new: bool = False


def rates_by_status_class(rates: dict[tuple[str, ...], float]) -> api.StatusRates:
    """Sum rates by status class. The last element of each key is the status code or class."""
    found: Counter[str] = Counter()
    for key, rate in rates.items():
        found[f"{key[-1][:1]}xx"] += rate  # type: ignore[assignment]
    return cast("api.StatusRates", {each: round(found[each], 2) for each in STATUS_CLASSES})


def traffic_rates(figures: Figures) -> api.TrafficRates:
    """Return the overall rates per second, and the current connection and queue counts."""
    now = figures.totals
    return {
        **rates_by_status_class(figures.rates("lb_requests_total", "code")),
        "http2": round(figures.rate("lb_http2_streams_total"), 2),
        "http3": round(figures.rate("lb_http3_streams_total"), 2),
        "connections": int(now.total("lb_connections")),
        "bytes_in": round(figures.rate("lb_request_bytes_total")),
        "bytes_out": round(figures.rate("lb_response_bytes_total")),
        "queue": int(now.total("lb_queue_length")),
    }


class TrafficHistory:
    """The last hour of traffic, one point per ten seconds, and the latest counter samples."""

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._is_new = False
        self.points: deque[HistoryPoint] = deque(maxlen=POINTS_MAX)
        self.newest: CounterSample | None = None
        self.previous: CounterSample | None = None  # The sample before `newest`.

    async def run(self) -> None:
        """Record points until cancelled."""
        self._is_new = self._instance.status().is_first_start
        while True:
            await compute_from_counters_in_thread(self.take_sample, self._instance)
            await sleep_aligned(POINT_INTERVAL_S)

    def take_sample(self, reading: MetricsSnapshot) -> None:
        """Record the next point. The first reading only sets the baseline."""
        before, self.newest = self.newest, CounterSample(monotonic(), reading)
        self.previous = before
        if before is not None:
            self.points.append(_history_point(before, self.newest))

    @property
    def is_starting(self) -> bool:
        """Whether there are too few points for a chart."""
        return len(self.points) < POINTS_MIN

    def report(self, now: float) -> HistoryReport:
        """Return all points, with their ages at monotonic time `now`."""
        return self._report(tuple(self.points), now)

    def report_with_partial_point(self, now: CounterSample) -> HistoryReport:
        """Return all points, and one for the interval in progress unless it has only just begun."""
        points, newest = list(self.points), self.newest
        if newest is not None and now.at - newest.at >= PARTIAL_MIN_S:
            points.append(_history_point(newest, now))
        return self._report(points, now.at)

    def _report(self, points: Sequence[HistoryPoint], now: float) -> HistoryReport:
        aged = [(max(0.0, now - at), values, buckets) for at, values, buckets in reversed(points)]
        return HistoryReport(aged, self._is_new)


def merge_histories(replies: Replies[HistoryReport]) -> api.Traffic:
    """
    Add up the members' histories, at the times of the longest one.

    Members take their samples at different moments. Each contributes its one nearest point to a sum,
    so that no sum counts a member twice or misses it.
    """
    histories = [each.points for each in replies.received.values() if each.points]
    ages = [[age for age, _, _ in each] for each in histories]
    now = wall_time()
    points: list[tuple[float | None, ...]] = []
    for age in reversed(max(ages, key=len, default=[])):
        indexes = [_index_at(each, age) for each in ages]
        _, values, durations = zip(
            *(each[index] for each, index in zip(histories, indexes, strict=True) if index is not None),
            strict=True,
        )
        sums = [round(sum(column), 2) for column in zip(*values, strict=True)]
        latency = percentiles(Histogram(tuple(map(sum, zip(*durations, strict=True))), 0.0))
        points.append((round(now - age, 1), *sums, latency["p50"], latency["p99"]))
    spans = {name: each.points[-1][0] if each.points else 0.0 for name, each in replies.received.items()}
    complete = max(spans.values(), default=0.0) - 2 * POINT_INTERVAL_S
    restarted = [name for name, each in replies.received.items() if not each.is_new]
    return {
        "interval_s": POINT_INTERVAL_S,
        "columns": COLUMNS,
        "points": points,
        "missing_until": {name: round(now - spans[name], 1) for name in restarted if spans[name] < complete},
        "unresponsive": replies.unresponsive,
    }


def _index_at(ages: Sequence[float], age: float) -> int | None:
    """Return the index of the point that stands for `age`, or None if that is outside the history."""
    nearest = _nearest_index(ages, age)
    if abs(ages[nearest] - age) <= POINT_INTERVAL_S:
        return nearest
    # The point after skipped samples has the average of their whole period.
    return bisect_left(ages, age) - 1 if ages[0] < age < ages[-1] else None


def _nearest_index(ascending: Sequence[float], value: float) -> int:
    after = min(bisect_left(ascending, value), len(ascending) - 1)
    return after - 1 if after and value - ascending[after - 1] < ascending[after] - value else after


def _history_point(before: CounterSample, now: CounterSample) -> HistoryPoint:
    figures = Figures.between(before, now)
    rates: JsonDict = {**traffic_rates(figures)}
    values = tuple(rates[column] for column in SUMMED_COLUMNS)
    return HistoryPoint(now.at, values, figures.recent.histogram(REQUEST).buckets)
