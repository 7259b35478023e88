"""
`GET /v1/overview`: all the data that the dashboard and `lb top` poll for, in one response.

Clients share a cached response, which is rebuilt once per second, or less often if building it is
slow. For large upstreams it contains the totals and only the requested number of backend rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final, NamedTuple

import orjson
from aiohttp import web

from lb.admin.alarms import Alarms
from lb.admin.backend_status import Seen, look_at
from lb.admin.cluster import group_as_plain
from lb.admin.controller_api import Instance, beside
from lb.admin.member_views import ask_members
from lb.admin.middleware import respond, respond_text
from lb.admin.operations import Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.reads import (
    Views,
    entry_of,
    known_upstream,
    leaving,
    standing_as_plain,
    upstream_names,
)
from lb.admin.recent_stats import TROUBLED_MAX, Recent
from lb.admin.traffic import History, Moment, Span, classes_of, traffic_in
from lb.cluster.status import GroupStanding
from lb.registry import BackendEntry, UpstreamEntry
from lb.telemetry.metrics import Reading

FRESH_SECONDS: Final = 0.9  # Clients poll once per second.
WORK_SHARE: Final = 0.05  # Maximum fraction of time spent rebuilding one kind of response.
# While the state keeps changing, a response that takes longer than this to build may use half of
# the time.
LONG_S: Final = 0.25
ANSWERS_MAX: Final = 16
ROWS: Final = 400  # Default number of backends per response.
ROWS_MAX: Final = 100_000
VIEW_SECONDS_MAX: Final = 2.0

Plain = dict[str, Any]

Make = Callable[[GroupStanding, Reading], Any]  # Builds a response; runs in a thread.


class Wanted(NamedTuple):
    """A backend filter: the upstream ("" for all), a search string and a row limit."""

    upstream: str = ""
    find: str = ""
    rows: int = ROWS


class CachedAnswer:
    """
    A shared response that is queued, being built or complete. `at` is monotonic time.

    `of` is the version of the state that it was built from; a change makes it stale. A queued
    response is never stale, because it reads the state only when its build starts.
    """

    def __init__(self) -> None:
        self.at = 0.0
        self.of: object = None
        self.made: asyncio.Task[Any]
        self.took = 0.0

    def begins(self, now: float, of: object) -> None:
        self.at, self.of = now, of

    def serves(self, now: float, of: object) -> bool:
        """Return whether this response can be reused at time `now` for state version `of`."""
        if not self.made.done():
            return not self.at or self.of == of
        age = now - self.at
        if self.of == of:
            return age < max(FRESH_SECONDS, self.took / WORK_SHARE)
        # Even under constant change, leave the event loop at least half of the time.
        return self.took > LONG_S and age < 2 * self.took


class Overview:
    """Handlers for `/v1/overview` and `/v1/traffic`."""

    def __init__(
        self, instance: Instance, recent: Recent, history: History, alarms: Alarms
    ) -> None:
        self._instance = instance
        self._recent = recent
        self._history = history
        self._alarms = alarms
        self._answers: dict[Wanted | None, CachedAnswer] = {}  # The key None is the summary.
        # Builds run one at a time to keep the event loop responsive. Summaries have their own lock,
        # because other members wait for them.
        self._turns = asyncio.Lock(), asyncio.Lock()
        self._last: list[Moment] = []  # The two latest samples, as baselines for rates.

    @Operation("GET", "/v1/overview", Need.READ, "Overview", takes="upstream find limit view")
    async def get(self, request: web.Request) -> web.Response:
        """Get the data for the dashboard, refreshed once per second; rates are per second."""
        if request.query.get("view") == "cluster":
            return respond({"members": await self._members()})
        if "view" in request.query:
            detail = f'"{request.query["view"]}" is not a valid value for ?view'
            raise ApiProblem("bad-request", detail, "use ?view=cluster")
        wanted = _wanted(request)
        if wanted.upstream:
            known_upstream(self._instance, wanted.upstream)
        text = await self._shared(wanted, partial(self._written, wanted))
        return respond_text(text, 200, {})

    @Operation("GET", "/v1/traffic", Need.READ, "Traffic")
    async def history(self, request: web.Request) -> web.Response:
        """Get this instance's traffic history for the last hour."""
        return respond(
            await beside(
                lambda reading: self._history.to_plain(Moment(monotonic(), reading)), self._instance
            )
        )

    async def summary(self, _: object = None, __: object = None) -> Plain:
        """Peer call: return a few key figures for this instance."""
        summary: Plain = await self._shared(None, self._summed_up)
        return summary

    async def _members(self) -> Views:
        """Collect every member's summary. An unresponsive member has an error entry."""
        own, others = await asyncio.gather(
            self.summary(), ask_members(self._instance, "summary", {}, VIEW_SECONDS_MAX)
        )
        return {self._instance.name: own, **others}

    async def _shared(self, wanted: Wanted | None, make: Make) -> Any:
        """Return the shared response for `wanted`, building it if it is missing or stale."""
        answer = self._answers.get(wanted)
        if answer is None or not answer.serves(monotonic(), self._of()):
            self._answers.pop(wanted, None)
            while len(self._answers) >= ANSWERS_MAX:
                del self._answers[next(iter(self._answers))]
            answer = self._answers[wanted] = CachedAnswer()
            making = self._made(answer, make, self._turns[wanted is None])
            answer.made = asyncio.get_running_loop().create_task(making)
        return await asyncio.shield(answer.made)

    async def _made(self, answer: CachedAnswer, make: Make, turn: asyncio.Lock) -> Any:
        async with turn:
            answer.begins(monotonic(), self._of())
            made = await beside(partial(make, self._instance.group.standing()), self._instance)
            answer.took = monotonic() - answer.at
            return made

    def _of(self) -> object:
        return self._instance.store.registry.revision, self._instance.standing().generation

    def _written(self, wanted: Wanted, group: GroupStanding, reading: Reading) -> str:
        span = self._span(reading)
        instance = self._instance
        names = [wanted.upstream] if wanted.upstream else upstream_names(instance)
        table = _Backends(instance, self._recent, span, wanted, len(names))
        upstreams = [table.upstream(name, entry_of(instance, name)) for name in names]
        plain = {
            **standing_as_plain(instance, group),
            "cluster": group_as_plain(group),
            "revision": instance.store.registry.revision,
            "traffic": traffic_in(span) | self._latency(reading) | self._recent.troubles(reading),
            "alarms": self._alarms.to_plain(group, reading),
            "listeners": list(_listeners(instance, span)),
            "routes": list(_routes(instance, span)),
            "upstreams": upstreams,
        }
        return orjson.dumps(plain).decode()

    def _summed_up(self, _: GroupStanding, reading: Reading) -> Plain:
        instance, span = self._instance, self._span(reading)
        standing = instance.standing()
        backends = 0
        troubled: dict[str, str] = {}
        for name in upstream_names(instance):
            for key, backend in entry_of(instance, name).backends.items():
                seen = look_at(instance, name, backend)
                backends += 1
                if not seen.usable:
                    troubled[f"{name}/{key}"] = seen.why
        return {
            "ready": not instance.unready(),
            "not_ready_reason": instance.unready() or None,
            "started": standing.started,
            "generation": standing.generation,
            "workers": sum(each.up for each in standing.workers),
            "usable": backends - len(troubled),
            "backends": backends,
            "troubled": dict(islice(troubled.items(), TROUBLED_MAX)),
            **traffic_in(span),
            **self._latency(reading),
        }

    def _latency(self, reading: Reading) -> Plain:
        recent = self._recent.of_requests(reading)
        return {"p50_ms": recent["p50"], "p99_ms": recent["p99"]}

    def _span(self, reading: Reading) -> Span:
        """
        Return the interval up to `reading`, from a sample `FRESH_SECONDS` old if there is one.
        """
        now = Moment(monotonic(), reading)
        known = [each for each in (*self._last, self._history.newest) if each is not None]
        old = [each for each in known if now.at - each.at >= FRESH_SECONDS]
        before = max(old, default=min(known, default=now))
        if not self._last or now.at - self._last[-1].at >= FRESH_SECONDS:
            self._last = [*self._last[-1:], now]
        return Span(before, now)


def _wanted(request: web.Request) -> Wanted:
    rows = request.query.get("limit", str(ROWS))
    if not (rows.isascii() and rows.isdigit() and len(rows) < 7 and int(rows) <= ROWS_MAX):
        raise ApiProblem(
            "bad-request",
            f'"{rows[:80]}" is not a valid value for ?limit',
            f"use an integer from 0 to {ROWS_MAX}",
        )
    return Wanted(request.query.get("upstream", ""), request.query.get("find", "")[:80], int(rows))


class _Backends:
    """Builds upstream and backend rows from metric tables that are computed once."""

    def __init__(
        self, instance: Instance, recent: Recent, span: Span, wanted: Wanted, upstreams: int
    ) -> None:
        self._instance, self._recent = instance, recent
        self._reading = span.now.reading
        self._troubled = recent.troubled(self._reading)
        self._find = wanted.find.lower()
        self._rows = max(1, wanted.rows // max(1, upstreams)) if wanted.rows else 0
        both = "upstream", "backend"
        self._rates = span.rates("lb_backend_requests_total", *both)
        self._failing = _failures(span.rates)
        self._counts = self._reading.by("lb_backend_requests_total", *both)
        self._errors = _failures(self._reading.by)
        self._retries = self._reading.by("lb_retries_total", *both)
        self._ejections = self._reading.by("lb_ejections_total", *both)
        self._active = self._reading.by("lb_backend_requests_in_flight", *both)
        self._queue = self._reading.by("lb_queue_length", "upstream")
        self._classes: dict[str, dict[tuple[str, ...], float]] = {}
        for (name, code), rate in span.rates(
            "lb_backend_requests_total", "upstream", "code"
        ).items():
            self._classes.setdefault(name, {})[code,] = rate

    def upstream(self, name: str, entry: UpstreamEntry) -> Plain:
        """Return an upstream's totals and the rows of its requested backends."""
        configured = self._instance.config.upstream.get(name)
        seen = {
            key: look_at(self._instance, name, each, self._troubled.get((name, key), ""))
            for key, each in entry.backends.items()
        }
        found = [
            key
            for key, each in entry.backends.items()
            if self._find in key.lower() or self._find in each.address.lower()
        ]
        if len(found) > self._rows:  # If rows must be dropped, keep the backends with problems.
            found.sort(key=lambda key: (seen[key].usable, not seen[key].why))
        of_all = [(name, key) for key in entry.backends]
        return {
            "name": name,
            "revision": entry.revision,
            "configured": configured is not None,
            "balance": None if configured is None else configured.balance,
            "protocol": None if configured is None else configured.protocol,
            "panic": self._reading.total("lb_upstream_panic", upstream=name) > 0,
            "usable": sum(each.usable for each in seen.values()),
            "all": len(seen),
            "found": len(found),
            **classes_of(self._classes.get(name, {})),
            "queue": int(self._queue.get((name,), 0)),
            "active": int(sum(self._active.get(each, 0) for each in of_all)),
            "errors": int(sum(self._errors.get(each, 0) for each in of_all)),
            "retries": int(sum(self._retries.get(each, 0) for each in of_all)),
            "ejections": int(sum(self._ejections.get(each, 0) for each in of_all)),
            "leaving": list(leaving(self._reading, name, entry)),
            "backends": [
                self._row(name, key, entry.backends[key], seen[key]) for key in found[: self._rows]
            ],
        }

    def _row(self, upstream: str, key: str, backend: BackendEntry, seen: Seen) -> Plain:
        place = upstream, key
        latency = self._recent.of_backend(self._reading, upstream, key)
        return {
            "key": key,
            "address": backend.address,
            "weight": backend.weight,
            "state": backend.state.value,
            "until": backend.until,
            "backup": backend.backup,
            "source": backend.source.value,
            "ttl": backend.ttl,
            "suspect": backend.suspect,
            "revision": backend.revision,
            "forced": self._instance.forced().get(upstream, {}).get(key),
            **seen.to_plain(),
            "unlike": self._recent.unlike.get(upstream, {}).get(key, {}),
            "requests_per_s": round(self._rates.get(place, 0.0), 2),
            "failures_per_s": round(self._failing.get(place, 0.0), 2),
            "requests": int(self._counts.get(place, 0)),
            "errors": int(self._errors.get(place, 0)),
            "retries": int(self._retries.get(place, 0)),
            "ejections": int(self._ejections.get(place, 0)),
            "in_flight": int(self._active.get(place, 0)),
            "p50_ms": latency["p50"],
            "p99_ms": latency["p99"],
        }


def _failures(by: Callable[..., Mapping[tuple[str, ...], float]]) -> dict[tuple[str, ...], float]:
    """Return each backend's failures: failed attempts plus 5xx responses."""
    failures = dict(by("lb_backend_errors_total", "upstream", "backend"))
    for (*place, code), count in by(
        "lb_backend_requests_total", "upstream", "backend", "code"
    ).items():
        if code == "5xx":
            failures[*place,] = failures.get((*place,), 0.0) + count
    return failures


def _listeners(instance: Instance, span: Span) -> Iterator[Plain]:
    reading = span.now.reading
    codes = span.rates("lb_requests_total", "listener", "code")
    bytes_in = span.rates("lb_request_bytes_total", "listener")
    bytes_out = span.rates("lb_response_bytes_total", "listener")
    http2 = span.rates("lb_http2_streams_total", "listener")
    for name, listener in instance.config.listener.items():
        yield {
            "name": name,
            "addresses": list(listener.address),
            "tls": bool(listener.tls),
            "connections": int(reading.total("lb_connections", listener=name)),
            "connections_max": listener.limits.connections,
            "refused": int(reading.total("lb_connections_refused_total", listener=name)),
            "limited": int(reading.total("lb_limit_rejections_total", listener=name)),
            **classes_of({key: rate for key, rate in codes.items() if key[0] == name}),
            "http2": round(http2.get((name,), 0.0), 2),
            "bytes_in": round(bytes_in.get((name,), 0.0)),
            "bytes_out": round(bytes_out.get((name,), 0.0)),
        }


def _routes(instance: Instance, span: Span) -> Iterator[Plain]:
    """Yield a row per route, and a row per upstream for traffic that matched no route."""
    codes: dict[tuple[str, str], dict[tuple[str, ...], float]] = {}
    for key, rate in span.rates("lb_requests_total", "route", "upstream", "code").items():
        name, upstream, _ = key
        codes.setdefault((name, "" if name else upstream), {})[key] = rate
    kept = kept_in(span)
    known = instance.config.route
    loose = sorted(upstream for name, upstream in codes if not name)
    rows = [(name, "") for name in known] + [("", upstream) for upstream in loose]
    for name, upstream in rows:
        route = known.get(name)
        labels = {"route": name} | ({} if name else {"upstream": upstream})
        yield {
            "name": name,
            "to": route.targets() if route is not None else [upstream] if upstream else [],
            **classes_of(codes.get((name, upstream), {})),
            "kept": kept.get(name, 0.0),
            **span.latency(**labels),
        }


def kept_in(span: Span) -> dict[str, float]:
    """Return the requests per second served from the cache, by route."""
    found: dict[str, float] = {}
    for (route, result), rate in span.rates("lb_cache_requests_total", "route", "result").items():
        if result in ("hit", "collapsed", "stale"):
            found[route] = round(found.get(route, 0.0) + rate, 2)
    return found
