"""
Traffic figures over one time window, and how the figures of several members are added up.

Each member subtracts its own counter samples, and reports only the increases. A member that joins,
restarts or stops responding therefore cannot cause a spike or a negative rate. Histograms are added
bucket by bucket, because percentiles cannot be combined. This module does no I/O.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from operator import add
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from lb.admin import api_types as api
from lb.admin.stats.failure_summary import FAILURES, LABELS
from lb.support.fast_dataclass import dataclass
from lb.telemetry.metric_names import FAMILIES
from lb.telemetry.metrics import HISTOGRAM_SLOTS, Histogram, Labels, MetricsSnapshot, Values

BACKEND, REQUEST = "lb_backend_first_byte_seconds", "lb_request_duration_seconds"
# Members exchange the current values of these metrics.
TOTALS: Final = (
    "lb_requests_total",
    "lb_connections",
    "lb_connections_refused_total",
    "lb_limit_rejections_total",
    "lb_backend_requests_total",
    "lb_backend_errors_total",
    "lb_backend_requests_in_flight",
    "lb_retries_total",
    "lb_ejections_total",
    "lb_queue_length",
    "lb_automatic_limit",
    "lb_cache_requests_total",
    "lb_cache_bytes",
    "lb_cache_evicted_total",
    "lb_worker_accept_paused",
    "lb_plugin_disabled",
)
# Members exchange the increases of these counters and histograms.
COUNTERS: Final = (
    "lb_requests_total",
    "lb_request_bytes_total",
    "lb_response_bytes_total",
    "lb_http2_streams_total",
    "lb_http3_streams_total",
    "lb_backend_requests_total",
    "lb_backend_errors_total",
    "lb_ejections_total",
    "lb_zone_requests_total",
    "lb_failures_total",
    "lb_failovers_total",
    "lb_failover_failures_total",
    "lb_cache_requests_total",
    "lb_limit_rejections_total",
    "lb_queue_rejections_total",
    "lb_worker_shed_total",
    "lb_access_log_dropped_total",
    "lb_untrusted_forwarded_total",
    "lb_plugin_events_total",
)
HISTOGRAMS: Final = (BACKEND, REQUEST)

# Workers publish their counts in batches, so a shorter window would exaggerate the rates.
WINDOW_MIN_S: Final = 1.0
RATE_SCALE: Final = 1_000_000  # Series hold integers, so rates are stored in millionths.
ROUNDING_ERROR: Final = 0.001  # Less than the rate of a single request in any window.
COUNT_MAX: Final = 1 << 56  # The sum over all members must fit into 64 bits.
SEPARATOR: Final = "\0"  # Joins label values, which cannot contain it.

Series = dict[Labels, Values]
Count = Annotated[int, Field(ge=0, le=COUNT_MAX)]
HistogramValues = Annotated[list[Count], Field(min_length=HISTOGRAM_SLOTS, max_length=HISTOGRAM_SLOTS)]


class CounterSample(NamedTuple):
    """A sample of the counters. `at` is monotonic time, in seconds."""

    at: float
    reading: MetricsSnapshot

    def deltas_since(self, now: MetricsSnapshot, name: str, *labels: str) -> dict[tuple[str, ...], float]:
        """Return a counter's increase since this sample, grouped by `labels`, omitting zeros."""
        before = self.reading.sum_by(name, *labels)
        deltas = {key: count - before.get(key, 0) for key, count in now.sum_by(name, *labels).items()}
        return {key: more for key, more in deltas.items() if more > 0}

    def as_baseline(self) -> CounterSample:
        """Return a smaller copy that has only what `Figures.between` needs from its earlier sample."""
        kept = {name: _nonzero(self.reading, name) for name in (*COUNTERS, *HISTOGRAMS)}
        return CounterSample(self.at, MetricsSnapshot.derived(kept.__getitem__))


@dataclass(frozen=True, slots=True)
class FiguresReport:
    """A member's `Figures` as it sends them: by metric name and joined label values, without zeros."""

    window_s: Annotated[float, Field(ge=WINDOW_MIN_S)]
    totals: dict[str, dict[str, Count]]
    increases: dict[str, dict[str, Count]]
    histograms: dict[str, dict[str, HistogramValues]]


@dataclass(frozen=True, slots=True)
class Figures:
    """
    The figures of one instance, or their sum over several. Each metric is computed on first use.

    Attributes:
        window_s: The length of the window. For a sum, it is the longest of the members' windows.
        totals: The current values of the metrics in `TOTALS`.
        recent: The increases of the metrics in `COUNTERS` and `HISTOGRAMS` during the window.
        scaled_rates: The rates per second of the metrics in `COUNTERS`, multiplied by `RATE_SCALE`.
    """

    window_s: float
    totals: MetricsSnapshot
    recent: MetricsSnapshot
    scaled_rates: MetricsSnapshot

    @classmethod
    def between(cls, before: CounterSample, now: CounterSample) -> Figures:
        """Return this instance's figures for the window between two samples."""
        window_s = max(now.at - before.at, WINDOW_MIN_S)
        recent = MetricsSnapshot.derived(partial(_increases, before.reading, now.reading))

        def rates(name: str) -> Series:
            factor = RATE_SCALE / window_s
            return {labels: (round(count * factor),) for labels, (count,) in recent.series(name).items()}

        totals = MetricsSnapshot.derived(partial(_nonzero, now.reading))
        return cls(window_s, totals, recent, MetricsSnapshot.derived(rates))

    @classmethod
    def sum_of(cls, reports: Sequence[FiguresReport]) -> Figures:
        """Add up the figures of members. Each member's rates are based on its own window."""

        def totals(name: str) -> Series:
            assert name in TOTALS, f"internal error: members do not exchange the total of {name}"
            return _add_counts(name, ((each.totals, 1) for each in reports))

        def recent(name: str) -> Series:
            if name in HISTOGRAMS:
                return _add_histograms(name, reports)
            assert name in COUNTERS, f"internal error: members do not exchange the increase of {name}"
            return _add_counts(name, ((each.increases, 1) for each in reports))

        def rates(name: str) -> Series:
            assert name in COUNTERS, f"internal error: members do not exchange the rate of {name}"
            return _add_counts(name, ((each.increases, RATE_SCALE / each.window_s) for each in reports))

        window_s = max((each.window_s for each in reports), default=WINDOW_MIN_S)
        return cls(window_s, *map(MetricsSnapshot.derived, (totals, recent, rates)))

    def report(self) -> FiguresReport:
        """Return these figures in the form that is sent to other members."""

        def counts(source: MetricsSnapshot, name: str) -> dict[str, int]:
            return {_join(labels): min(count, COUNT_MAX) for labels, (count,) in source.series(name).items()}

        return FiguresReport(
            self.window_s,
            {name: counts(self.totals, name) for name in TOTALS},
            {name: counts(self.recent, name) for name in COUNTERS},
            {
                name: {_join(labels): list(values) for labels, values in self.recent.series(name).items()}
                for name in HISTOGRAMS
            },
        )

    def rates(self, name: str, *labels: str) -> dict[tuple[str, ...], float]:
        """Return a counter's rate per second, grouped by `labels`, omitting zeros."""
        return {key: rate / RATE_SCALE for key, rate in self.scaled_rates.sum_by(name, *labels).items()}

    def rate(self, name: str) -> float:
        """Return a counter's total rate per second."""
        return self.scaled_rates.total(name) / RATE_SCALE

    def latency(self, **labels: str) -> api.Percentiles:
        """Return the p50 and p99 duration, in ms, of the requests that finished in the window."""
        found = percentiles(self.recent.histogram(REQUEST, **labels))
        return {"p50_ms": found["p50"], "p99_ms": found["p99"]}

    def backend_latency(self, upstream: str, key: str) -> api.Latency:
        """Return a backend's p50 and p99 time to first byte, in ms."""
        return percentiles(self.recent.histogram(BACKEND, upstream=upstream, backend=key))


def failures_by_tier(sum_by: Callable[..., Mapping[tuple[str, ...], float]]) -> dict[tuple[str, ...], float]:
    """
    Return the failed requests by `failure_summary.LABELS`, under the upstream in which they failed.

    Like all metrics of requests, `lb_failures_total` names the first tier.

    Args:
        sum_by: `Figures.rates`, or `sum_by` of `Figures.recent`.
    """
    failures = defaultdict(float, sum_by(FAILURES, *LABELS))
    moved = sum_by("lb_failover_failures_total", "upstream", "failover", "method", "code", "outcome")
    for (first, tier, *kind), count in moved.items():
        failures[first, "", *kind] -= count
        failures[tier, "", *kind] += count
    # The rates of several series are rounded separately, so a difference may not be exactly zero.
    return {key: count for key, count in failures.items() if count > ROUNDING_ERROR}


def percentiles(durations: Histogram) -> api.Latency:
    """Return the p50 and p99 of a histogram in milliseconds, rounded for display."""
    p50, p99 = durations.quantile(0.5), durations.quantile(0.99)
    if p50 is None or p99 is None:
        return {"p50": None, "p99": None}
    return {"p50": round(p50 * 1000, 2), "p99": round(p99 * 1000, 2)}


def _nonzero(reading: MetricsSnapshot, name: str) -> Series:
    return {labels: values for labels, values in reading.series(name).items() if max(values) > 0}


def _increases(before: MetricsSnapshot, now: MetricsSnapshot, name: str) -> Series:
    earlier = before.series(name)
    found: Series = {}
    for labels, values in now.series(name).items():
        if not any(values) or values == (old := earlier.get(labels)):
            continue
        more = [new - was for new, was in zip(values, old, strict=True)] if old else values
        # A series starts again at zero if its backend or route was removed and added again.
        found[labels] = values if min(more) < 0 else tuple(more)
    return found


def _join(labels: Labels) -> str:
    return SEPARATOR.join([value for _, value in labels])


def _split(name: str, key: str) -> Labels:
    return tuple(zip(FAMILIES[name].labels, key.split(SEPARATOR), strict=False))


def _add_counts(name: str, tables: Iterable[tuple[Mapping[str, Mapping[str, int]], float]]) -> Series:
    """Add up the series of `name` from several tables, each multiplied by its factor."""
    sums: dict[str, float] = {}
    for table, factor in tables:
        for key, count in table.get(name, {}).items():
            sums[key] = sums.get(key, 0) + count * factor
    return {_split(name, key): (round(count),) for key, count in sums.items() if count}


def _add_histograms(name: str, reports: Iterable[FiguresReport]) -> Series:
    sums: dict[str, Sequence[int]] = {}
    for report in reports:
        for key, values in report.histograms.get(name, {}).items():
            before = sums.get(key)
            sums[key] = values if before is None else tuple(map(add, before, values))
    return {_split(name, key): tuple(values) for key, values in sums.items()}
