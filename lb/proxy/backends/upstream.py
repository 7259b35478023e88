"""
One upstream live in one worker: who takes traffic now, and what is known of each endpoint.

A `LiveEndpoint` outlives editions: its pool, counts and latency stay as long as some edition
has it, and until its last exchange ends after that.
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
from lb.balance.blame import Blame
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
from lb.pem import HTTP2, client_context
from lb.proxy.backends.ejections import EjectionReporter
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.http1_pool import Http1Pool
from lb.proxy.backends.http2_pool import Http2Pool
from lb.proxy.backends.pool import Pool
from lb.proxy.backends.preferable import Preferable
from lb.proxy.sockets.deadlines import NEVER, Deadlines
from lb.telemetry.metrics import Meters

if TYPE_CHECKING:
    from lb.proxy.running import RunningExchange

QUEUE_MAX: Final = 100_000  # requests that wait, whatever the file says
WARM_EVERY_S: Final = 1.0  # weights of who has just come are looked at so often
REPORT_EVERY_S: Final = 0.5  # the same thing of the same endpoint
USUAL_OF: Final = 16  # answers, about
COUNTED_AT_ONCE: Final = 25  # new endpoints whose series are made in one turn of the loop


class Waiting:
    """A request's place in the queue of an upstream whose endpoints are all at their limit."""

    __slots__ = ("deadline", "exchange", "key")

    def __init__(self, exchange: RunningExchange, key: bytes, deadline: float) -> None:
        self.exchange = exchange
        self.key = key
        self.deadline = deadline

    def on_deadline(self, now: float) -> None:
        """It has waited long enough."""
        self.exchange.queue_timed_out()


class LiveUpstream:
    """Gives out endpoints by policy, health and state; swapped into by each edition."""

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
        self.balancers: Mapping[str, type[Balancer[LiveEndpoint]]] = {}  # of plugins
        self.ejections: Mapping[str, Ejection] = {}
        self.trials: list[LiveEndpoint] = []  # ejected, and to be tried by the next request
        self._ejected: list[LiveEndpoint] = []
        self.unfit: set[LiveEndpoint] = set()  # who has just lost its new requests to others
        self._reporter = reporter or EjectionReporter(0, rng)
        self._begun = False
        self._warming: dict[LiveEndpoint, float] = {}  # since when
        self._warm_at = NEVER
        self._workers = workers
        self._limit = 0  # requests an endpoint works on for this worker; 0: none
        self._full: set[LiveEndpoint] = set()
        self._usual_s = 0.0  # that an answer took lately; kept for those who balance by it
        self.has_pages = False  # something has been answered here that was no call of gRPC's
        self._failed_at: set[LiveEndpoint] = set()  # whose failed requests keep their places
        # At most limits.queue, and QUEUE_MAX. Who leaves does so from the middle, too.
        self._queue: OrderedDict[Waiting, None] = OrderedDict()
        self.policy = Upstream(name)
        self.budget = RetryBudget(self.policy.retries.budget)
        self.missed = MissedDeadlines()
        self.active = 0
        self.expected = 0  # exchanges of which plugins want something, before they are active
        self.panicking = False
        self._loop = loop
        self._deadlines = deadlines
        self._meters = meters
        self._rng = rng
        self._endpoints: dict[tuple[str, str], LiveEndpoint] = {}
        self._usable: Sequence[LiveEndpoint] = ()
        self._preferable: Preferable | None = None  # Built when a plugin first needs it.
        self._uncounted: deque[LiveEndpoint] = deque()  # at most those that there are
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
        Serve by these from the next pick on; positions, pools and counts are kept.

        `material` has the certificates that `policy.tls` names. `ejections` None: as before.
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
                continue  # Its name leads nowhere now.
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
                # Many a DNS server gives a few of its addresses at a time: the others are well.
                only_dns = gone.host and (gone.key, gone.host) in names
                gone.leave(now, None if only_dns else policy.drain)
        self._count_some()
        self._take_ejections(self.ejections if ejections is None else ejections)
        self._balance(now)
        self._begun = True

    def eject(self, ejections: Mapping[str, Ejection]) -> None:
        """Have these out from now on, and no others."""
        self._take_ejections(ejections)
        self._balance(monotonic())

    def cut(self, key: str) -> None:
        """Cut what still runs on a backend that is leaving, at the next tick."""
        for live in self._leaving:
            if live.key == key:
                live.leaves_at = 0.0

    def pick(self, tried: Collection[LiveEndpoint], key: bytes, now: float) -> LiveEndpoint | None:
        """Return who gets the next request, None if nobody may."""
        if self._full:
            tried = self._full.union(tried) if tried else self._full
        return self.balancer.pick(tried, key, now)

    def pick_ejected(self, tried: Collection[LiveEndpoint]) -> LiveEndpoint | None:
        """Return one that is out, for a request that nobody else takes: it may be well by now."""
        out = (live for live in self._ejected if live.may_serve and live.full_weight)
        return next((live for live in out if live not in tried and live not in self._full), None)

    def pick_trial(self, now: float, *, safe: bool) -> LiveEndpoint | None:
        """Return an ejected endpoint for a request that decides whether it comes back."""
        live = self.trials[0]
        assert live.ejection is not None, "only who is out is tried"
        if not safe and now < live.ejection.until + UNSAFE_AFTER_S:
            return None
        del self.trials[0]
        live.trying = True
        return live

    def judge(self, live: LiveEndpoint, blame: Blame, cause: str, now: float) -> None:
        """Take what the end of a try says of its endpoint."""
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
        """Count a failure; too many in a row, or one in a trial, and it is out."""
        enough = is_outlier(live.failures, now, self.policy.outlier)
        ejection = live.ejection
        if ejection is not None:
            enough = now >= ejection.until
        if enough and now >= live.next_report_at:
            live.next_report_at = now + REPORT_EVERY_S
            self._reporter.found(self, live.id, cause)

    @property
    def rule(self) -> Outlier:
        """By what endpoints are ejected."""
        return self.policy.outlier

    def pool(self) -> dict[str, bool]:
        """Return the endpoints that take traffic by state and weight, each with its health."""
        return {
            live.id: live.health not in FAILING
            for live in self._endpoints.values()
            if live.state is State.ACTIVE and live.full_weight
        }

    def usable_keys(self) -> tuple[str, ...]:
        """Return the keys of those that may take a request now, if only one that prefers them."""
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
        """Whether it may take requests of those who are there already."""
        known = self._endpoints.get((live.key, live.address)) is live
        return known and live.may_serve and live.ejection is None

    def endpoints_of(self, keys: Container[str]) -> list[LiveEndpoint]:
        """Return the endpoints that are in `keys` by their own name or their backend's key."""
        return [live for live in self._endpoints.values() if live.key in keys or live.name in keys]

    def take(self, endpoint: LiveEndpoint) -> None:
        """Count a request that begins on an endpoint."""
        endpoint.in_flight += 1
        if not endpoint.counts:
            endpoint.begin_to_count(self.name, self._meters)
        if self._limit and endpoint.running >= self._limit:
            self._full.add(endpoint)
        if self.balancer.counts:
            self.balancer.on_request_start(endpoint)

    def give_back(self, endpoint: LiveEndpoint, seconds: float, now: float) -> None:
        """
        Count a request that has ended without a failure of the endpoint's.

        `seconds` to its first byte are for who balances by them, 0 where it had none.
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
        """Count a request that the endpoint has failed at: see `failed_places`."""
        endpoint.failed_places.keep(endpoint.in_a_row, now)
        self._failed_at.add(endpoint)
        if self.balancer.observes and self._usual_s:  # Else nobody could be told apart by it.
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
        """Queue for an endpoint; None if none is to be had, or the queue is full."""
        limits = self.policy.limits
        most = min(-(-limits.queue // self._workers), QUEUE_MAX)
        if not self._full or len(self._queue) >= most:
            return None
        place = Waiting(exchange, key, now + limits.queue_timeout)
        self._queue[place] = None
        self._deadlines.watch(place)
        return place

    def leave_queue(self, place: Waiting) -> None:
        """Let a request wait no more."""
        del self._queue[place]
        place.deadline = NEVER  # Others may have passed in the same tick.
        self._deadlines.forget(place)

    def _admit(self) -> None:
        """Give endpoints that have room to those who wait, the first first."""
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
        """Keys of the endpoints it has, those that are leaving included."""
        return {live.key for live in (*self._endpoints.values(), *self._leaving)}

    @property
    def connections(self) -> int:
        """Return how many connections to backends there are."""
        return sum(live.pool.idle_count + live.pool.busy_count for live in self._endpoints.values())

    def drop_idle(self) -> None:
        """Close what nobody has used lately: its descriptors are needed."""
        for live in self._endpoints.values():
            live.pool.drop_unused()

    def leave(self) -> None:
        """Be gone from the config: who was on the way here by then is still served."""
        self.unfit.update(self._usable)  # Nobody looks any more whether they are well.
        for live in self._endpoints.values():
            live.leave(monotonic(), self.policy.drain)
        self._leaving.update(self._endpoints.values())

    def on_tick(self, now: float) -> tuple[list[LiveEndpoint], list[LiveEndpoint]]:
        """Show gauges; return endpoints whose last exchanges are to be cut now, or asked to end."""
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

    # Within.

    def _able(self) -> Preferable:
        """Return who takes requests, and then those of weight 0: they finish their sessions."""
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
        """Make some of the series that are due: the rest at later ticks, or at a first request."""
        for _ in range(min(COUNTED_AT_ONCE, len(self._uncounted))):
            self._uncounted.popleft().begin_to_count(self.name, self._meters)

    def _balance(self, now: float) -> None:
        """Give out who is eligible now, by weights as they are now."""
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
            self._loop.call_soon(self._admit)  # There may be room that nobody gave back.

    def _warm(self, usable: Sequence[LiveEndpoint], now: float) -> None:
        """Give those that have come or come back a part of their weight."""
        window = self.policy.slow_start
        before, self._warming = self._warming, {}
        ages = {}
        for index, live in enumerate(usable):
            if live.health in FAILING or live.ejection is not None:
                continue  # For want of better: this is no recovery.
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
        """Have the next request sent to each ejected endpoint whose time has come."""
        self.trials = []
        for live in self._ejected:
            if live.trying and not live.running:
                live.trying = False  # The client left, or the like: that decides nothing.
            ejection, able = live.ejection, live.may_serve and not live.trying
            if able and ejection is not None and ejection.trial_due(self._reporter.slot, now):
                self.trials.append(live)

    def _context(self, policy: UpstreamTls, material: Mapping[str, bytes]) -> ssl.SSLContext:
        """Return what its backends are spoken to by; another one only for other terms."""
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
        """Have an endpoint spoken to by the present protocol from the next request on."""
        if isinstance(live.pool, Http2Pool) != (self.policy.protocol == HTTP2):
            live.pool.close_idle()
            live.pool = self._pool(live.address)
