"""Runs generated requests through the workers' real samplers and the real detectors, on a simulated clock."""

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from math import ceil, cos, pi
from typing import NamedTuple

from lb.alarms.monitor import NOTIFYING_REFRESH_S
from lb.alarms.upstream_watch import Symptoms, UpstreamWatch
from lb.balance.verdict import has_failed, judge
from lb.http.request_kind import request_kind
from lb.http1.parser import parse_request_head, parse_response_head
from lb.proxy.records.result_sampler import ResultSampler
from lb.telemetry.request_record import Record

DAY_S = 86_400
RESPONSE = parse_response_head(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", None)


class Result(NamedTuple):
    """How a request ends, as in the access log."""

    status: int = 200
    outcome: str = "ok"
    seconds: float = 0.05
    late_s: float = 0.0  # If set, the backend responds after this time, although the client has left.


OK = Result()
ERROR = Result(500)
MISSING = Result(404)
REFUSED = Result(502, "backend_refused")
TIMED_OUT = Result(504, "backend_timeout", 60.0)
ABANDONED = Result(499, "client_closed", 5.0)


class Request(NamedTuple):
    """A request that starts at the time `at`."""

    at: float
    client: str
    target: str
    result: Result = OK
    method: str = "GET"


def steady(
    start: float, end: float, rate: float, make: Callable[[int], tuple[str, str, Result]]
) -> list[Request]:
    """Return `rate` requests per second. `make` turns a number into a client, a target and a result."""
    return [Request(number / rate, *make(number)) for number in range(ceil(start * rate), ceil(end * rate))]


def simulate(
    requests: Iterable[Request], workers: int = 8, watch: UpstreamWatch | None = None
) -> dict[float, Symptoms]:
    """Return the symptoms at the end of each period in which requests have ended."""
    periods = defaultdict(list)
    for each in sorted(requests):
        periods[ceil((each.at + each.result.seconds) / NOTIFYING_REFRESH_S) * NOTIFYING_REFRESH_S].append(
            each
        )
    samplers = [ResultSampler() for _ in range(workers)]
    watch = watch or UpstreamWatch()
    rng = random.Random(0)
    timeline = {}
    for now in sorted(periods):
        for each in periods[now]:
            finish(rng.choice(samplers), each)
        watch.update([row for sampler in samplers for row in sampler.take()], {"shop"}, now)
        timeline[now] = watch.symptoms.get("shop", Symptoms())
    return timeline


def finish(sampler: ResultSampler, request: Request) -> None:
    """Add a request for the upstream `shop` to a sampler, as a worker does."""
    text = f"{request.method} {request.target} HTTP/1.1\r\nHost: a\r\n\r\n"
    head = parse_request_head(text.encode(), None, 8192, 100)
    status, outcome, seconds, late_s = request.result
    record = Record()
    record.upstream_name, record.host, record.client_address = "shop", b"a", request.client
    record.seconds, record.first_byte_s, record.cache = seconds, seconds, ""
    record.failover = ""
    if status == 499 and has_failed(judge(outcome, status, seconds), seconds):
        sampler.add_abandoned(record, head, seconds)
    if late_s:
        record.first_byte_s = late_s
        sampler.add_late(record, head, RESPONSE)
    if outcome == "queue_timeout":
        sampler.add_held(record, request_kind(head.method, head.target))
    sampler.add_finished(record, head, RESPONSE if outcome == "ok" else None, status, outcome)


class HealthySite:
    """A working site with crawlers, missing files, login challenges, stray errors and one broken page."""

    def __init__(self, seed: int) -> None:
        rng = self._rng = random.Random(seed)
        self.workers = rng.choice((1, 2, 8))
        self._visits = int(10 ** rng.uniform(1, 3.4))
        layout = rng.choice(("/item/{}", "/blog/post-{}/", "/index.php?page={}", "/page{}"))
        self._pages = ["/", *(layout.format(each) for each in range(rng.choice((1, 5, 50, 2000))))]
        self._broken = rng.choice(("/report", layout.format(9999), "/?debug=1"))
        self._fault = rng.choice((ERROR, TIMED_OUT, ABANDONED, Result(502, "backend_closed")))
        self._assets = [f"/static/{each}.css" for each in range(rng.choice((0, 2, 8)))]
        self._error_rate = rng.choice((0.0, 0.001, 0.01))
        self._restart_at = rng.uniform(0, DAY_S)

    def day(self) -> Iterator[Request]:
        """Yield the requests of a day, during which the application restarts once."""
        rng = self._rng
        sources = [self._visit] * self._visits + [self._crawl, self._scan, self._repeat_broken_page] * 4
        requests = [each for source in sources for each in source(rng.uniform(0, DAY_S))]
        if monitored := rng.choice(("", "/", "/healthz", self._broken)):
            requests += [self._get(at, "monitor", monitored) for at in range(0, DAY_S, 60)]
        for each in requests:
            yield each._replace(result=REFUSED) if 0 <= each.at - self._restart_at < 15 else each

    def _get(self, at: float, client: str, target: str) -> Request:
        result = Result(seconds=self._rng.lognormvariate(-2.5, 1))
        if target == self._broken:
            result = self._fault
        elif self._rng.random() < self._error_rate:
            result = self._rng.choice((ERROR, ABANDONED))
        return Request(at, client, target, result)

    def _visit(self, at: float) -> Iterator[Request]:
        rng = self._rng
        if rng.random() < cos(2 * pi * at / DAY_S):  # The site is idle at night.
            return
        client = f"visitor {rng.randrange(self._visits)}"
        yield from (self._get(at + 0.2, client, each) for each in self._assets)
        for _ in range(rng.randint(1, 5)):
            page = self._pages[int(len(self._pages) * rng.random() ** 3)]
            if rng.random() < 0.2:
                yield Request(at, client, page, Result(rng.choice((401, 302))))
            yield self._get(at + 0.1, client, self._broken if rng.random() < 0.1 else page)
            yield Request(at + 0.3, client, "/favicon.ico", MISSING)
            at += rng.expovariate(1 / 20)

    def _crawl(self, at: float) -> Iterator[Request]:
        pause_s = self._rng.choice((0.2, 2, 30))
        for number, page in enumerate(self._rng.choices([*self._pages, self._broken], k=200)):
            yield self._get(at + number * pause_s, f"crawler {number % 7}", page)

    def _scan(self, at: float) -> Iterator[Request]:
        yield self._get(at, "scanner", "/")
        result = self._rng.choice((MISSING, ERROR))
        yield from (Request(at + each, "scanner", f"/backup{each}.php", result) for each in range(100))

    def _repeat_broken_page(self, at: float) -> Iterator[Request]:
        pause_s = self._rng.choice((0.2, 10))
        yield self._get(at, "stubborn", self._pages[-1])
        yield from (self._get(at + each * pause_s, "stubborn", self._broken) for each in range(300))
