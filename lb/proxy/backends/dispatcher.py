"""
Decides which request gets a free place on an upstream's endpoints, and queues the others.

Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from time import monotonic

from lb.model import UpstreamLimits
from lb.net.ip import subscriber_network
from lb.proxy.backends.endpoint import EndpointSelector, EndpointWaiter, LiveEndpoint, QueuedRequest
from lb.proxy.backends.request_limit import POLL_S, RequestLimit
from lb.proxy.backends.upstream_queue import UpstreamQueue
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.worker_state import WorkerState


class Dispatcher:
    """
    The concurrency limit and the queue of one upstream in one worker.

    It keeps no reference to its upstream, so a removed upstream is freed without the garbage collector.

    Attributes:
        places: Applies `limits.requests_per_backend`.
        queue: The requests that wait for an endpoint.
        unreachable: Endpoints that queued requests failed to connect to. One request per tick tries them.
    """

    def __init__(self, upstream_id: str, upstream_name: str, worker: WorkerState) -> None:
        self.places = RequestLimit(upstream_id, worker.counts)
        self.queue = UpstreamQueue(upstream_id, worker.counts)
        self.unreachable: set[LiveEndpoint] = set()
        self._worker = worker
        self._limits = UpstreamLimits()
        self._usable: Sequence[LiveEndpoint] = ()
        self._poll_timer: asyncio.TimerHandle | None = None
        self._queue_rejections = worker.meters.counter("lb_queue_rejections_total", upstream=upstream_name)

    def configure(self, limits: UpstreamLimits, endpoints: list[LiveEndpoint]) -> None:
        """Apply a config snapshot. `endpoints` includes those that are draining."""
        self._limits = limits
        if limits.requests_per_backend or self.places.limit:
            self.places.configure(limits.requests_per_backend, endpoints)
        self.unreachable.clear()  # The change may be that one of them has recovered.

    def set_usable(self, usable: Sequence[LiveEndpoint]) -> None:
        """Take note of the endpoints that the upstream's new balancer selects from."""
        self._usable = usable
        if self.queue:
            self._worker.loop.call_soon(self._dispatch_queued)  # The change may have added capacity.

    def on_tick(self, now: float) -> None:
        """Do the periodic work."""
        if self.unreachable:
            self._retry_unreachable(now)
        if self.places.limit:
            self.places.release_unused_claim()
            self._start_polling()  # A reload may have added the limit.

    def pick_below_limit(
        self,
        upstream: EndpointSelector,
        preferred: str,
        tried: Collection[LiveEndpoint],
        key: bytes,
        now: float,
    ) -> LiveEndpoint | None:
        """Select an endpoint and claim a place on it. Another worker may have filled the first choice."""
        self.places.refresh(now)
        while True:
            avoided = self.places.saturated.union(tried) if tried else self.places.saturated
            live = upstream.select(preferred, avoided, key, now)
            if live is None or live in avoided:
                return None
            if self.places.claim(live):
                return live

    def release_place(self, endpoint: LiveEndpoint) -> None:
        """Publish the end of an attempt, and offer its place to the queue."""
        self.places.update(endpoint)
        if self.queue and endpoint not in self.places.saturated:
            self._worker.loop.call_soon(self._dispatch_queued)

    def _start_polling(self) -> None:
        if self.places.limit and self.queue and self.places.is_shared and self._poll_timer is None:
            self._poll_timer = self._worker.loop.call_later(POLL_S, self._poll_for_capacity)

    def _poll_for_capacity(self) -> None:
        """Give queued requests the places that other workers have freed."""
        self._poll_timer = None
        self._dispatch_queued()
        timeout = self._limits.queue_timeout
        self.places.set_wait(self.queue.waited_s(timeout, monotonic()) if self.places.saturated else 0.0)
        self._start_polling()

    def wait_deadline(self, previous: float, now: float) -> float:
        """
        Return when a request stops waiting for an endpoint.

        `previous` is this method's last result for the request, or 0. A request that waits for a
        backend can enter the queue many times, and `limits.queue_timeout` covers all of them.
        """
        limits = self._limits
        return previous if previous and limits.wait_for_backend else now + limits.queue_timeout

    def is_worth_waiting(self, unreachable: Collection[LiveEndpoint] = ()) -> bool:
        """Whether a request that got no endpoint has something to wait for in the queue."""
        is_waiting = self._limits.wait_for_backend and (bool(unreachable) or not self._usable)
        return is_waiting or bool(self.places.saturated)

    def enqueue(
        self,
        upstream: EndpointSelector,
        exchange: EndpointWaiter,
        address: str,
        key: bytes,
        deadline: float,
        unreachable: Collection[LiveEndpoint] = (),
    ) -> QueuedRequest | None:
        """
        Queue a request. Return None if there is nothing to wait for, or if the queue is full.

        Args:
            address: The client's address.
            key: The hash key, for hash load balancing.
            deadline: The result of `wait_deadline`.
            unreachable: The endpoints that the request has just tried in vain.
        """
        if not self.is_worth_waiting(unreachable):
            return None
        entry = QueuedRequest(upstream, exchange, subscriber_network(address), key, deadline)
        if not self.queue.add(entry, self._limits.queue, monotonic()):
            self._worker.view[self._queue_rejections] += 1
            return None
        self.unreachable.update(each for each in unreachable if each not in exchange.excluded)
        self._worker.deadlines.watch(entry)
        self._start_polling()
        return entry

    def mark_reachable(self, endpoint: LiveEndpoint) -> None:
        """Release the requests that wait for `endpoint`, because it has accepted a connection."""
        if endpoint in self.unreachable:
            self.unreachable.remove(endpoint)
            self._worker.loop.call_soon(self._dispatch_queued)

    def leave_queue(self, entry: QueuedRequest) -> None:
        """Remove a request from the queue."""
        self.queue.remove(entry)
        entry.deadline = NEVER  # Its deadline may already be due in the current tick.
        self._worker.deadlines.unwatch(entry)

    def _dispatch_queued(self) -> None:
        """Assign endpoints with free capacity to queued requests. Their clients take turns."""
        queue, now = self.queue, monotonic()
        for _ in range(len(queue)):
            entry = queue.first()
            if entry is None:
                return
            if not self._dispatch(entry, self.unreachable, now):
                if self._may_overtake(entry):
                    self._dispatch_out_of_turn(now)
                return

    def _dispatch_out_of_turn(self, now: float) -> None:
        for entry in self.queue.entries():
            is_left = entry in self.queue and not self._dispatch(entry, self.unreachable, now)
            if is_left and not self._may_overtake(entry):
                return

    def _dispatch(self, entry: QueuedRequest, avoided: set[LiveEndpoint], now: float) -> bool:
        """Start a queued request if an endpoint can take it, and return whether one could."""
        endpoint = entry.upstream.pick(avoided.union(entry.exchange.excluded), entry.key, now)
        if endpoint is None:
            return False
        self.queue.end_turn(entry.client, now)
        entry.upstream.count_attempt_start(endpoint)
        entry.exchange.on_dequeued(endpoint, now)
        return True

    def _may_overtake(self, entry: QueuedRequest) -> bool:
        """Whether later requests may get an endpoint although `entry` got none, because it excludes some."""
        return bool(entry.exchange.excluded) and not self.places.saturated

    def _retry_unreachable(self, now: float) -> None:
        """Let one queued request find out whether an unreachable endpoint has returned."""
        if not self.queue:
            self.unreachable.clear()
        for live in [each for each in self.unreachable if each.pool.idle_count]:
            self.mark_reachable(live)
        entry = self.queue.first()
        if entry is not None and not self._dispatch(entry, set(), now) and self._may_overtake(entry):
            self.queue.postpone(entry, now)
