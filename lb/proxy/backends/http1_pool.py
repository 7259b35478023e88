"""Connections to one endpoint that speaks HTTP/1.1: each carries one exchange at a time."""

from __future__ import annotations

import asyncio
import random
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.errors import OurError
from lb.proxy.backends.backend import ANY, Backend, Opening
from lb.proxy.backends.backend_http1 import BackendConnection
from lb.proxy.backends.pool import CONNECTS_MAX, Awaited, Pool, in_words
from lb.proxy.sockets.deadlines import NEVER, Deadlines

if TYPE_CHECKING:
    from lb.proxy.running import RunningExchange

EXCHANGES_MAX: Final = 1000  # that one connection carries
IDLE_HINT_MAX_S: Final = 60.0


class Connecting(Awaited):
    """A connection being made. Without its exchange it is pooled."""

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
        """Give up connecting."""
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
                self._connection.close()  # It may have stood just before.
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
    """Makes, lends and keeps connections; the last one used is lent first, so extras age out."""

    def __init__(
        self,
        address: str,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        rng: random.Random,
    ) -> None:
        self._idle: list[BackendConnection] = []
        self._owned: set[BackendConnection] = set()  # idle, and each a client's alone
        self._all: set[BackendConnection] = set()
        self._connecting: set[Connecting] = set()
        self._rested: dict[BackendConnection, int] = {}  # how often each had carried, last time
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
        """Close one that is of no use any more, perhaps since the backend has closed it."""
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
        """Keep a connection whose response ended cleanly, if it is worth keeping."""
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
            self._session = connection.session  # By now its tickets have come.
        hint = connection.idle_hint
        # Just under the backend's own bound, or its close meets our next request half way.
        seconds = self._idle_s if hint < 0 else min(hint - 1.0, IDLE_HINT_MAX_S)
        if now < self.wary_until:
            seconds = min(seconds, self._limit.allowed(now))
        connection.rest(now, now + seconds)
        self._idle.append(connection)

    def put_aside(self, connection: BackendConnection, now: float) -> bool:
        """Keep a connection for the client who has logged in over it; False: it is closed."""
        if self._closing or connection.closed or not connection.expires:
            connection.close()
            return False
        connection.rest(now, NEVER)  # The login would be lost with it.
        self._owned.add(connection)
        return True

    def take_back(self, connection: BackendConnection, now: float) -> bool:
        """Lend a connection to its client once more; False: it is closed."""
        if connection in self._owned:
            self._owned.remove(connection)
            if connection.is_fresh(now):
                return True
            connection.close()
        return False

    def _makes_room(self, connection: BackendConnection) -> bool:
        """Let the oldest go for one of its own kind: hardly anybody else could use either."""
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

    # Called by connections, and by those being made.

    def dialled(self, connecting: Connecting) -> None:
        """Forget a connection that is no longer being made."""
        self._connecting.discard(connecting)
        self._deadlines.forget(connecting)

    def made(self, connection: BackendConnection) -> None:
        """Count a connection from when it stands: uvloop makes its protocol before that."""
        self._all.add(connection)
        self._deadlines.watch(connection)

    def ended_early(self, connection: BackendConnection) -> None:
        """Learn from a connection that the backend has closed, and we had not."""
        if not connection.owned:  # Those idle for as long as their clients.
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
        """Make the protocol of a connection to come."""
        return BackendConnection(self, monotonic() + self.age(), opening)
