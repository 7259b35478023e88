"""
A worker's slow requests, its sample of request time by path, and the buffers for `lb tail`.

The request path adds each duration to `unsampled_s`, and calls `add` only once that sum reaches
`due_s`. This selects every slow request, and one fast request per `SLOW_S` of request time. While
someone follows the requests, `due_s` is negative, so that every request is selected.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from heapq import nlargest
from itertools import chain
from typing import Final

from lb.ipc.worker_messages import RequestFilter, RequestListQuery
from lb.ipc.worker_reports import (
    PATHS_MAX,
    SLOW_S,
    SLOW_WINDOW_S,
    TAIL_LEASE_S,
    TAIL_REQUESTS_MAX,
    TAILS_MAX,
    PathTime,
)
from lb.net.cidr import ClientNetworks
from lb.proxy.records.recent_requests import RECENT_MAX
from lb.telemetry.request_record import Record, delays_of
from lb.telemetry.request_timing import DELAY_MIN_S
from lb.telemetry.slow_paths import TimeSample, time_by_path

# Slow requests are retained by duration, so that many slightly slow ones cannot displace the worst.
DURATION_CLASSES_S: Final[tuple[float, ...]] = (SLOW_S, 0.3, 1.0, 3.0, 10.0)
SLOW_MAX: Final = 100  # Per duration class.
SAMPLE_PERIODS_MAX: Final = 5  # The window is sampled in periods, which expire one at a time.
DELAYED_MAX: Final = 2 * RECENT_MAX  # Outlasts the access log lines, which do not include the delays.


class RequestMatcher:
    """A `RequestFilter`, prepared for testing many requests."""

    def __init__(self, wanted: RequestFilter) -> None:
        self._wanted = wanted
        self._statuses = frozenset(wanted.status.split(","))
        try:
            self._clients = ClientNetworks([wanted.client] if wanted.client else [])
        except ValueError:  # The admin API rejects it, but another member's call might not.
            self._clients = ClientNetworks([])

    def matches(self, record: Record) -> bool:
        """Whether a finished request meets all conditions."""
        wanted = self._wanted
        if record.seconds < wanted.min_duration_s:
            return False
        if wanted.site not in ("", record.site_name) or wanted.route not in ("", record.route_name):
            return False
        if wanted.status and self._statuses.isdisjoint((str(record.status), f"{record.status // 100}xx")):
            return False
        if wanted.backend and not any(wanted.backend in (each[0], each[3]) for each in record.tries):
            return False
        return not wanted.client or record.client_address in self._clients


class Tail:
    """The requests that one `lb tail` has not fetched yet. `started` and `expires` are Unix times."""

    def __init__(self, wanted: RequestFilter, now: float) -> None:
        self.matcher = RequestMatcher(wanted)
        self.records: deque[Record] = deque(maxlen=TAIL_REQUESTS_MAX)
        self.matched = 0  # Includes the requests that were fetched or dropped.
        self.started = now
        self.expires = now


class RequestMonitor:
    """Retains the finished requests that operators may ask for. Every `now` is a Unix time."""

    def __init__(self) -> None:
        self.unsampled_s = 0.0
        self.due_s = SLOW_S
        self._slow: list[deque[Record]] = [deque(maxlen=SLOW_MAX) for _ in DURATION_CLASSES_S]
        self._delayed: deque[Record] = deque(maxlen=DELAYED_MAX)
        self._sample = TimeSample(SLOW_S)
        self._samples: deque[TimeSample] = deque([self._sample], maxlen=SAMPLE_PERIODS_MAX)
        self._period = 0
        self.tails: dict[tuple[str, str, RequestFilter], Tail] = {}

    def add(self, record: Record, attempt_offset_s: float, *, long_lived: bool) -> None:
        """
        Take a request whose duration has been added to `unsampled_s`.

        Args:
            attempt_offset_s: The time from the start of the request to that of its last attempt.
            long_lived: Whether it was a tunnel or a stream, which is never slow.
        """
        seconds = record.seconds
        if record.delays is not None or (seconds >= SLOW_S and attempt_offset_s >= DELAY_MIN_S):
            delays_of(record).attempt_offset_s = attempt_offset_s
            self._delayed.append(record)
        if self.tails:
            self.offer_to_tails(record)
        if seconds >= SLOW_S:
            self.unsampled_s -= seconds
            if not long_lived:
                at = len(DURATION_CLASSES_S) - 1
                while seconds < DURATION_CLASSES_S[at]:
                    at -= 1
                self._slow[at].append(record)
                self._sample.add(record, seconds)
        elif self.unsampled_s >= SLOW_S:
            self.unsampled_s -= SLOW_S
            if seconds > 0 and not long_lived:
                self._sample.add(record, SLOW_S)

    def offer_to_tails(self, record: Record) -> None:
        """Buffer a finished request or TCP connection for each tail whose filter it matches."""
        for tail in self.tails.values():
            if tail.matcher.matches(record):
                tail.matched += 1
                tail.records.append(record)

    def on_tick(self, now: float) -> None:
        """Start a new sampling period if one is due, and end the tails that are no longer polled."""
        period = int(now * SAMPLE_PERIODS_MAX / SLOW_WINDOW_S)
        if period != self._period:
            self._period = period
            self._sample = TimeSample(SLOW_S)
            self._samples.append(self._sample)
        if self.tails:
            # The lower bound ends a tail even if the clock has been set back.
            self.tails = {
                key: tail for key, tail in self.tails.items() if 0 < tail.expires - now < 2 * TAIL_LEASE_S
            }
            if not self.tails:
                self.due_s = SLOW_S

    def forget_delayed_before(self, ended: float) -> None:
        """Drop the delayed requests that ended before the Unix time `ended`."""
        while self._delayed and self._delayed[0].ended < ended:
            self._delayed.popleft()

    def poll_tail(self, query: RequestListQuery, now: float) -> Tail | None:
        """Start a tail or extend its lease. Return None if there are too many others."""
        key = query.token, query.follower, query.wanted
        tail = self.tails.get(key)
        if tail is None:
            if len(self.tails) >= TAILS_MAX and not self._make_room_for(query.token):
                return None
            tail = self.tails[key] = Tail(query.wanted, now)
            self.due_s = -1.0
        tail.expires = now + TAIL_LEASE_S
        return tail

    def _make_room_for(self, token: str) -> bool:
        """End the newest tail of the token that has the most, if it has at least two more than `token`."""
        counts = Counter(key[0] for key in self.tails)
        busiest, count = counts.most_common(1)[0]
        if count < counts[token] + 2:
            return False
        del self.tails[[key for key in self.tails if key[0] == busiest][-1]]
        return True

    def slow_requests(self, now: float) -> list[Record]:
        """Return the retained slow requests of the last `SLOW_WINDOW_S`."""
        return [each for each in chain.from_iterable(self._slow) if each.ended > now - SLOW_WINDOW_S]

    def slow_paths(self, matches: Callable[[Record], bool]) -> list[PathTime]:
        """Return the paths on which the matching requests spent the most time."""
        samples = [item for sample in self._samples for item in sample.items if matches(item[0])]
        rows = [
            PathTime(route=route, path=path, total_s=seconds, requests=requests)
            for (route, path), (seconds, requests) in time_by_path(samples).items()
        ]
        return nlargest(PATHS_MAX, rows, key=lambda each: each["total_s"])

    def retained(self) -> Iterator[Record]:
        """Yield the requests that were slow or delayed, possibly twice."""
        return chain(self._delayed, *self._slow)
