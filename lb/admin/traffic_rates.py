"""
This instance's traffic rates, computed from pairs of counter samples, and one hour of history.
"""

from __future__ import annotations

from collections import Counter, deque
from time import monotonic
from typing import Any, Final, NamedTuple, cast

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread
from lb.admin.recent_stats import REQUEST, to_millis
from lb.support.aligned_timers import sleep_aligned
from lb.support.json_types import JsonDict
from lb.support.wall_clock import wall_time
from lb.telemetry.metrics import MetricsSnapshot

POINT_INTERVAL_S: Final = 10.0
POINTS_MAX: Final = 360  # This many history points cover one hour.
POINTS_MIN: Final = 2  # With fewer points, add a partial one so that charts are not empty at startup.
PARTIAL_MIN_S: Final = 0.5
COLUMNS: Final = (
    *("at", "2xx", "3xx", "4xx", "5xx", "p50_ms", "p99_ms"),
    *("connections", "bytes_in", "bytes_out", "queue"),
)
STATUS_CLASSES: Final = COLUMNS[1:5]


class CounterSample(NamedTuple):
    """A sample of all counters. `at` is monotonic time, in seconds."""

    at: float
    reading: MetricsSnapshot

    def deltas_since(self, now: MetricsSnapshot, name: str, *labels: str) -> dict[tuple[str, ...], float]:
        """Return a counter's increase since this sample, grouped by `labels`, omitting zeros."""
        before = self.reading.sum_by(name, *labels)
        deltas = {key: count - before.get(key, 0) for key, count in now.sum_by(name, *labels).items()}
        return {key: more for key, more in deltas.items() if more > 0}


class SampleInterval(NamedTuple):
    """The interval between two samples."""

    before: CounterSample
    now: CounterSample

    @property
    def seconds(self) -> float:
        return max(self.now.at - self.before.at, 0.001)

    def rates(self, name: str, *labels: str) -> dict[tuple[str, ...], float]:
        """Return a counter's rate per second, grouped by `labels`."""
        before = self.before.reading.sum_by(name, *labels)
        return {
            key: max(0.0, count - before.get(key, 0)) / self.seconds
            for key, count in self.now.reading.sum_by(name, *labels).items()
        }

    def rate(self, name: str) -> float:
        """Return a counter's total rate per second."""
        return sum(self.rates(name).values())

    def latency(self, **labels: str) -> api.Percentiles:
        """Return the p50 and p99 duration, in ms, of requests that finished in this interval."""
        before = self.before.reading.histogram(REQUEST, **labels)
        durations = self.now.reading.histogram(REQUEST, **labels).minus(before)
        return {"p50_ms": to_millis(durations.quantile(0.5)), "p99_ms": to_millis(durations.quantile(0.99))}


def rates_by_status_class(rates: dict[tuple[str, ...], float]) -> api.StatusRates:
    """Sum rates by status class. The last element of each key is the status code or class."""
    found: Counter[str] = Counter()
    for key, rate in rates.items():
        found[f"{key[-1][:1]}xx"] += rate  # type: ignore[assignment]
    return cast("api.StatusRates", {each: round(found[each], 2) for each in STATUS_CLASSES})


def traffic_rates(span: SampleInterval) -> api.TrafficRates:
    """Return instance-wide rates per second, and the current connection and queue counts."""
    now = span.now.reading
    return {
        **rates_by_status_class(span.rates("lb_requests_total", "code")),
        "http2": round(span.rate("lb_http2_streams_total"), 2),
        "connections": int(now.total("lb_connections")),
        "bytes_in": round(span.rate("lb_request_bytes_total")),
        "bytes_out": round(span.rate("lb_response_bytes_total")),
        "queue": int(now.total("lb_queue_length")),
    }


class TrafficHistory:
    """The last hour of traffic, one point per ten seconds, and the latest counter samples."""

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self.points: deque[tuple[Any, ...]] = deque(maxlen=POINTS_MAX)
        self.newest: CounterSample | None = None
        self.previous: CounterSample | None = None  # The sample before `newest`.

    async def run(self) -> None:
        """Record points until cancelled."""
        while True:
            await compute_from_counters_in_thread(self.take_sample, self._instance)
            await sleep_aligned(POINT_INTERVAL_S)

    def take_sample(self, reading: MetricsSnapshot) -> None:
        """Record the next point. The first reading only sets the baseline."""
        before, self.newest = self.newest, CounterSample(monotonic(), reading)
        self.previous = before
        if before is not None:
            self.points.append(_history_point(SampleInterval(before, self.newest)))

    def to_dict(self, now: CounterSample) -> api.Traffic:
        """Return all points, oldest first. Just after startup, include the partial interval."""
        points = list(self.points)
        if len(points) < POINTS_MIN and self.newest is not None and now.at - self.newest.at >= PARTIAL_MIN_S:
            points.append(_history_point(SampleInterval(self.newest, now)))
        return {"interval_s": POINT_INTERVAL_S, "columns": COLUMNS, "points": points}


def _history_point(span: SampleInterval) -> tuple[Any, ...]:
    point: JsonDict = {"at": round(wall_time(), 1), **traffic_rates(span), **span.latency()}
    return tuple(point[column] for column in COLUMNS)
