"""
The runtime state of one upstream in one worker.

This module combines load balancing, concurrency limits and their queue, outlier detection, slow
start and draining. Every `now` argument is monotonic time in seconds.

A `LiveEndpoint` survives config changes. Its pool, counters and latency estimate last for as long
as it is in the snapshot, and after that until its last request ends.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections import OrderedDict, deque
from collections.abc import Collection, Container, Mapping, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance import Balancer, make
from lb.balance.attribution import Blame
from lb.balance.health import eligible
from lb.balance.missed_deadlines import MissedDeadlines
from lb.balance.outlier import UNSAFE_AFTER_S, Ejection, is_outlier
from lb.balance.retry import RetryBudget
from lb.balance.slow_start import warm_weights
from lb.model import (
    BY_HOST,
    FAILING,
    HTTPS,
    Endpoint,
    Health,
    Outlier,
    State,
    Upstream,
    UpstreamTls,
    server_name_of,
)
from lb.net.tls import HTTP2, client_context
from lb.proxy.backends.ejections import EjectionReporter
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.http1_pool import Http1Pool
from lb.proxy.backends.http2_pool import Http2Pool
from lb.proxy.backends.pool import Pool
from lb.proxy.backends.preferred import Preferable
from lb.proxy.sockets.deadlines import NEVER, Deadlines
from lb.telemetry.metrics import Meters

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange

QUEUE_MAX: Final = 100_000  # hard limit on queued requests, regardless of the config
WARM_EVERY_S: Final = 1.0  # interval between weight updates during slow start
REPORT_EVERY_S: Final = 0.5  # minimum interval between outlier reports for an endpoint
USUAL_OF: Final = 16  # approximate number of responses in the moving average of latency
COUNTED_AT_ONCE: Final = 25  # new endpoints whose metric series are allocated per batch


class Waiting:
    """A request that is queued because all endpoints are at their concurrency limit."""

    __slots__ = ("deadline", "exchange", "key")

    def __init__(self, exchange: RunningExchange, key: bytes, deadline: float) -> None:
        self.exchange = exchange
        self.key = key
        self.deadline = deadline

    def on_deadline(self, now: float) -> None:
        """Fail the request, because `limits.queue_timeout` has expired."""
        self.exchange.queue_timed_out()


class LiveUpstream:
    """Selects endpoints by load balancing policy, health and state. `install` updates it."""

    def __init__(
        self,
        name: str,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        meters: Meters,
        rng: random.Random,
        workers: int = 1,
        reporter: EjectionReporter | None = None,
    ) -> None:
        self.name = name
        self.balancers: Mapping[str, type[Balancer[LiveEndpoint]]] = {}  # provided by plugins
        self.ejections: Mapping[str, Ejection] = {}
        self.trials: list[LiveEndpoint] = []  # ejected endpoints that are due a trial request
        self._ejected: list[LiveEndpoint] = []
        self.unfit: set[LiveEndpoint] = set()  # endpoints that just stopped taking new requests
        self._reporter = reporter or EjectionReporter(0, rng)
        self._begun = False
        self._warming: dict[LiveEndpoint, float] = {}  # when each one's slow start began
        self._warm_at = NEVER
        self._workers = workers
        self._limit = 0  # concurrent requests per endpoint in this worker; 0 means no limit
        self._full: set[LiveEndpoint] = set()
        self._usual_s = 0.0  # moving average of latency, for latency-based balancers
        self.has_pages = False  # The upstream has served a response that was not gRPC.
        self._failed_at: set[LiveEndpoint] = set()  # endpoints with `failed_places`
        # Bounded by `limits.queue` and QUEUE_MAX. An OrderedDict allows removal from the middle.
        self._queue: OrderedDict[Waiting, None] = OrderedDict()
        self.policy = Upstream(name)
        self.budget = RetryBudget(self.policy.retries.budget)
        self.missed = MissedDeadlines()
        self.active = 0
        self.expected = 0  # requests with plugin hooks, which may not be in `active` yet
        self.panicking = False
        self._loop = loop
        self._deadlines = deadlines
        self._meters = meters
        self._rng = rng
        self._endpoints: dict[tuple[str, str], LiveEndpoint] = {}
        self._usable: Sequence[LiveEndpoint] = ()
        self._preferable: Preferable | None = None  # Built when a plugin first needs it.
        self._uncounted: deque[LiveEndpoint] = deque()  # awaiting `begin_to_count`
        self._leaving: set[LiveEndpoint] = set()
        self._queue_length = meters.gauge("lb_queue_length", upstream=name)
        self._panic = meters.gauge("lb_upstream_panic", upstream=name)
        self.balancer: Balancer[LiveEndpoint] = make("round_robin", (), rng)
        self._tls: tuple[tuple[UpstreamTls, str], ssl.SSLContext] | None = None

    def install(
        self,
        policy: Upstream,
        endpoints: Sequence[Endpoint],
        verdicts: Mapping[str, Health],
        material: Mapping[str, bytes],
        ejections: Mapping[str, Ejection] | None = None,
    ) -> None:
        """
        Apply a config snapshot, preserving balancer positions, pools and counters.

        Args:
            policy: The upstream's settings.
            endpoints: All of its endpoints. Any others start to drain.
            verdicts: Health status, by endpoint ID.
            material: The certificates that `policy.tls` refers to.
            ejections: Outlier ejections by endpoint ID, or None if they are unchanged.
        """
        self.policy = policy
        self.host_header, self.passed_over = policy.host_header, policy.retries.statuses
        self.plain = policy.via and not policy.underscores_in_headers
        self.budget.share = policy.retries.budget
        self._limit = -(-policy.limits.requests_per_backend // self._workers)
        now = monotonic()
        before, self._endpoints = self._endpoints, {}
        unknown = Health.CHECKING if policy.checked else Health.UNCHECKED
        names = {(each.key, each.host) for each in endpoints if each.state is State.ACTIVE}
        leaving = {(live.key, live.address): live for live in self._leaving}
        for endpoint in endpoints:
            if not endpoint.address:
                continue  # Its DNS name does not currently resolve.
            place = endpoint.key, endpoint.address
            known = before.pop(place, None)
            if known is None and (known := leaving.get(place)) is not None:
                known.cold = True
            live = self._adopt(known, endpoint)
            self._speak(live)
            live.pool.configure(policy)
            if endpoint.address.startswith(HTTPS):
                context = self._context(policy.tls, material)
                by_host, name = policy.tls.name == BY_HOST, policy.tls.name
                if by_host or not name:
                    name = server_name_of(endpoint.address, endpoint.host)
                live.pool.secure(context, name, by_host=by_host)
            live.health = verdicts.get(live.id, unknown) if policy.checked else unknown
            self._endpoints[endpoint.key, endpoint.address] = live
            if endpoint.state is not State.ACTIVE:
                live.leave(now, policy.drain)
                self._leaving.add(live)
            else:
                live.stay()
                self._leaving.discard(live)
        self._full = {live for live in self._endpoints.values() if 0 < self._limit <= live.running}
        self._leaving.update(before.values())
        for gone in self._leaving:
            if (gone.key, gone.address) not in self._endpoints:
                # Many DNS servers return only a subset of the addresses at a time. An omitted
                # address is probably healthy, so its requests get no drain deadline.
                only_dns = gone.host and (gone.key, gone.host) in names
                gone.leave(now, None if only_dns else policy.drain)
        self._count_some()
        self._take_ejections(self.ejections if ejections is None else ejections)
        self._balance(now)
        self._begun = True

    def eject(self, ejections: Mapping[str, Ejection]) -> None:
        """Replace the set of ejected endpoints, and rebuild the balancer."""
        self._take_ejections(ejections)
        self._balance(monotonic())

    def cut(self, key: str) -> None:
        """Abort the in-flight requests of a draining backend at the next tick."""
        for live in self._leaving:
            if live.key == key:
                live.leaves_at = 0.0

    def pick(self, tried: Collection[LiveEndpoint], key: bytes, now: float) -> LiveEndpoint | None:
        """Select an endpoint that is below its limit and not in `tried`, or return None."""
        if self._full:
            tried = self._full.union(tried) if tried else self._full
        return self.balancer.pick(tried, key, now)

    def pick_ejected(self, tried: Collection[LiveEndpoint]) -> LiveEndpoint | None:
        """Return an ejected endpoint as a last resort, since it may have recovered, or None."""
        out = (live for live in self._ejected if live.may_serve and live.full_weight)
        return next((live for live in out if live not in tried and live not in self._full), None)

    def pick_trial(self, now: float, *, safe: bool) -> LiveEndpoint | None:
        """
        Return an ejected endpoint for a trial request, which decides whether it is restored.

        `trials` must not be empty. `safe` means that the request can be retried. Other requests get
        None until `UNSAFE_AFTER_S` after the ejection has expired.
        """
        live = self.trials[0]
        assert live.ejection is not None, (
            "internal error: trial request to a backend that is not ejected"
        )
        if not safe and now < live.ejection.until + UNSAFE_AFTER_S:
            return None
        del self.trials[0]
        live.trying = True
        return live

    def judge(self, live: LiveEndpoint, blame: Blame, cause: str, now: float) -> None:
        """Report the result of an attempt to outlier detection."""
        if blame is Blame.WELL:
            self._is_well(live, now)
        elif blame is not Blame.NOBODY:
            live.in_a_row += 1
            if blame is Blame.BACKEND:
                self._count_failure(live, cause, now)

    def _is_well(self, live: LiveEndpoint, now: float) -> None:
        ejection = live.ejection
        if ejection is None:
            live.failures.clear()
            live.in_a_row = 0
        elif now >= ejection.until and now >= live.next_report_at:
            live.next_report_at = now + REPORT_EVERY_S
            self._reporter.returned(self, live.id)

    def _count_failure(self, live: LiveEndpoint, cause: str, now: float) -> None:
        """Count a failure. Report an outlier after too many in a row, or after a failed trial."""
        enough = is_outlier(live.failures, now, self.policy.outlier)
        ejection = live.ejection
        if ejection is not None:
            enough = now >= ejection.until
        if enough and now >= live.next_report_at:
            live.next_report_at = now + REPORT_EVERY_S
            self._reporter.found(self, live.id, cause)

    @property
    def rule(self) -> Outlier:
        """The outlier detection settings."""
        return self.policy.outlier

    def pool(self) -> dict[str, bool]:
        """Map the ID of each active endpoint with a non-zero weight to whether it is healthy."""
        return {
            live.id: live.health not in FAILING
            for live in self._endpoints.values()
            if live.state is State.ACTIVE and live.full_weight
        }

    def usable_keys(self) -> tuple[str, ...]:
        """Return the keys of the backends that may take a request that prefers them."""
        able = self._able().endpoints
        return tuple(dict.fromkeys(live.key for live in able if live not in self._full))

    def usable_names(self) -> tuple[str, ...]:
        """Return the names of the endpoints that may take a request that prefers them."""
        able = self._able()
        if not self._full:
            return able.names
        return tuple(live.name for live in able.endpoints if live not in self._full)

    def usable(
        self, name: str, barred: Collection[LiveEndpoint], key: bytes, now: float
    ) -> LiveEndpoint | None:
        """Return an endpoint for a request that prefers `name`, or None if none may take it."""
        return self._able().pick(name, self._full.union(barred) if barred else self._full, key, now)

    def serves(self, live: LiveEndpoint) -> bool:
        """Whether `live` may still take requests from clients that are pinned to it."""
        known = self._endpoints.get((live.key, live.address)) is live
        return known and live.may_serve and live.ejection is None

    def endpoints_of(self, keys: Container[str]) -> list[LiveEndpoint]:
        """Return the endpoints that are in `keys` by their own name or their backend's key."""
        return [live for live in self._endpoints.values() if live.key in keys or live.name in keys]

    def take(self, endpoint: LiveEndpoint) -> None:
        """Count the start of an attempt. Pair this with `give_back` or `keep_place`."""
        endpoint.in_flight += 1
        if not endpoint.counts:
            endpoint.begin_to_count(self.name, self._meters)
        if self._limit and endpoint.running >= self._limit:
            self._full.add(endpoint)
        if self.balancer.counts:
            self.balancer.on_request_start(endpoint)

    def give_back(self, endpoint: LiveEndpoint, seconds: float, now: float) -> None:
        """
        Count the end of an attempt in which the endpoint was not at fault.

        `seconds` is the time to first byte, for latency-based balancers, or 0 if it is unknown.
        """
        endpoint.in_flight -= 1
        balancer = self.balancer
        if balancer.counts:
            balancer.on_request_end(endpoint)
        if seconds and balancer.observes:
            balancer.observe(endpoint, seconds, now)
            usual = self._usual_s or seconds
            self._usual_s = usual + (seconds - usual) / USUAL_OF
        if self._full:
            self._look_for_room(endpoint)

    def keep_place(self, endpoint: LiveEndpoint, seconds: float, now: float) -> None:
        """End a failed attempt. It temporarily still counts as load. See `failed_places`."""
        endpoint.failed_places.keep(endpoint.in_a_row, now)
        self._failed_at.add(endpoint)
        if self.balancer.observes and self._usual_s:  # A penalty needs a baseline latency.
            self.balancer.observe(endpoint, max(seconds, endpoint.latency, self._usual_s), now)
        if self._full:
            self._look_for_room(endpoint)

    def _free_places(self, now: float) -> None:
        for live in tuple(self._failed_at):
            live.in_flight -= live.failed_places.free(live.in_a_row, now)
            if self.balancer.counts:
                self.balancer.on_request_end(live)
            if not live.failed_places.count:
                self._failed_at.discard(live)

    def _look_for_room(self, endpoint: LiveEndpoint) -> None:
        if endpoint.running < self._limit:
            self._full.discard(endpoint)
            if self._queue:
                self._loop.call_soon(self._admit)

    def wait(self, exchange: RunningExchange, key: bytes, now: float) -> Waiting | None:
        """Queue a request. Return None if no endpoint is at its limit or the queue is full."""
        limits = self.policy.limits
        most = min(-(-limits.queue // self._workers), QUEUE_MAX)
        if not self._full or len(self._queue) >= most:
            return None
        place = Waiting(exchange, key, now + limits.queue_timeout)
        self._queue[place] = None
        self._deadlines.watch(place)
        return place

    def leave_queue(self, place: Waiting) -> None:
        """Remove a request from the queue."""
        del self._queue[place]
        place.deadline = NEVER  # Its deadline may already be due in the current tick.
        self._deadlines.forget(place)

    def _admit(self) -> None:
        """Assign endpoints with free capacity to queued requests, in FIFO order."""
        now = monotonic()
        while self._queue:
            place = next(iter(self._queue))
            exchange = place.exchange
            endpoint = self.pick(exchange.barred, place.key, now)
            if endpoint is None:
                return
            self.take(endpoint)
            exchange.admitted(endpoint, now)

    @property
    def keys(self) -> set[str]:
        """The backend keys of all endpoints, including those that are draining."""
        return {live.key for live in (*self._endpoints.values(), *self._leaving)}

    @property
    def connections(self) -> int:
        """The number of open backend connections."""
        return sum(live.pool.idle_count + live.pool.busy_count for live in self._endpoints.values())

    def drop_idle(self) -> None:
        """Close connections that were not used recently, to free file descriptors."""
        for live in self._endpoints.values():
            live.pool.drop_unused()

    def leave(self) -> None:
        """Drain all endpoints of a removed upstream. Requests already routed here are served."""
        self.unfit.update(self._usable)  # Their health is no longer checked.
        for live in self._endpoints.values():
            live.leave(monotonic(), self.policy.drain)
        self._leaving.update(self._endpoints.values())

    def on_tick(self, now: float) -> tuple[list[LiveEndpoint], list[LiveEndpoint]]:
        """Update gauges and timers. Return the endpoints past `drain.force` and `drain.soft`."""
        self._meters.view[self._queue_length] = len(self._queue)
        self._count_some()
        if self._failed_at:
            self._free_places(now)
        overdue, asked = [], []
        for live in self._endpoints.values():
            live.show()
        for live in tuple(self._leaving):
            live.show()
            if live.soft_at <= now:
                asked.append(live)
                live.soft_at = NEVER
            if live.leaves_at <= now:
                overdue.append(live)
                live.leaves_at = NEVER
            if not live.running and (live.key, live.address) not in self._endpoints:
                self._leaving.discard(live)
        if self._ejected:
            self._look_for_trials(now)
        if now >= self._warm_at:
            self._balance(now)
        return overdue, asked

    # Internal helpers.

    def _able(self) -> Preferable:
        """
        Return the usable endpoints, plus those of weight 0, which still serve sticky sessions.
        """
        able = self._preferable
        if able is None:
            finishing = [
                live
                for live in self._endpoints.values()
                if not live.full_weight and live.may_serve and live.ejection is None
            ]
            able = Preferable([*self._usable, *finishing], self.policy.balance, self._rng)
            self._preferable = able
        return able

    def _count_some(self) -> None:
        """Allocate metrics for one batch of endpoints. Others wait for a tick or a request."""
        for _ in range(min(COUNTED_AT_ONCE, len(self._uncounted))):
            self._uncounted.popleft().begin_to_count(self.name, self._meters)

    def _balance(self, now: float) -> None:
        """Rebuild the balancer from the currently eligible endpoints and their weights."""
        for live in self._endpoints.values():
            live.weight = live.full_weight
        judged = [(live, live.health) for live in self._endpoints.values()]
        before = set(self._usable)
        usable, self.panicking = eligible(
            judged, self.policy.panic_threshold, self._ejected, before
        )
        self._meters.view[self._panic] = self.panicking
        self._warm_at = NEVER
        if self.policy.slow_start and self.policy.balance != "hash":
            self._warm(usable, now)
        if usable:
            self.unfit.update(before.difference(usable))
        self._usable, self._preferable = usable, None
        self.balancer = make(self.policy.balance, usable, self._rng, self.balancer, self.balancers)
        if self._queue:
            self._loop.call_soon(self._admit)  # The change may have added capacity.

    def _warm(self, usable: Sequence[LiveEndpoint], now: float) -> None:
        """Apply slow start: reduce the weight of new and recovered endpoints."""
        window = self.policy.slow_start
        before, self._warming = self._warming, {}
        ages = {}
        for index, live in enumerate(usable):
            if live.health in FAILING or live.ejection is not None:
                continue  # It is in use only as a last resort, and has not recovered.
            since = now if live.cold and live.health is not Health.CHECKING else before.get(live)
            if since is not None and now - since < window:
                live.cold = False
                self._warming[live] = since
                ages[index] = now - since
        weights, warming = warm_weights([live.full_weight for live in usable], ages, window)
        for live, weight in zip(usable, weights, strict=True):
            live.weight = weight
        if warming:
            self._warm_at = now + WARM_EVERY_S

    def _take_ejections(self, ejections: Mapping[str, Ejection]) -> None:
        self.ejections = ejections
        self._ejected, self.trials = [], []
        for live in self._endpoints.values():
            ejection = ejections.get(live.id)
            if ejection != live.ejection:
                self._change_ejection(live, ejection)
            if ejection is not None:
                self._ejected.append(live)
            if ejection is not None or live.health in FAILING or live.leaves_at < NEVER:
                live.cold = True

    def _change_ejection(self, live: LiveEndpoint, ejection: Ejection | None) -> None:
        before, live.ejection = live.ejection, ejection
        live.trying = False
        if ejection is None:
            live.failures.clear()
            live.in_a_row = 0
            return
        live.in_a_row = max(live.in_a_row, 1)
        if before is not None and before.since == ejection.since:
            return
        live.pool.drop_idle()
        if ejection.slot == self._reporter.slot and self._begun:
            live.begin_to_count(self.name, self._meters)
            self._meters.view[live.ejections[ejection.cause]] += 1

    def _look_for_trials(self, now: float) -> None:
        """List the ejected endpoints that are due a trial request."""
        self.trials = []
        for live in self._ejected:
            if live.trying and not live.running:
                live.trying = False  # The trial was inconclusive, for example if the client left.
            ejection, able = live.ejection, live.may_serve and not live.trying
            if able and ejection is not None and ejection.trial_due(self._reporter.slot, now):
                self.trials.append(live)

    def _context(self, policy: UpstreamTls, material: Mapping[str, bytes]) -> ssl.SSLContext:
        """Return the TLS client context. It is rebuilt only if the settings have changed."""
        key = policy, self.policy.protocol
        if self._tls is None or self._tls[0] != key:
            ca = material.get(policy.ca, b"") if policy.ca else None
            pair = material[policy.certificate] if policy.certificate else b""
            context = client_context(verify=policy.verify, authorities=ca, pair=pair)
            if self.policy.protocol == HTTP2:
                context.set_alpn_protocols([HTTP2])
            self._tls = key, context
        return self._tls[1]

    def _adopt(self, live: LiveEndpoint | None, endpoint: Endpoint) -> LiveEndpoint:
        if live is None:
            live = LiveEndpoint(endpoint, self._pool(endpoint.address))
            live.cold = self._begun
            self._uncounted.append(live)
            return live
        live.adopt(endpoint)
        return live

    def _pool(self, address: str) -> Pool:
        kind = Http2Pool if self.policy.protocol == HTTP2 else Http1Pool
        return kind(address, self._loop, self._deadlines, self._rng)

    def _speak(self, live: LiveEndpoint) -> None:
        """Replace an endpoint's pool if the upstream's protocol has changed."""
        if isinstance(live.pool, Http2Pool) != (self.policy.protocol == HTTP2):
            live.pool.close_idle()
            live.pool = self._pool(live.address)
