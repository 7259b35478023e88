"""Statistics over a short sliding window: request latency, and failing or slow backends."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from lb.admin import failure_summary as failures
from lb.admin.anomalies import Lately, unlike
from lb.admin.backend_status import look_at
from lb.admin.controller_api import Instance, beside
from lb.admin.middleware import wall_time
from lb.health.ejections import CAUSES
from lb.registry import BackendEntry
from lb.telemetry.metrics import NO_OBSERVATIONS, Histogram, Labels, Reading

TURN_SECONDS: Final = 10.0
TURNS: Final = 3  # The window covers this many intervals, plus the current partial one.
BACKEND, REQUEST = "lb_backend_first_byte_seconds", "lb_request_duration_seconds"

FAILED_MIN: Final = 5  # A backend is failing if it has this many failures,
FAILED_SHARE: Final = 0.1  # and they are at least this fraction of its attempts.
ALONE_MIN: Final = 3  # Lower thresholds apply to a kind of failure
ALONE_SHARE: Final = 0.01  # that no other backend of the upstream has.
SLOW_SECONDS: Final = 1.0  # A backend is slow if its median latency is at least this,
SLOW_TIMES: Final = 5  # and at least this multiple of the fastest backend's.
ANSWERS_MIN: Final = 5  # Minimum number of responses for comparing latency.
TROUBLED_MAX: Final = 50  # Maximum number of problem backends per response.
UNKNOWN_PROXIES: Final = "lb_untrusted_forwarded_total", "listener", "proto"
# Minimum fraction of requests, so that one client forging the header raises no alarm.
UNKNOWN_SHARE: Final = 0.5
FAILURES: Final = CAUSES | {
    "5xx": "it returns 5xx",
    "abandoned": "clients disconnect before it responds",
}

Place = tuple[str, str]  # (upstream, backend key)
NO_FAILURES: Final = Counter[str]()


class CountsAt(NamedTuple):
    """A sample of the counters. `ends` counts each backend's attempts by outcome."""

    latency: Mapping[Labels, Histogram]
    ends: Mapping[tuple[str, ...], float]
    codes: Mapping[tuple[str, ...], float]
    lines_lost: float
    turned_away: float
    proxies: Mapping[tuple[str, ...], float]
    failures: Mapping[tuple[str, ...], float]


NOTHING: Final = CountsAt({}, {}, {}, 0, 0, {}, {})


class Recent:
    """
    The last few samples of the counters, taken `TURN_SECONDS` apart.

    The counters accumulate from startup, so current values such as p99 need the difference between
    two samples.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._pictures: tuple[CountsAt, ...] = (NOTHING,)
        self._slow: dict[Place, str] = {}
        # By upstream; see `neighbours.unlike`.
        self.unlike: Mapping[str, Mapping[str, Mapping[str, str]]] = {}
        # Cached per reading: the problem backends, and each backend's number of attempts.
        self._found: tuple[Reading | None, Mapping[Place, str], Mapping[Place, int]] = None, {}, {}

    @property
    def _older(self) -> CountsAt:
        return self._pictures[0]

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            await beside(self.turn, self._instance)
            await asyncio.sleep(TURN_SECONDS)

    def turn(self, reading: Reading) -> None:
        """Take the next sample, and update the slow and unusual backends."""
        latency: dict[Labels, Histogram] = {(): reading.histogram(REQUEST)}
        for labels in reading.series(BACKEND):
            latency[labels] = reading.histogram(BACKEND, **dict(labels))
        lost = reading.total("lb_access_log_dropped_total")
        codes, proxies = reading.by("lb_requests_total", "code"), reading.by(*UNKNOWN_PROXIES)
        away = _turned_away(reading)
        failed = reading.by(failures.FAILURES, *failures.LABELS)
        picture = CountsAt(latency, _ends(reading), codes, lost, away, proxies, failed)
        # Counts from before the first sample are not recent.
        known = () if self._older is NOTHING else self._pictures[-TURNS:]
        self._pictures = (*known, picture)
        self._slow = dict(_slow(self._older.latency, latency))
        self.unlike = self._compare(self._older, picture)

    def _compare(self, before: CountsAt, now: CountsAt) -> dict[str, dict[str, dict[str, str]]]:
        """Return, by upstream, the backends that differ from the others."""
        tries = dict(_tries(_grown(before.ends, now.ends)))
        upstreams: defaultdict[str, dict[str, Lately]] = defaultdict(dict)
        for name, entry in self._instance.store.registry.upstreams.items():
            for key, backend in entry.backends.items():
                labels = (("upstream", name), ("backend", key))
                took = now.latency.get(labels, NO_OBSERVATIONS)
                half = took.minus(before.latency.get(labels, NO_OBSERVATIONS)).quantile(0.5)
                asked, failed = tries.get((name, key), (0, Counter()))
                weight = self._weight(name, backend)
                upstreams[name][key] = Lately(asked, failed.total(), half, weight)
        return {name: found for name, each in upstreams.items() if (found := unlike(each))}

    def _weight(self, upstream: str, backend: BackendEntry) -> int:
        """Return the weight that set a backend's share for the whole window, or 0 if none did."""
        configured = self._instance.config.upstream.get(upstream)
        if configured is None or configured.balance == "hash" or backend.backup:
            return 0
        seen = look_at(self._instance, upstream, backend)
        since = max(backend.changed.at, seen.since or 0.0) + configured.slow_start
        return backend.weight if seen.usable and since < wall_time() - TURNS * TURN_SECONDS else 0

    def of_requests(self, reading: Reading) -> dict[str, Any]:
        """Return the p50 and p99 request duration, in milliseconds."""
        return self._latency(reading.histogram(REQUEST), ())

    def of_backend(self, reading: Reading, upstream: str, key: str) -> dict[str, Any]:
        """Return a backend's p50 and p99 time to first byte, in milliseconds."""
        labels = (("upstream", upstream), ("backend", key))
        return self._latency(reading.histogram(BACKEND, **dict(labels)), labels)

    def troubled(self, reading: Reading) -> Mapping[Place, str]:
        """Return the failing or slow backends, each with a description."""
        return self._look(reading)[0]

    def _look(self, reading: Reading) -> tuple[Mapping[Place, str], Mapping[Place, int]]:
        made_of, found, asked = self._found
        if made_of is not reading:
            tries = dict(_tries(_grown(self._older.ends, _ends(reading))))
            found = self._slow | dict(_failing(tries))
            asked = {place: count for place, (count, _) in tries.items()}
            self._found = reading, found, asked
        return found, asked

    def unknown_proxies(self, reading: Reading) -> dict[str, float]:
        """
        Return listeners where many requests claim HTTPS from untrusted proxies, with the fraction.
        """
        grown = _grown(self._older.proxies, reading.by(*UNKNOWN_PROXIES))
        shares = {
            name: count / (count + grown.get((name, "nothing"), 0))
            for (name, says), count in grown.items()
            if says == "https"
        }
        return {name: share for name, share in shares.items() if share >= UNKNOWN_SHARE}

    def troubles(self, reading: Reading) -> dict[str, Any]:
        """Return recent worker problems that health checks do not reveal."""
        older = self._older
        codes = _grown(older.codes, reading.by("lb_requests_total", "code"))
        found, tries = self._look(reading)
        off = reading.by("lb_plugin_off", "plugin")
        failed = _grown(older.failures, reading.by(failures.FAILURES, *failures.LABELS))
        requests = int(sum(codes.values()))
        return {
            "accept_paused": int(reading.total("lb_worker_accept_paused")),
            "turned_away": int(_turned_away(reading) - older.turned_away),
            "log_lines_lost": int(reading.total("lb_access_log_dropped_total") - older.lines_lost),
            "plugins_off": sorted(name for (name,), uses in off.items() if uses),
            "requests_lately": requests,
            "errors_lately": int(sum(failed.values())),
            "failures": failures.in_words(failed, requests, tries),
            "backends_in_trouble": [
                {"upstream": upstream, "backend": key, "reason": why}
                for (upstream, key), why in islice(found.items(), TROUBLED_MAX)
                if self._is_there(upstream, key)
            ],
        }

    def _is_there(self, upstream: str, key: str) -> bool:
        """Return whether a backend has not been removed from its upstream."""
        entry = self._instance.store.registry.upstreams.get(upstream)
        return entry is None or key in entry.backends

    def _latency(self, now: Histogram, labels: Labels) -> dict[str, Any]:
        grown = now.minus(self._older.latency.get(labels, NO_OBSERVATIONS))
        return {"p50": millis(grown.quantile(0.5)), "p99": millis(grown.quantile(0.99))}


def _turned_away(reading: Reading) -> float:
    """Return the number of clients rejected by the connection limit."""
    return reading.total("lb_limit_rejections_total", limit="connections")


def _ends(reading: Reading) -> dict[tuple[str, ...], float]:
    """Return attempt counts by (upstream, backend, status class or error kind)."""
    place = "upstream", "backend"
    return {
        **reading.by("lb_backend_requests_total", *place, "code"),
        **reading.by("lb_backend_errors_total", *place, "kind"),
    }


def _grown(
    before: Mapping[tuple[str, ...], float], now: Mapping[tuple[str, ...], float]
) -> dict[tuple[str, ...], float]:
    return {key: more for key, count in now.items() if (more := count - before.get(key, 0)) > 0}


def _tries(
    grown: Mapping[tuple[str, ...], float],
) -> Iterator[tuple[Place, tuple[int, Counter[str]]]]:
    """Yield each backend with its number of attempts and its failure counts by kind."""
    asked: dict[Place, int] = {}
    failed: defaultdict[Place, Counter[str]] = defaultdict(Counter)
    for (upstream, key, end), count in grown.items():
        place = upstream, key
        asked[place] = asked.get(place, 0) + int(count)
        if end in FAILURES:
            failed[place][end] += int(count)
    for place, count in asked.items():
        yield place, (int(count), failed.get(place, NO_FAILURES))


def _failing(tries: Mapping[Place, tuple[int, Counter[str]]]) -> Iterator[tuple[Place, str]]:
    asked_in: Counter[str] = Counter()
    failed_in: Counter[tuple[str, str]] = Counter()
    for (upstream, _), (asked, ends) in tries.items():
        asked_in[upstream] += asked
        for end, count in ends.items():
            failed_in[upstream, end] += count
    for place, (asked, ends) in tries.items():
        failed, upstream = ends.total(), place[0]
        if not failed:
            continue
        [(worst, count)] = ends.most_common(1)
        alone = (
            count == failed_in[upstream, worst]
            and count >= max(ALONE_MIN, ALONE_SHARE * asked)
            and 2 * (asked_in[upstream] - asked) >= asked  # The others need enough traffic too.
        )
        if alone or failed >= max(FAILED_MIN, FAILED_SHARE * asked):
            yield place, f"{failed} of its last {asked} requests failed: {FAILURES[worst]}"


def _slow(
    before: Mapping[Labels, Histogram], now: Mapping[Labels, Histogram]
) -> Iterator[tuple[Place, str]]:
    """Yield backends that are slow relative to their upstream, whose work may just be slow."""
    upstreams: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for labels, histogram in now.items():
        grown = histogram.minus(before.get(labels, NO_OBSERVATIONS))
        if labels and grown.observations >= ANSWERS_MIN:
            (_, upstream), (_, key) = labels
            upstreams[upstream][key] = grown.quantile(0.5) or 0.0
    for upstream, backends in upstreams.items():
        fastest = min(backends.values())
        for key, half in backends.items():
            if half >= max(SLOW_SECONDS, SLOW_TIMES * fastest):
                yield (
                    (upstream, key),
                    f"its median response time is {half:.1f} s; the fastest backend's is "
                    f"{fastest * 1000:.0f} ms",
                )


def millis(seconds: float | None) -> float | None:
    """Convert seconds to milliseconds, rounded for display."""
    return None if seconds is None else round(seconds * 1000, 2)
