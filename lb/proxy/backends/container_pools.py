"""
The pools of containers, whose open connections stay in use while DNS does not allow new ones.

A connection that has reached its lifetime is closed only after a DNS answer, which shows that it can be
replaced. These are subclasses, so that other backends do not pay for their checks.
"""

from functools import partial
from time import monotonic
from typing import Final

from lb.model import FASTCGI
from lb.net.container_gate import RESEND_S, ContainerGate
from lb.net.tls import HTTP2
from lb.proxy.backends.fastcgi_loader import PoolClass, load_pool_class
from lb.proxy.backends.http1 import BackendConnection
from lb.proxy.backends.http1_pool import KEEPALIVE_REQUESTS_MAX, Http1Pool
from lb.proxy.backends.http2 import Http2BackendConnection
from lb.proxy.backends.http2_pool import Http2Pool
from lb.proxy.backends.pool import ConnectionWaiter
from lb.proxy.interfaces.backend import DEFAULT_KEY, BackendExchange, BackendStream, PoolKey
from lb.proxy.worker_state import WorkerState

POLL_S: Final = 0.025  # Just above `REUSE_DELAY_S`.
_RETIRED: Final = 1e-9  # An `expires` that is final. Unlike 0, it does not end a pinned connection.


class ContainerHttp1Pool(Http1Pool):
    """While DNS is failing, it gives the connections that become free to the requests that wait for DNS."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._is_polling = False
        super().__init__(address, worker)

    def connect(self, exchange: BackendExchange, pool_key: PoolKey = DEFAULT_KEY) -> ConnectionWaiter | None:
        waiter = super().connect(exchange, pool_key)
        self._poll_while_requests_wait()
        return waiter

    def release(self, connection: BackendConnection, now: float) -> None:
        if connection.request_count >= KEEPALIVE_REQUESTS_MAX:  # Treat this like the end of its lifetime.
            connection.request_count = KEEPALIVE_REQUESTS_MAX // 2
            connection.expires = min(connection.expires, now)
        _postpone_expiry(self.gate, connection, now)
        super().release(connection, now)
        if self._connecting:
            self._loop.call_soon(self._serve_waiting_requests)

    def may_wait_for_open_connection(self) -> bool:
        return len(self._all) > len(self._pinned)

    def _serve_waiting_requests(self) -> None:
        if self._idle and self.gate is not None and self.gate.is_failing:
            for attempt in sorted(self._connecting, key=lambda each: each.deadline):
                if not self._idle:
                    break
                attempt.take_idle_connection(monotonic())
        self._poll_while_requests_wait()

    def _poll_while_requests_wait(self) -> None:
        """Look again soon, because a lookup may become overdue, and an idle connection safe to use."""
        if self._idle and self._connecting and not self._is_polling:
            self._is_polling = True
            self._loop.call_later(POLL_S, self._on_poll)

    def _on_poll(self) -> None:
        self._is_polling = False
        self._serve_waiting_requests()


class ContainerHttp2Pool(Http2Pool):
    """Like every HTTP/2 pool, this one gives each stream that becomes free to a waiting request."""

    def _new_stream(self, now: float, *, is_exclusive: bool) -> BackendStream | None:
        for connection in self._connections:
            _postpone_expiry(self.gate, connection, now)
        return super()._new_stream(now, is_exclusive=is_exclusive)

    def on_connection_idle(self, connection: Http2BackendConnection, now: float) -> None:
        _postpone_expiry(self.gate, connection, now)
        super().on_connection_idle(connection, now)

    def may_wait_for_open_connection(self) -> bool:
        return bool(self._waiters and (self._connections or self._reserved))


def _postpone_expiry(
    gate: ContainerGate | None, connection: BackendConnection | Http2BackendConnection, now: float
) -> None:
    if gate is not None and _RETIRED < connection.expires <= now:
        connection.expires = now + RESEND_S
        gate.call_if_answered(partial(_retire, connection))


def _retire(connection: BackendConnection | Http2BackendConnection) -> None:
    connection.expires = min(connection.expires, _RETIRED)


def preload_pool_classes(protocol: str) -> None:
    """Import a protocol's pools now. When a backend is added later, the disk may have another version."""
    if protocol == FASTCGI:
        load_pool_class()


def pool_class_for(protocol: str, *, is_container: bool) -> PoolClass:
    """Return the class of an endpoint's pool."""
    if protocol == FASTCGI:
        return load_pool_class(is_container=is_container)
    if protocol == HTTP2:
        return ContainerHttp2Pool if is_container else Http2Pool
    return ContainerHttp1Pool if is_container else Http1Pool
