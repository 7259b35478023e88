"""What was lately: how long requests took, and which backends fail or are slow."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from lb.control.admin import failures
from lb.control.admin.instance import Instance, beside
from lb.control.admin.neighbours import Lately, unlike
from lb.control.admin.requests import wall_time
from lb.control.admin.seen import look_at
from lb.control.backends.ejections import CAUSES
from lb.registry import BackendEntry
from lb.telemetry.metrics import NO_OBSERVATIONS, Histogram, Labels, Reading

TURN_SECONDS: Final = 10.0
TURNS: Final = 3  # What is shown covers so many, and what has begun.
BACKEND, REQUEST = "lb_backend_first_byte_seconds", "lb_request_duration_seconds"

FAILED_MIN: Final = 5  # Fewer failures are nobody's trouble,
FAILED_SHARE: Final = 0.1  # nor is a smaller part of what a backend was asked,
ALONE_MIN: Final = 3  # unless it alone fails in a way that others, asked as well, do not:
ALONE_SHARE: Final = 0.01  # then so few say that it is the one.
SLOW_SECONDS: Final = 1.0  # Faster than that nobody is called slow,
SLOW_TIMES: Final = 5  # nor is one that takes less than so many times what the fastest takes.
ANSWERS_MIN: Final = 5  # To say anything of its speed.
TROUBLED_MAX: Final = 50  # Backends that one answer names.
UNKNOWN_PROXIES: Final = "lb_untrusted_forwarded_total", "listener", "proto"
UNKNOWN_SHARE: Final = 0.5  # Of who asks: a stranger alone, who makes it up, is nobody's trouble.
FAILURES: Final = CAUSES | {
    "5xx": "it returns 5xx",
    "abandoned": "clients disconnect before it responds",
}

Place = tuple[str, str]  # An upstream and a backend's key.
NO_FAILURES: Final = Counter[str]()


class CountsAt(NamedTuple):
    """What had been counted at one time: `ends` says of each backend's tries how they went."""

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
    The last few pictures of the counters, taken `TURN_SECONDS` apart.

    They count from the start of the instance; a p99 over weeks says nothing about now.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._pictures: tuple[CountsAt, ...] = (NOTHING,)
        self._slow: dict[Place, str] = {}
        self.unlike: Mapping[str, Mapping[str, Mapping[str, str]]] = {}  # By upstream; see there.
        # Made once for each reading: who is in trouble, and how often each was asked.
        self._found: tuple[Reading | None, Mapping[Place, str], Mapping[Place, int]] = None, {}, {}

    @property
    def _older(self) -> CountsAt:
        return self._pictures[0]

    async def run(self) -> None:
        """Take pictures until cancelled."""
        while True:
            await beside(self.turn, self._instance)
            await asyncio.sleep(TURN_SECONDS)

    def turn(self, reading: Reading) -> None:
        """Take the next picture."""
        latency: dict[Labels, Histogram] = {(): reading.histogram(REQUEST)}
        for labels in reading.series(BACKEND):
            latency[labels] = reading.histogram(BACKEND, **dict(labels))
        lost = reading.total("lb_access_log_dropped_total")
        codes, proxies = reading.by("lb_requests_total", "code"), reading.by(*UNKNOWN_PROXIES)
        away = _turned_away(reading)
        failed = reading.by(failures.FAILURES, *failures.LABELS)
        picture = CountsAt(latency, _ends(reading), codes, lost, away, proxies, failed)
        # What was counted before the first picture is not recent.
        known = () if self._older is NOTHING else self._pictures[-TURNS:]
        self._pictures = (*known, picture)
        self._slow = dict(_slow(self._older.latency, latency))
        self.unlike = self._compare(self._older, picture)

    def _compare(self, before: CountsAt, now: CountsAt) -> dict[str, dict[str, dict[str, str]]]:
        """Say of each upstream which of its backends are unlike the others."""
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
        """Return by what its share is due to a backend; 0 if it was not, all the while."""
        configured = self._instance.config.upstream.get(upstream)
        if configured is None or configured.balance == "hash" or backend.backup:
            return 0
        seen = look_at(self._instance, upstream, backend)
        since = max(backend.changed.at, seen.since or 0.0) + configured.slow_start
        return backend.weight if seen.usable and since < wall_time() - TURNS * TURN_SECONDS else 0

    def of_requests(self, reading: Reading) -> dict[str, Any]:
        """Return p50 and p99 of whole requests, in milliseconds."""
        return self._latency(reading.histogram(REQUEST), ())

    def of_backend(self, reading: Reading, upstream: str, key: str) -> dict[str, Any]:
        """Return p50 and p99 of a backend to its first byte, in milliseconds."""
        labels = (("upstream", upstream), ("backend", key))
        return self._latency(reading.histogram(BACKEND, **dict(labels)), labels)

    def troubled(self, reading: Reading) -> Mapping[Place, str]:
        """Return which backends fail or are slow, and how."""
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
        """Return listeners where many speak for others and are not believed, and how many."""
        grown = _grown(self._older.proxies, reading.by(*UNKNOWN_PROXIES))
        shares = {
            name: count / (count + grown.get((name, "nothing"), 0))
            for (name, says), count in grown.items()
            if says == "https"
        }
        return {name: share for name, share in shares.items() if share >= UNKNOWN_SHARE}

    def troubles(self, reading: Reading) -> dict[str, Any]:
        """Return what is wrong in the workers, and shows in no verdict."""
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
        """Whether a backend has not left meanwhile."""
        entry = self._instance.store.registry.upstreams.get(upstream)
        return entry is None or key in entry.backends

    def _latency(self, now: Histogram, labels: Labels) -> dict[str, Any]:
        grown = now.minus(self._older.latency.get(labels, NO_OBSERVATIONS))
        return {"p50": millis(grown.quantile(0.5)), "p99": millis(grown.quantile(0.99))}


def _turned_away(reading: Reading) -> float:
    """Return how many clients found all connections taken, and were told so."""
    return reading.total("lb_limit_rejections_total", limit="connections")


def _ends(reading: Reading) -> dict[tuple[str, ...], float]:
    """Return how tries ended: a class of status, or why there was no answer."""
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
    """Yield of each backend how often it was asked, and how that failed."""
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
            and 2 * (asked_in[upstream] - asked) >= asked  # Else the others show nothing.
        )
        if alone or failed >= max(FAILED_MIN, FAILED_SHARE * asked):
            yield place, f"{failed} of its last {asked} requests failed: {FAILURES[worst]}"


def _slow(
    before: Mapping[Labels, Histogram], now: Mapping[Labels, Histogram]
) -> Iterator[tuple[Place, str]]:
    """Compare backends of one upstream: what all of them take may be what the work takes."""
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
    """Return milliseconds as people read them."""
    return None if seconds is None else round(seconds * 1000, 2)
