"""The HTTP/2 connection pool of one endpoint. Requests are multiplexed over few connections."""

from __future__ import annotations

import asyncio
import random
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.retry import Failure
from lb.errors import OurError
from lb.http2 import resets
from lb.http2.settings import BACKEND_STREAMS_MAX, HEAD_BYTES_MAX
from lb.proxy.backends.connection import ANY, Backend, Opening
from lb.proxy.backends.http2 import Http2BackendConnection, Http2BackendStream
from lb.proxy.backends.pool import CONNECTS_MAX, Awaited, Pool, in_words
from lb.proxy.sockets.deadlines import NEVER, Deadlines

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange

LEARNT_S: Final = 600.0  # Lifetime of a learned limit. The backend may have been replaced by then.


class StreamWaiter(Awaited):
    """A request that is waiting for a new connection, or for a free stream on an existing one."""

    __slots__ = ("_pool", "deadline", "started")

    def __init__(self, pool: Http2Pool, exchange: RunningExchange, timeout: float) -> None:
        super().__init__(exchange)
        self._pool = pool
        self.started = monotonic()
        self.deadline = self.started + timeout

    def on_deadline(self, now: float) -> None:
        """Fail the request, because `timeouts.connect` has expired."""
        detail = "the upstream's timeouts.connect expired"
        self._pool.turn_away(self, Failure.CONNECT_TIMEOUT, detail)


class Dial:
    """A pending connection. It remains pending until the backend's SETTINGS frame has arrived."""

    __slots__ = ("_pool", "_task", "connection", "deadline")

    def __init__(self, pool: Http2Pool, timeout: float) -> None:
        self._pool = pool
        self.connection: Http2BackendConnection | None = None
        self.deadline = monotonic() + timeout
        self._task = pool.dial(self._make, ANY)
        self._task.add_done_callback(self._done)

    def on_deadline(self, now: float) -> None:
        """Cancel the connection attempt, and fail any requests that are still waiting."""
        self._pool.dial_failed(self, None)
        self._task.cancel()
        if self.connection is not None:
            self.connection.close()

    def _make(self) -> Http2BackendConnection:
        self.connection = self._pool.make_shared()
        return self.connection

    def _done(self, task: asyncio.Task[tuple[asyncio.Transport, Http2BackendConnection]]) -> None:
        error = None if task.cancelled() else task.exception()
        if task.cancelled() or error is not None:
            self._pool.dial_failed(self, error)
        if error is not None and not isinstance(error, OSError):
            raise OurError(f"internal error while connecting: {error!r}") from error


class Http2Pool(Pool):
    """Opens streams on existing connections, and adds a connection when all of them are full."""

    def __init__(
        self,
        address: str,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        rng: random.Random,
    ) -> None:
        self._connections: list[Http2BackendConnection] = []
        self._places: dict[StreamWaiter, None] = {}  # at most CONNECTS_MAX
        self._dials: set[Dial] = set()
        self._head_max = HEAD_BYTES_MAX, 0.0  # header size limit, and when it expires
        self.resets_max = resets.RESETS_MAX  # RST_STREAM limit per connection
        self._resets_max_until = NEVER  # when a lower limit expires
        self.silent_since = 0.0  # Connections that have received nothing since are presumed dead.
        self.watch = deadlines.watch
        self.unwatch = deadlines.forget
        super().__init__(address, loop, deadlines, rng)

    # Called by `Exchange`.

    def take(self, now: float) -> Backend | None:
        for connection in self._connections:
            if connection.takes(now):
                return Http2BackendStream(connection, self.response_timeout, self.stall_timeout)
        return None

    def take_of(self, opening: Opening, now: float, *, calm: bool = False) -> Backend | None:
        return self.take(now)

    def connect(self, exchange: RunningExchange, opening: Opening = ANY) -> Awaited | None:
        if len(self._places) >= CONNECTS_MAX:
            return None
        place = StreamWaiter(self, exchange, self.connect_timeout)
        self._places[place] = None
        self.watch(place)
        self._loop.call_soon(self._serve)
        return place

    def turn_away(self, place: StreamWaiter, failure: Failure, detail: str) -> None:
        """Remove a waiting request from the queue, and report a connection failure to it."""
        exchange = self._leave(place)
        if exchange is not None:
            exchange.connect_failed(failure, detail)

    def _leave(self, place: StreamWaiter) -> RunningExchange | None:
        self._places.pop(place, None)
        self.unwatch(place)
        place.deadline = NEVER
        exchange, place.exchange = place.exchange, None
        return exchange

    def _serve(self) -> None:
        """Give streams to waiting requests in FIFO order, and open connections for the rest."""
        now, full = monotonic(), False
        for place in tuple(self._places):
            if place.exchange is None:
                self._leave(place)
            elif not full and (stream := self.take(now)) is not None:
                exchange = self._leave(place)
                if exchange is not None:
                    exchange.connected(stream, now - place.started)
            else:
                full = True
        while len(self._dials) * min(BACKEND_STREAMS_MAX, self.resets_max) < len(self._places):
            dial = Dial(self, self.connect_timeout)
            self._dials.add(dial)
            self.watch(dial)

    # Called by established and pending connections.

    def make_shared(self) -> Http2BackendConnection:
        """Create the asyncio protocol for a new connection."""
        if monotonic() >= self._resets_max_until:
            self.resets_max, self._resets_max_until = resets.RESETS_MAX, NEVER
        return Http2BackendConnection(self, self._loop, monotonic() + self.age())

    def head_max(self, now: float) -> int:
        """Return the request header size limit to assume unless the backend announces one."""
        size, until = self._head_max
        return size if now < until else HEAD_BYTES_MAX

    def learn_head_max(self, size: int, now: float) -> None:
        """Lower the header size limit to `size` bytes, after the backend rejected `size + 1`."""
        self._head_max = size, now + LEARNT_S
        for connection in self._connections:
            connection.learn_head_max(size)

    def learn_resets_max(self, count: int, now: float) -> None:
        """Lower the limit on resets, after the backend has closed a connection over them."""
        self.resets_max = min(self.resets_max, count)
        self._resets_max_until = now + LEARNT_S

    def learn_silence(self, since: float) -> None:
        """Avoid every connection that is as silent as a dead one: an outage often cuts all."""
        self.silent_since = max(self.silent_since, since)

    def dial_failed(self, dial: Dial, error: BaseException | None) -> None:
        """Fail all waiting requests after a connection error. `error` is None for a timeout."""
        if dial not in self._dials:
            return
        self._end(dial)
        if error is None:
            self._refuse(Failure.CONNECT_TIMEOUT, "the upstream's timeouts.connect expired")
        else:
            self._refuse(self.blame(error), in_words(error))

    def _end(self, dial: Dial) -> None:
        self._dials.discard(dial)
        self.unwatch(dial)

    def _refuse(self, failure: Failure, why: str) -> None:
        for place in tuple(self._places):
            self.turn_away(place, failure, why)

    def ready(self, connection: Http2BackendConnection, now: float) -> None:
        """Start using a connection that can now accept streams."""
        for dial in tuple(self._dials):
            if dial.connection is connection:
                self._end(dial)
        if connection not in self._connections:  # A known connection may become ready again.
            self._connections.append(connection)
            self.watch(connection)
        connection.deadline = now + self._idle_s
        self._serve()
        if not connection.streams:
            self.rested(connection, now)

    def rested(self, connection: Http2BackendConnection, now: float) -> None:
        """
        Start the idle timeout of a connection that has no streams, or close it if it is spent.
        """
        connection.quiet_since = now
        if self._closing or now >= connection.expires or connection.is_spent(now):
            connection.close()
        else:
            idle_s = min(self._idle_s, self._limit.allowed(now))
            connection.deadline = min(now + idle_s, connection.doubted_at)

    def has_room(self) -> None:
        """Wake the waiting requests, because a stream has closed."""
        if self._places:
            self._loop.call_soon(self._serve)

    def ended_early(self, connection: Http2BackendConnection) -> None:
        """Update the keep-alive timeout estimate after the backend closed an idle connection."""
        now = monotonic()
        self._limit.closed(now - connection.quiet_since, now)

    def gone(self, connection: Http2BackendConnection, why: str) -> None:
        """Remove a closed connection. If it never became ready, fail the waiting requests."""
        self.unwatch(connection)
        if connection in self._connections:
            self._connections.remove(connection)
            return
        for dial in tuple(self._dials):
            if dial.connection is connection:
                self._end(dial)
                self._refuse(Failure.TLS, why)

    # Idle connections.

    @property
    def idle_count(self) -> int:
        return sum(not each.streams for each in self._connections)

    @property
    def busy_count(self) -> int:
        return len(self._connections) - self.idle_count

    def close_idle(self) -> None:
        super().close_idle()
        if not any(place.exchange for place in self._places):
            for dial in tuple(self._dials):
                dial.on_deadline(monotonic())  # Cancel it, since no request is waiting.

    def drop_idle(self) -> None:
        for connection in tuple(self._connections):
            if not connection.streams:
                connection.close()

    def drop_unused(self) -> None:
        self.drop_idle()

    def _outdate(self) -> None:
        super()._outdate()
        for connection in self._connections:
            connection.expires = 0.0
