"""The HTTP/1.1 connection pool of one endpoint. A connection carries one request at a time."""

from __future__ import annotations

import asyncio
import random
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.errors import OurError
from lb.proxy.backends.connection import ANY, Backend, Opening
from lb.proxy.backends.http1 import BackendConnection
from lb.proxy.backends.pool import CONNECTS_MAX, Awaited, Pool, in_words
from lb.proxy.sockets.deadlines import NEVER, Deadlines

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange

EXCHANGES_MAX: Final = 1000  # requests per connection, like nginx's keepalive_requests
IDLE_HINT_MAX_S: Final = 60.0


class Connecting(Awaited):
    """A pending connection. If its request stops waiting, the connection goes to the pool."""

    __slots__ = (
        "_connection",
        "_opening",
        "_pool",
        "_started",
        "_task",
        "deadline",
    )

    def __init__(
        self, pool: Http1Pool, exchange: RunningExchange, timeout: float, opening: Opening
    ) -> None:
        super().__init__(exchange)
        self._pool = pool
        self._opening = opening
        self._started = monotonic()
        self.deadline = self._started + timeout
        self._connection: BackendConnection | None = None
        self._task = pool.dial(self._make, opening)
        self._task.add_done_callback(self._done)

    def on_deadline(self, now: float) -> None:
        """Cancel the connection attempt, because `timeouts.connect` has expired."""
        self.deadline = NEVER
        self._task.cancel()

    def _make(self) -> BackendConnection:
        self._connection = self._pool.make(self._opening)
        return self._connection

    def _done(self, task: asyncio.Task[tuple[asyncio.Transport, BackendConnection]]) -> None:
        self._pool.dialled(self)
        exchange, self.exchange = self.exchange, None
        if task.cancelled():
            if self._connection is not None:
                self._connection.close()  # It may have connected just before the cancellation.
                self._pool.lost(self._connection)
            if exchange is not None:
                exchange.connect_failed(
                    Failure.CONNECT_TIMEOUT, "the upstream's timeouts.connect expired"
                )
            return
        error = task.exception()
        if error is None:
            _, connection = task.result()
            if exchange is None:
                self._pool.put(connection, monotonic())
            elif connection.closed:
                exchange.connect_failed(
                    Failure.CLOSED,
                    "the backend closed the connection immediately or sent data before the "
                    "request; check its port",
                )
            else:
                exchange.connected(connection, monotonic() - self._started)
        else:
            detail, failure = in_words(error), self._pool.blame(error)
            if exchange is not None:
                exchange.connect_failed(failure, detail)
            if not isinstance(error, OSError):
                raise OurError(f"internal error while connecting: {error!r}") from error


class Http1Pool(Pool):
    """Reuses idle connections in LIFO order, so that surplus connections time out."""

    def __init__(
        self,
        address: str,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        rng: random.Random,
    ) -> None:
        self._idle: list[BackendConnection] = []
        self._owned: set[BackendConnection] = set()  # idle, and pinned to one client each
        self._all: set[BackendConnection] = set()
        self._connecting: set[Connecting] = set()
        self._rested: dict[BackendConnection, int] = {}  # request counts at the last `drop_unused`
        super().__init__(address, loop, deadlines, rng)

    @property
    def idle_count(self) -> int:
        return len(self._idle) + len(self._owned)

    @property
    def busy_count(self) -> int:
        return len(self._all) - self.idle_count

    def take(self, now: float) -> Backend | None:
        idle = self._idle
        while idle:
            connection = idle.pop()
            if connection.quiet_since > now:
                idle.append(connection)
                return self.take_of(ANY, now)
            if connection.is_fresh(now):
                return connection
            self._drop(connection, now)
        return None

    def take_of(self, opening: Opening, now: float, *, calm: bool = False) -> Backend | None:
        idle = self._idle
        for at in range(len(idle) - 1, -1, -1):
            idled = now - idle[at].quiet_since
            if idle[at].opening == opening and (self._limit.suits(idled) if calm else idled >= 0):
                connection = idle.pop(at)
                if connection.is_fresh(now):
                    return connection
                self._drop(connection, now)
        return None

    def _drop(self, connection: BackendConnection, now: float) -> None:
        """Close an unusable connection. If it has not timed out, the backend ended it early."""
        if now < connection.deadline:
            self.ended_early(connection)
        connection.close()

    def connect(self, exchange: RunningExchange, opening: Opening = ANY) -> Awaited | None:
        if len(self._connecting) >= CONNECTS_MAX:
            return None
        connecting = Connecting(self, exchange, self.connect_timeout, opening)
        self._connecting.add(connecting)
        self._deadlines.watch(connecting)
        return connecting

    def put(self, connection: BackendConnection, now: float) -> None:
        """Return a connection to the pool after a complete response, or close it if unusable."""
        if (
            self._closing
            or connection.closed
            or now >= connection.expires
            or connection.carried >= EXCHANGES_MAX
            or (len(self._idle) >= self._idle_max and not self._makes_room(connection))
        ):
            connection.close()
            return
        if self._context is not None and connection.carried == 1 and not self.by_host:
            # TLS 1.3 sends session tickets after the handshake, so save the session for resumption
            # only after the first response.
            self._session = connection.session
        hint = connection.idle_hint
        # Stay just under the backend's Keep-Alive timeout, so that its close cannot race with the
        # next request.
        seconds = self._idle_s if hint < 0 else min(hint - 1.0, IDLE_HINT_MAX_S)
        if now < self.wary_until:
            seconds = min(seconds, self._limit.allowed(now))
        connection.rest(now, now + seconds)
        self._idle.append(connection)

    def put_aside(self, connection: BackendConnection, now: float) -> bool:
        """Reserve an authenticated connection for its client. If False, it has been closed."""
        if self._closing or connection.closed or not connection.expires:
            connection.close()
            return False
        connection.rest(now, NEVER)  # No idle timeout: closing would lose the authentication.
        self._owned.add(connection)
        return True

    def take_back(self, connection: BackendConnection, now: float) -> bool:
        """Reactivate a reserved connection for its client. If False, it is no longer usable."""
        if connection in self._owned:
            self._owned.remove(connection)
            if connection.is_fresh(now):
                return True
            connection.close()
        return False

    def _makes_room(self, connection: BackendConnection) -> bool:
        """
        Evict the oldest idle connection if `connection` is specific to a client or SNI name.

        Few requests can reuse such connections, so the newer one is more valuable. Return True if a
        connection was evicted.
        """
        if connection.opening == ANY or not self._idle:
            return False
        self._idle.pop(0).close()
        return True

    def drop_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()
        while self._owned:
            self._owned.pop().close()

    def drop_unused(self) -> None:
        before, self._rested = self._rested, {}
        idle, self._idle = self._idle, []
        for one in idle:
            if before.get(one) == one.carried:
                one.close()
            else:
                self._rested[one] = one.carried
                self._idle.append(one)

    def _outdate(self) -> None:
        super()._outdate()
        for connection in self._all:
            connection.expires = 0.0

    # Called by established and pending connections.

    def dialled(self, connecting: Connecting) -> None:
        """Stop tracking a connection attempt that has finished."""
        self._connecting.discard(connecting)
        self._deadlines.forget(connecting)

    def made(self, connection: BackendConnection) -> None:
        """
        Start tracking a connection once it is established. uvloop creates its protocol earlier.
        """
        self._all.add(connection)
        self._deadlines.watch(connection)

    def ended_early(self, connection: BackendConnection) -> None:
        """Update the keep-alive timeout estimate after the backend closed an idle connection."""
        if not connection.owned:  # Pinned connections stay idle for as long as their clients do.
            now = monotonic()
            self._limit.closed(now - connection.quiet_since, now)
            self.wary_until = self._limit.wary_until

    def lost(self, connection: BackendConnection) -> None:
        self._deadlines.forget(connection)
        self._all.discard(connection)
        self._owned.discard(connection)
        self._rested.pop(connection, None)
        if connection in self._idle:
            self._idle.remove(connection)

    def make(self, opening: Opening) -> BackendConnection:
        """Create the asyncio protocol for a new connection."""
        return BackendConnection(self, monotonic() + self.age(), opening)
