"""The HTTP/1.1 connection pool of one endpoint. A connection carries one request at a time."""

import asyncio
from time import monotonic
from typing import Final

from lb.balance.retry import Failure
from lb.errors import InternalError
from lb.model import FASTCGI_HINT
from lb.proxy.backends.http1 import BackendConnection
from lb.proxy.backends.pool import CONNECTS_MAX, TIMED_OUT, ConnectionWaiter, Pool, format_connect_error
from lb.proxy.interfaces.backend import DEFAULT_KEY, BackendExchange, BackendStream, PoolKey
from lb.proxy.limits.backend_connections import WAIT_S_MAX, ConnectionLimit
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.worker_state import WorkerState

KEEPALIVE_REQUESTS_MAX: Final = 1000  # requests per connection, like nginx's keepalive_requests
FOLLOW_S_MAX: Final = 0.05  # An older pending connection says too little about a new one.
SURPLUS_IDLE_S: Final = 5.0  # How long a worker that is behind keeps a connection beyond `idle_max`.


class Http1ConnectAttempt(ConnectionWaiter):
    """
    A pending connection. If its request stops waiting, the connection goes to the pool.

    While a backend refuses connections, an attempt may follow another one instead of starting at once.
    It fails if that one is refused, and starts otherwise.
    """

    __slots__ = (
        "_connection",
        "_followers",
        "_outdated",
        "_pool",
        "_pool_key",
        "_started",
        "_task",
        "deadline",
    )

    def __init__(self, pool: Http1Pool, exchange: BackendExchange, timeout: float, pool_key: PoolKey) -> None:
        super().__init__(exchange)
        self._pool = pool
        self._pool_key = pool_key
        self._started = monotonic()
        self.deadline = self._started + timeout
        self._outdated = False
        self._connection: BackendConnection | None = None
        self._task: asyncio.Task[tuple[asyncio.Transport, BackendConnection]] | None = None
        self._followers: list[Http1ConnectAttempt] = []  # They count towards `CONNECTS_MAX`.

    def start(self) -> None:
        """Open the connection."""
        self._task = self._pool.open_connection(self._create_protocol, self._pool_key)
        self._task.add_done_callback(self._on_connect_done)

    def try_add_follower(self, other: Http1ConnectAttempt) -> bool:
        """Let a new attempt wait for this one's result. Return False if this one is too old."""
        if other._started - self._started > FOLLOW_S_MAX:
            return False
        self._followers.append(other)
        return True

    def on_deadline(self, now: float) -> None:
        """Cancel the connection attempt, because `timeouts.connect` has expired."""
        self.deadline = NEVER
        if self._task is None:
            self._fail_unstarted(Failure.CONNECT_TIMEOUT, TIMED_OUT)
        else:
            self._task.cancel()

    def take_idle_connection(self, now: float) -> None:
        """Give the request an idle connection, if one is safe for it, and stop connecting."""
        exchange, task = self.exchange, self._task
        if exchange is None or task is None or task.done():
            return
        # After one stale connection, a request has no free retry for another.
        may_race = exchange.is_retryable and all(each[2] != Failure.STALE.value for each in exchange.tries)
        avoid_race = now < self._pool.avoid_race_until and not may_race
        connection = self._pool.acquire_matching(self._pool_key, now, avoid_race=avoid_race)
        if connection is not None:
            self.exchange = None
            task.cancel()
            exchange.on_connected(connection, now - self._started)

    def prevent_reuse(self) -> None:
        """Limit the connection to the waiting request, because the pool's settings have changed."""
        self._outdated = True
        if self._connection is not None:
            self._connection.expires = 0.0

    def _create_protocol(self) -> BackendConnection:
        self._connection = self._pool.create_protocol(self._pool_key)
        if self._outdated:
            self._connection.expires = 0.0
        return self._connection

    def _on_connect_done(self, task: asyncio.Task[tuple[asyncio.Transport, BackendConnection]]) -> None:
        self._pool.on_connect_done(self)
        error = None if task.cancelled() else task.exception()
        self._pool.is_refusing = isinstance(error, ConnectionRefusedError)
        followers, self._followers = self._followers, []
        try:
            self._report_result(task)
        finally:
            for follower in followers:
                follower._stop_following(error)

    def _stop_following(self, error: BaseException | None) -> None:
        """Share the `error` of the attempt that this one followed if it is a refusal, or else connect."""
        if self.exchange is None:
            self._pool.on_connect_done(self)
        elif isinstance(error, ConnectionRefusedError):
            self._fail_unstarted(Failure.REFUSED, format_connect_error(error))
        else:
            self.start()

    def _fail_unstarted(self, failure: Failure, detail: str) -> None:
        self._pool.on_connect_done(self)
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            exchange.on_connect_failed(failure, detail)

    def _report_result(self, task: asyncio.Task[tuple[asyncio.Transport, BackendConnection]]) -> None:
        exchange, self.exchange = self.exchange, None
        if task.cancelled():
            if self._connection is not None:
                self._connection.close()  # It may have connected just before the cancellation.
                self._pool.on_connection_lost(self._connection)
            if exchange is not None:
                exchange.on_connect_failed(Failure.CONNECT_TIMEOUT, TIMED_OUT)
            return
        error = task.exception()
        if error is None:
            _, connection = task.result()
            if exchange is None:
                self._pool.release(connection, monotonic())
            elif (alert := connection.tls_alert) is not None:
                exchange.on_connect_failed(
                    self._pool.log_and_classify_alert(alert, responded=False), str(alert)
                )
            elif connection.closed:
                exchange.on_connect_failed(
                    Failure.CLOSED,
                    "the backend closed the connection immediately or sent data before the "
                    "request; check its port",
                )
            else:
                exchange.on_connected(connection, monotonic() - self._started)
        else:
            detail, failure = format_connect_error(error), self._pool.classify_connect_error(error)
            if exchange is not None:
                exchange.on_connect_failed(failure, detail)
            if not isinstance(error, OSError):
                raise InternalError(f"internal error while connecting: {error!r}") from error


class Http1Pool(Pool):
    """Reuses idle connections in LIFO order, so that surplus connections time out."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._idle: list[BackendConnection] = []
        self._pinned: set[BackendConnection] = set()  # idle, and pinned to one client each
        self._all: set[BackendConnection] = set()
        self._connecting: set[Http1ConnectAttempt] = set()
        self.is_refusing = False  # The backend refused the last connection.
        self.has_responded = False  # The backend has sent valid response headers at least once.
        self._leader: Http1ConnectAttempt | None = None  # the pending attempt that new ones may follow
        # The request counts at the last `close_unused_connections`.
        self._last_request_counts: dict[BackendConnection, int] = {}
        self._poller = worker.connection_poller
        self._limit: ConnectionLimit | None = None
        # The attempts in `_connecting` that wait for room below `_limit`, and since when.
        self._waiting: dict[Http1ConnectAttempt, float] = {}
        super().__init__(address, worker)

    @property
    def idle_count(self) -> int:
        return len(self._idle) + len(self._pinned)

    @property
    def busy_count(self) -> int:
        return len(self._all) - self.idle_count

    def is_connecting(self) -> bool:
        return len(self._connecting) > 0

    def acquire(self, now: float) -> BackendStream | None:
        idle = self._idle
        while idle:
            connection = idle.pop()
            if connection.idle_since > now:
                idle.append(connection)
                return self.acquire_matching(DEFAULT_KEY, now)
            if connection.is_reusable(now):
                return connection
            self._discard_stale(connection, now)
        return None

    def acquire_matching(
        self, pool_key: PoolKey, now: float, *, avoid_race: bool = False
    ) -> BackendStream | None:
        idle = self._idle
        for index in range(len(idle) - 1, -1, -1):
            idle_s = now - idle[index].idle_since
            if idle_s < 0:  # Hundreds of connections may be resting, so this cheap test comes first.
                continue
            if idle[index].pool_key == pool_key and (
                not avoid_race or self._idle_estimator.is_safe_idle_time(idle_s)
            ):
                connection = idle.pop(index)
                if connection.is_reusable(now):
                    return connection
                self._discard_stale(connection, now)
        return None

    def _discard_stale(self, connection: BackendConnection, now: float) -> None:
        """Close an unusable connection, and note if the backend ended it before its idle timeout."""
        # A connection that this worker has closed stays in the pool until the next loop iteration.
        if connection.is_idle and now < connection.deadline:
            self.record_backend_idle_close(connection)
        connection.close()

    def connect(self, exchange: BackendExchange, pool_key: PoolKey = DEFAULT_KEY) -> ConnectionWaiter | None:
        if len(self._connecting) >= CONNECTS_MAX:
            return None
        connecting = Http1ConnectAttempt(self, exchange, self.connect_timeout, pool_key)
        self._connecting.add(connecting)
        self._deadlines.watch(connecting)
        if self._limit is None or (not self._waiting and self._limit.claim(monotonic())):
            self._start_connecting(connecting)
        else:
            connecting.deadline = NEVER  # The wait is not the backend's fault.
            now = self._waiting[connecting] = monotonic()
            self.apply_connection_limit(now)
        return connecting

    def _start_connecting(self, connecting: Http1ConnectAttempt) -> None:
        if not self.is_refusing:
            connecting.start()
        elif self._leader is None or not self._leader.try_add_follower(connecting):
            connecting.start()
            self._leader = connecting

    def release(self, connection: BackendConnection, now: float) -> None:
        """Return a connection to the pool after a complete response, or close it if unusable."""
        if (
            self._closing
            or connection.closed
            or now >= connection.expires
            or connection.request_count >= KEEPALIVE_REQUESTS_MAX
        ):
            connection.close()
            return
        is_surplus = len(self._idle) >= self._idle_max and not self._evict_oldest_if_keyed(connection)
        # One long event loop iteration releases many connections, and the next one needs them again.
        # Reconnecting would take much of the CPU time that an overloaded worker has.
        if is_surplus and not (self._deadlines.is_behind and self._idle_max):
            connection.close()
            return
        if self._context is not None and connection.request_count == 1 and not self.sni_from_host:
            # TLS 1.3 sends session tickets after the handshake, so save the session for resumption
            # only after the first response.
            self._session = connection.session
        hint = connection.idle_hint
        # Stay just under the backend's Keep-Alive timeout, so that its close cannot race with the
        # next request.
        seconds = self._idle_s if hint < 0 else min(hint - 1.0, self._idle_s)
        if now < self.avoid_race_until:
            seconds = min(seconds, self._idle_estimator.max_idle_s(now))
        if is_surplus:
            seconds = min(seconds, SURPLUS_IDLE_S)
        connection.mark_idle(now, now + seconds)
        self._idle.append(connection)
        if self._limit is not None:
            self._poller.watch_idle(self, now)
            if self._limit.excess(now) > 0:
                self._poller.poll_soon(self, now)  # Until then, a queued request may take the connection.

    def park_pinned_connection(self, connection: BackendConnection, now: float) -> bool:
        """Reserve an authenticated connection for its client. If False, it has been closed."""
        if self._closing or connection.closed or not connection.expires:
            connection.close()
            return False
        connection.mark_idle(now, NEVER)  # No idle timeout: closing would lose the authentication.
        self._pinned.add(connection)
        self._publish_connections()
        return True

    def acquire_pinned(self, connection: BackendConnection, now: float) -> bool:
        """Reactivate a reserved connection for its client. If False, it is no longer usable."""
        if connection in self._pinned:
            self._pinned.remove(connection)
            if connection.is_reusable(now):
                return True
            connection.close()
        return False

    def _evict_oldest_if_keyed(self, connection: BackendConnection) -> bool:
        """
        Evict the oldest idle connection if `connection` is specific to a client or SNI name.

        Few requests can reuse such connections, so the newer one is more valuable. Return True if a
        connection was evicted.
        """
        if connection.pool_key == DEFAULT_KEY or not self._idle:
            return False
        self._idle.pop(0).close()
        return True

    def limit_connects(self, deadline: float) -> None:
        for attempt in self._connecting:
            attempt.deadline = min(attempt.deadline, deadline)

    def close_idle_connections(self) -> None:
        while self._idle:
            self._idle.pop().close()
        while self._pinned:
            self._pinned.pop().close()

    def close_unused_connections(self) -> None:
        previous, self._last_request_counts = self._last_request_counts, {}
        idle, self._idle = self._idle, []
        for connection in idle:
            if previous.get(connection) == connection.request_count:
                connection.close()
            else:
                self._last_request_counts[connection] = connection.request_count
                self._idle.append(connection)

    def _discard_after_settings_change(self) -> None:
        super()._discard_after_settings_change()
        for connection in self._all:
            connection.expires = 0.0
        for attempt in self._connecting:
            attempt.prevent_reuse()

    # The limit on the connections of all workers: see `limits/backend_connections.py`.

    def set_connection_limit(self, name: str, limit: int) -> None:
        if self._limit is not None:
            if self._limit.limit == limit:
                return
            self._limit.publish(0, 0)
        self._limit = ConnectionLimit(name, limit, self._poller) if limit else None
        if self._all or self._connecting:
            self._poller.watch_idle(self, monotonic())
            self.apply_connection_limit(monotonic())

    @property
    def has_closable_connection(self) -> bool:
        """Whether the pool has a limit, and an idle connection that it could give up."""
        return self._limit is not None and bool(self._idle)

    def apply_connection_limit(self, now: float) -> None:
        """Close the idle connections that are in the way, and open those for which there is room."""
        limit = self._limit
        self._publish_connections()
        for attempt, since in list(self._waiting.items()):
            if attempt.exchange is None:
                self.on_connect_done(attempt)
            elif limit is None or limit.claim(now) or now - since > WAIT_S_MAX:
                del self._waiting[attempt]
                attempt.deadline = min(attempt.deadline, now + self.connect_timeout)
                self._start_connecting(attempt)
            else:
                self._poller.poll_soon(self, now)
                break
        self._publish_connections()
        if limit is not None:
            for _ in range(min(limit.excess(now), len(self._idle))):
                self._idle.pop(0).close()  # It counts until `on_connection_lost`, when its socket closes.

    def _publish_connections(self) -> None:
        if self._limit is not None:
            # A pinned connection does not count, because closing it would end its client's login.
            established, waiting = len(self._all) - len(self._pinned), len(self._waiting)
            self._limit.publish(established + len(self._connecting) - waiting, waiting)

    # Called by established and pending connections.

    def on_connect_done(self, connecting: Http1ConnectAttempt) -> None:
        """Stop tracking a connection attempt that has finished."""
        self._connecting.discard(connecting)
        self._waiting.pop(connecting, None)
        self._publish_connections()
        if connecting is self._leader:
            self._leader = None
        self._deadlines.unwatch(connecting)

    def on_connection_made(self, connection: BackendConnection) -> None:
        """
        Start tracking a connection once it is established. uvloop creates its protocol earlier.
        """
        self._all.add(connection)
        self._deadlines.watch(connection)

    def record_backend_idle_close(self, connection: BackendConnection) -> None:
        """Update the keep-alive timeout estimate after the backend closed an idle connection."""
        if not connection.pinned:  # Pinned connections stay idle for as long as their clients do.
            now = monotonic()
            self._idle_estimator.record_close(now - connection.idle_since, now)
            self.avoid_race_until = self._idle_estimator.valid_until

    def warn_if_never_responded(self) -> None:
        """Log a hint after a close without a response, which is how PHP-FPM reacts to HTTP."""
        if not self.has_responded and self._context is None:
            problem = f"the backend closes connections without an HTTP response; {FASTCGI_HINT}"
            self.warn_throttled(self._address, problem)

    def on_connection_lost(self, connection: BackendConnection) -> None:
        self._deadlines.unwatch(connection)
        self._all.discard(connection)
        self._pinned.discard(connection)
        self._last_request_counts.pop(connection, None)
        if connection in self._idle:
            self._idle.remove(connection)
        self._publish_connections()

    def create_protocol(self, pool_key: PoolKey) -> BackendConnection:
        """Create the asyncio protocol for a new connection."""
        return BackendConnection(self, monotonic() + self.jittered_connection_lifetime(), pool_key)
