"""The HTTP/2 connection pool of one endpoint. Requests are multiplexed over few connections."""

import asyncio
from math import ceil
from time import monotonic
from typing import Final

from lb.balance.retry import Failure
from lb.errors import InternalError
from lb.http2 import reset_budget
from lb.http2.settings import BACKEND_STREAMS_MAX
from lb.proxy.backends.http2 import Http2BackendConnection, Http2BackendStream
from lb.proxy.backends.pool import CONNECTS_MAX, TIMED_OUT, ConnectionWaiter, Pool, format_connect_error
from lb.proxy.interfaces.backend import DEFAULT_KEY, BackendExchange, BackendStream, PoolKey
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.worker_state import WorkerState

MULTIPLEXING_PAUSE_S: Final = 3600.0  # See `Http2Pool.stop_multiplexing`.


class StreamWaiter(ConnectionWaiter):
    """A request that is waiting for a new connection, or for a free stream on an existing one."""

    __slots__ = ("_pool", "deadline", "is_exclusive", "started")

    def __init__(self, pool: Http2Pool, exchange: BackendExchange, timeout: float, pool_key: PoolKey) -> None:
        super().__init__(exchange)
        self.is_exclusive = pool_key.is_exclusive
        self._pool = pool
        self.started = monotonic()
        self.deadline = self.started + timeout

    def on_deadline(self, now: float) -> None:
        """Fail the request, because `timeouts.connect` has expired."""
        self._pool.fail_waiter(self, Failure.CONNECT_TIMEOUT, TIMED_OUT)


class Http2ConnectAttempt:
    """A pending connection. It remains pending until the backend's SETTINGS frame has arrived."""

    __slots__ = ("_pool", "_task", "connection", "deadline")

    def __init__(self, pool: Http2Pool, timeout: float) -> None:
        self._pool = pool
        self.connection: Http2BackendConnection | None = None
        self.deadline = monotonic() + timeout
        self._task = pool.open_connection(self._create_protocol, DEFAULT_KEY)
        self._task.add_done_callback(self._on_connect_done)

    def on_deadline(self, now: float) -> None:
        """Cancel the connection attempt, and fail any requests that are still waiting."""
        self._pool.on_connect_failed(self, None)
        self._task.cancel()
        if self.connection is not None:
            self.connection.close()

    def _create_protocol(self) -> Http2BackendConnection:
        self.connection = self._pool.create_protocol()
        return self.connection

    def _on_connect_done(self, task: asyncio.Task[tuple[asyncio.Transport, Http2BackendConnection]]) -> None:
        error = None if task.cancelled() else task.exception()
        if task.cancelled() or error is not None:
            self._pool.on_connect_failed(self, error)
        if error is not None and not isinstance(error, OSError):
            raise InternalError(f"internal error while connecting: {error!r}") from error


class Http2Pool(Pool):
    """Opens streams on existing connections, and adds a connection when all of them are full."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._connections: list[Http2BackendConnection] = []  # These are offered to new requests.
        self._reserved: set[Http2BackendConnection] = set()  # Each of these belongs to one request.
        self._waiters: dict[StreamWaiter, None] = {}  # There are at most CONNECTS_MAX waiters.
        self._connecting: set[Http2ConnectAttempt] = set()
        self.multiplexes_from = 0.0  # Until this monotonic time, no requests share a connection.
        self.silent_since = 0.0  # Connections that have received nothing since are presumed dead.
        self.watch = worker.deadlines.watch
        self.unwatch = worker.deadlines.unwatch
        super().__init__(address, worker)

    # Called by `Exchange`.

    def acquire(self, now: float) -> BackendStream | None:
        return self._new_stream(now, is_exclusive=now < self.multiplexes_from)

    def acquire_matching(
        self, pool_key: PoolKey, now: float, *, avoid_race: bool = False
    ) -> BackendStream | None:
        return self._new_stream(now, is_exclusive=pool_key.is_exclusive or now < self.multiplexes_from)

    def _new_stream(self, now: float, *, is_exclusive: bool) -> BackendStream | None:
        for connection in self._connections:
            if not (is_exclusive and connection.streams) and connection.can_open_stream(now):
                return Http2BackendStream(connection, self.response_timeout, self.stall_timeout)
        return None

    def connect(self, exchange: BackendExchange, pool_key: PoolKey = DEFAULT_KEY) -> ConnectionWaiter | None:
        if len(self._waiters) >= CONNECTS_MAX:
            return None
        waiter = StreamWaiter(self, exchange, self.connect_timeout, pool_key)
        self._waiters[waiter] = None
        self.watch(waiter)
        self._loop.call_soon(self._serve_waiters)
        return waiter

    def fail_waiter(self, waiter: StreamWaiter, failure: Failure, detail: str) -> None:
        """Remove a waiting request from the queue, and report a connection failure to it."""
        exchange = self._remove_waiter(waiter)
        if exchange is not None:
            exchange.on_connect_failed(failure, detail)

    def _remove_waiter(self, waiter: StreamWaiter) -> BackendExchange | None:
        self._waiters.pop(waiter, None)
        self.unwatch(waiter)
        waiter.deadline = NEVER
        exchange, waiter.exchange = waiter.exchange, None
        return exchange

    def _serve_waiters(self) -> None:
        """Give streams to waiting requests in FIFO order, and open connections for the rest."""
        now = monotonic()
        exclusive = sharing = 0  # the requests of each kind that remain
        for waiter in tuple(self._waiters):
            is_exclusive = waiter.is_exclusive or now < self.multiplexes_from
            is_full = sharing > 0 or (is_exclusive and exclusive > 0)
            if waiter.exchange is None:
                self._remove_waiter(waiter)
            elif not is_full and (stream := self._new_stream(now, is_exclusive=is_exclusive)) is not None:
                exchange = self._remove_waiter(waiter)
                if exchange is not None:
                    exchange.on_connected(stream, now - waiter.started)
            elif is_exclusive:
                exclusive += 1
            else:
                sharing += 1
        needed = exclusive + ceil(sharing / min(BACKEND_STREAMS_MAX, reset_budget.RESETS_MAX))
        while len(self._connecting) < needed:
            attempt = Http2ConnectAttempt(self, self.connect_timeout)
            self._connecting.add(attempt)
            self.watch(attempt)

    # Called by established and pending connections.

    def create_protocol(self) -> Http2BackendConnection:
        """Create the asyncio protocol for a new connection."""
        return Http2BackendConnection(self, self._loop, monotonic() + self.jittered_connection_lifetime())

    def reserve(self, connection: Http2BackendConnection) -> None:
        """Offer a connection to no further request until it is idle again."""
        self._connections.remove(connection)
        self._reserved.add(connection)

    def is_reserved(self, connection: Http2BackendConnection) -> bool:
        """Whether a connection belongs to one request."""
        return connection in self._reserved

    def stop_multiplexing(self, error: str, now: float) -> None:
        """
        Give each request a connection to itself for a while, after a shared one got a GOAWAY with `error`.

        The backend has a limit that it does not advertise, for example on header sizes, cancellations or
        small frames. The error does not say which, and the client that exceeded it can do so again, so each
        further error prolongs the pause.
        """
        self.multiplexes_from = now + MULTIPLEXING_PAUSE_S
        self.warn_throttled(
            self._address,
            f"the backend ended an HTTP/2 connection with {error}, so for the next hour, each request"
            " gets a connection to itself; look in the backend's log for the limit that was exceeded",
        )

    def avoid_silent_connections(self, since: float) -> None:
        """Avoid every connection that is as silent as a dead one: an outage often cuts all."""
        self.silent_since = max(self.silent_since, since)

    def on_connect_failed(self, attempt: Http2ConnectAttempt, error: BaseException | None) -> None:
        """Fail all waiting requests after a connection error. `error` is None for a timeout."""
        if attempt not in self._connecting:
            return
        self._remove_attempt(attempt)
        if error is None:
            self._fail_all_waiters(Failure.CONNECT_TIMEOUT, TIMED_OUT)
        else:
            self._fail_all_waiters(self.classify_connect_error(error), format_connect_error(error))

    def _remove_attempt(self, attempt: Http2ConnectAttempt) -> None:
        self._connecting.discard(attempt)
        self.unwatch(attempt)

    def _fail_all_waiters(self, failure: Failure, reason: str) -> None:
        for waiter in tuple(self._waiters):
            self.fail_waiter(waiter, failure, reason)

    def on_connection_ready(self, connection: Http2BackendConnection, now: float) -> None:
        """Start using a connection that can now accept streams."""
        for attempt in tuple(self._connecting):
            if attempt.connection is connection:
                self._remove_attempt(attempt)
        # A known connection may become ready again.
        if connection not in self._connections and connection not in self._reserved:
            self._connections.append(connection)
            self.watch(connection)
        connection.deadline = now + self._idle_s
        self._serve_waiters()
        if not connection.streams:
            self.on_connection_idle(connection, now)

    def on_connection_idle(self, connection: Http2BackendConnection, now: float) -> None:
        """
        Start the idle timeout of a connection that has no streams, or close it if it is spent.
        """
        connection.idle_since = now
        is_surplus = False
        if connection in self._reserved:
            is_surplus = len(self._connections) >= self._idle_max
            self._reserved.remove(connection)
            self._connections.append(connection)
        if self._closing or is_surplus or now >= connection.expires or connection.is_worth_replacing(now):
            connection.close()
        else:
            idle_s = min(self._idle_s, self._idle_estimator.max_idle_s(now))
            connection.deadline = min(now + idle_s, connection.presumed_dead_at)

    def wake_waiters(self) -> None:
        """Wake the waiting requests, because a stream has closed."""
        if self._waiters:
            self._loop.call_soon(self._serve_waiters)

    def record_backend_idle_close(self, connection: Http2BackendConnection) -> None:
        """Update the keep-alive timeout estimate after the backend closed an idle connection."""
        now = monotonic()
        self._idle_estimator.record_close(now - connection.idle_since, now)

    def on_connection_lost(self, connection: Http2BackendConnection, reason: str) -> None:
        """Remove a closed connection. If it never became ready, fail the waiting requests."""
        self.unwatch(connection)
        if connection in self._reserved:
            self._reserved.remove(connection)
            return
        if connection in self._connections:
            self._connections.remove(connection)
            return
        for attempt in tuple(self._connecting):
            if attempt.connection is connection:
                self._remove_attempt(attempt)
                self._fail_all_waiters(Failure.TLS, reason)

    # Idle connections.

    @property
    def idle_count(self) -> int:
        return sum(not each.streams for each in self._connections)

    @property
    def busy_count(self) -> int:
        return len(self._connections) + len(self._reserved) - self.idle_count

    def is_connecting(self) -> bool:
        return len(self._connecting) > 0 or len(self._waiters) > 0

    def drain(self) -> None:
        super().drain()
        if not any(waiter.exchange for waiter in self._waiters):
            for attempt in tuple(self._connecting):
                attempt.on_deadline(monotonic())  # Cancel it, since no request is waiting.

    def limit_connects(self, deadline: float) -> None:
        for attempt in self._connecting:
            attempt.deadline = min(attempt.deadline, deadline)

    def close_idle_connections(self) -> None:
        for connection in tuple(self._connections):
            if not connection.streams:
                connection.close()

    def close_unused_connections(self) -> None:
        self.close_idle_connections()

    def _discard_after_settings_change(self) -> None:
        super()._discard_after_settings_change()
        for connection in (*self._connections, *self._reserved):
            connection.expires = 0.0
        for attempt in tuple(self._connecting):
            self._remove_attempt(attempt)  # The waiting requests then get a new attempt instead of failing.
            attempt.on_deadline(monotonic())
        self.wake_waiters()
