"""
Decides from samples of its requests whether an upstream's backends are overloaded. This module does no I/O.

Overloaded backends respond later and later until the clients give up, whereas hung ones stop at once.
An overload therefore starts only with late responses, even if their clients have left, but timeouts alone
continue it.
"""

from collections import Counter, deque
from collections.abc import Sequence
from math import exp, inf
from typing import Final, NamedTuple

from lb.alarms.outage import is_working_page, weighted_samples
from lb.alarms.page_history import PageHistory
from lb.ipc.worker_reports import RequestSample, UpstreamSamples

WINDOW_S: Final = 5.0  # The time constant of the moving counts.
# A response is late if it takes these seconds, and this many times as long as is usual for such pages.
LATE_S: Final = 1.0
LATE_FACTOR: Final = 3
LATE_RESPONSES_MIN: Final = 3
LATE_FRACTION: Final = 0.1
ONSET_S: Final = 20.0  # Timeouts that prevail this soon after late responses belong to an overload.
AFFECTED_MIN: Final = 10
# The fraction of late or timed-out requests that starts an overload. One slow backend of two stays below it.
START_FRACTION: Final = 0.75
END_FRACTION: Final = 0.5
REJECTED_FRACTION: Final = 0.1
# An overload is severe if the queue has rejected this fraction of the requests for a minute, with no pause.
SEVERE_FRACTION: Final = 1 / 3
MINUTE_S: Final = 60.0
PAUSE_S: Final = 20.0
HELD_PATHS_MAX: Final = 3  # The paths that an alarm names.
HELD_PATH_CHARS_MAX: Final = 40
HELD_MIN: Final = 3  # A path must have been held this often, so that no single client's URL is shown.


def _shorten(path: str) -> str:
    return path if len(path) <= HELD_PATH_CHARS_MAX else f"{path[:HELD_PATH_CHARS_MAX]}..."


class RequestCounts(NamedTuple):
    """An upstream's requests in a period. The `failed` ones include those that the queue has `rejected`."""

    requests: int = 0
    failed: int = 0
    rejected: float = 0.0


class OverloadDetector:
    """
    Moving counts of an upstream's requests for pages.

    Attributes:
        is_backlogged: Requests pile up in the backends.
        is_severe: See `SEVERE_FRACTION`.
        last_minute: The counts of all its requests, including those for assets.
    """

    def __init__(self, history: PageHistory) -> None:
        self.is_backlogged = False
        self.is_severe = False
        self.last_minute = RequestCounts()
        self._periods: deque[tuple[float, RequestCounts]] = deque()  # Of the last minute, by their end.
        self._rejecting_since = self._rejected_at = -inf
        self._history = history
        self._updated_at = -inf
        self._late_at = -inf
        self._counts = dict.fromkeys(("prompt", "late", "timeout", "queue"), 0.0)
        self._too_late = 0.0  # The sampled responses whose clients had left.
        self._failed = self._failed_writes = 0.0
        self._held: dict[str, float] = {}  # By path.

    @property
    def fails_writes(self) -> bool:
        """Whether most failed requests are of a kind that the automatic limit may not hold."""
        return 2 * self._failed_writes > self._failed

    @property
    def held_paths(self) -> tuple[str, ...]:
        """The paths of which the automatic limit has held the most requests."""
        most = Counter(self._held).most_common(HELD_PATHS_MAX)
        return tuple(sorted(_shorten(path) for path, count in most if count >= HELD_MIN))

    @property
    def is_rejecting(self) -> bool:
        """Whether the backends work, but Accord's queue rejects many requests."""
        rejected = self._counts["queue"]
        served = self._counts["prompt"] + self._counts["late"]
        return served >= 1 and rejected >= max(AFFECTED_MIN, REJECTED_FRACTION * (served + rejected))

    def update(self, rows: Sequence[UpstreamSamples], now: float) -> None:
        """Add the workers' samples of the period that ends at the monotonic time `now`."""
        self._count_last_minute(rows, now)
        decay = exp((self._updated_at - now) / WINDOW_S)
        self._updated_at = now
        counts = {kind: count * decay for kind, count in self._counts.items()}
        for sample, weight in weighted_samples(rows):
            if is_working_page(sample):
                counts["late" if self._is_late(sample) else "prompt"] += weight
            elif sample["result"] in counts:
                counts[sample["result"]] += weight
        self._counts = counts
        self._count_causes(rows, decay)
        delayed = counts["late"] + counts["timeout"]
        total = delayed + counts["prompt"]
        # A busy site always has a few late responses.
        if counts["late"] >= max(LATE_RESPONSES_MIN, LATE_FRACTION * total) or (
            self._too_late >= LATE_RESPONSES_MIN
        ):
            self._late_at = now
        if self.is_backlogged:
            self.is_backlogged = delayed >= max(1, END_FRACTION * total)
        elif now - self._late_at <= ONSET_S:
            self.is_backlogged = delayed >= max(AFFECTED_MIN, START_FRACTION * total)

    def _count_causes(self, rows: Sequence[UpstreamSamples], decay: float) -> None:
        too_late = sum(is_working_page(each) and self._is_late(each) for row in rows for each in row["late"])
        # The end of a stall also brings such responses, but others then arrive in time.
        is_serving = any(is_working_page(each) for row in rows for each in row["responses"])
        self._too_late = 0.0 if is_serving else decay * self._too_late + too_late
        self._failed = decay * self._failed + sum(row["failure_count"] for row in rows)
        self._failed_writes = decay * self._failed_writes + sum(row["failed_writes"] for row in rows)
        held = {path: decay * count for path, count in self._held.items() if count >= 1}
        for row in rows:
            for path, count in row["held"].items():
                held[path] = held.get(path, 0.0) + count
        self._held = held

    def _count_last_minute(self, rows: Sequence[UpstreamSamples], now: float) -> None:
        if rows:
            failed = sum(row["failure_count"] for row in rows)
            responses = sum(row["response_count"] for row in rows)
            rejected = sum(weight for each, weight in weighted_samples(rows) if each["result"] == "queue")
            self._periods.append((now, RequestCounts(responses + failed, failed, rejected)))
            if rejected:
                if self._updated_at - self._rejected_at >= PAUSE_S or self._rejected_at == -inf:
                    self._rejecting_since = now
                self._rejected_at = now
        while self._periods and now - self._periods[0][0] >= MINUTE_S:
            self._periods.popleft()
        columns = zip(*(counts for _, counts in self._periods), strict=True)
        total = self.last_minute = RequestCounts(*map(sum, columns))
        self.is_severe = (
            self._rejected_at - self._rejecting_since >= MINUTE_S
            and now - self._rejected_at < PAUSE_S
            and total.rejected >= max(AFFECTED_MIN, SEVERE_FRACTION * total.requests)
        )

    def _is_late(self, sample: RequestSample) -> bool:
        if sample["seconds"] < LATE_S:
            return False
        successes = self._history.get(sample["group"])
        return successes is not None and sample["seconds"] >= LATE_FACTOR * successes.usual_s
