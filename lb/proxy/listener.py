"""A worker's listening sockets: accepting connections, pausing at limits, and draining."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
from collections import Counter
from collections.abc import Container, Coroutine
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Final

from lb.http.local_reply import Reply
from lb.proxy.clients.drain import Parting
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.idle_eviction import make_room, waiting
from lb.proxy.clients.proxy_header import ProxyHeaderReader
from lb.proxy.server import SERVERS_A_QUEUE, ProxyServer
from lb.proxy.sockets.tls import TlsTransport

BACKLOG: Final = 4096
DRAIN_POLL_S: Final = 0.05
IDLE_S: Final = 1.0  # Time allowed for idle clients to leave, if no other worker takes over.
LAST_WORDS_S: Final = 0.5  # Time allowed for the final 503 responses to be sent.
WAIT_S: Final = 1.0  # Time that clients over the connection limit wait before they get a 503.
CROWD_PATIENCE: Final = 0.5  # Fraction of WAIT_S after which idle connections are evicted.
ACCEPTED_A_TURN: Final = 32  # Connections per loop iteration, when accepting manually.
REFUSED_A_TICK: Final = 64  # Limits the time that one tick spends rejecting clients.

Queue = tuple[str, int]  # an accept queue: the address as written in the config, and a worker slot
Servers = tuple[asyncio.Server, ...]  # for one queue; empty while accepting manually


class Listeners:
    """
    The listening sockets of this worker, by address and worker slot.

    While there is ample capacity, the event loop's servers accept connections. Near a limit, this
    class closes those servers and accepts manually, so that excess clients wait in the backlog.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, server: ProxyServer) -> None:
        self._loop = loop
        self._server = server
        self._servers: dict[Queue, tuple[Servers, socket.socket]] = {}
        self._full_since: dict[Queue, float] = {}  # queues that are throttled, and since when
        self._watched: set[Queue] = set()  # throttled queues that are being accepted manually
        self._opening: set[asyncio.Task[None]] = set()  # little more than ACCEPTED_A_TURN
        self._coming: Counter[str] = Counter()  # accepted but not yet counted, per listener
        self._looking = False
        meters, worker = server.worker.meters, server.worker.worker
        self._view = meters.view
        self._paused = meters.gauge("lb_worker_accept_paused", worker=str(worker))
        server.on_full, server.on_gone = self._full, self._gone
        self._crowded_since: dict[str, float] = {}  # listeners with clients in the backlog
        server.worker.deadlines.every_tick(self._make_room)
        server.worker.deadlines.every_tick(self._let_in)

    @property
    def live(self) -> int:
        """The number of open client connections."""
        return len(self._server.clients)

    async def open(self, address: str, slot: int, sock: socket.socket) -> None:
        """Take ownership of `sock` and start accepting. `address` is as written in the config."""
        if (address, slot) in self._servers:
            sock.close()
            return
        sock.setblocking(False)
        sock.listen(BACKLOG)  # A socket that was added by an upgrade is not yet listening.
        if self._has_plenty(address):
            self._servers[address, slot] = (await self._serve(address, sock), sock)
        else:
            self._servers[address, slot] = ((), sock)
            self._full_since[address, slot] = monotonic()
            self._let_in(monotonic())

    async def _serve(self, address: str, sock: socket.socket) -> Servers:
        """
        Start event loop servers that accept on `sock`.

        A uvloop server accepts one connection per loop iteration, and an iteration per connection
        is expensive, so each queue has several servers (docs/decisions/0035).
        """

        def accept() -> ClientConnection | TlsTransport | ProxyHeaderReader:
            return self._server.accept(address)

        unix = sock.family == socket.AF_UNIX
        create: Any = self._loop.create_unix_server if unix else self._loop.create_server
        more: dict[str, Any] = {"backlog": BACKLOG}
        if unix:  # Since Python 3.13, the first worker to close would unlink the socket file.
            more["cleanup_socket"] = False
        return tuple(
            [await create(accept, sock=sock.dup(), **more) for _ in range(SERVERS_A_QUEUE)]
        )

    async def close(
        self, address: str, slot: int, *, for_good: bool = True, followed: bool = False
    ) -> None:
        """
        Stop accepting on a queue, without closing established connections.

        Connections in the backlog have completed their handshake, so they are accepted first.

        Args:
            address: The address as written in the config.
            slot: The worker slot that owns the queue.
            for_good: No other process will accept on this socket. New connections are blocked, and
                existing ones end with `Connection: close`.
            followed: Another worker already accepts on this socket. The backlog is left to it,
                because it might exceed this worker's limits.
        """
        found = self._servers.pop((address, slot), None)
        if found is None:
            return
        servers, sock = found
        if for_good:
            _let_nobody_in(sock)
        self._leave_to_server((address, slot), sock)
        _close_all(servers)
        if not followed:
            await asyncio.sleep(0)  # Allow pending handshakes to reach the backlog.
            await self._accept_rest(address, sock, endless=not for_good)
        sock.close()
        if for_good and not any(served == address for served, _ in self._servers):
            for client in tuple(self._server.clients):
                if client.address == address:
                    client.draining = True

    async def drain(self, seconds: float, *, followed: bool = False) -> None:
        """Stop accepting, give in-flight requests `seconds` to finish, then abort the rest."""
        for address, slot in tuple(self._servers):
            await self.close(address, slot, for_good=False, followed=followed)
        # If no worker takes over, waiting for idle connections would only prolong the outage.
        idle = seconds if followed else min(seconds, IDLE_S)
        await self._let_finish(seconds, idle)
        await self.end_the_rest("node.drain_timeout expired")

    def say_goodbye(self, seconds: float) -> None:
        """Keep accepting, but close client connections gracefully over the next `seconds`."""
        self._server.leaving = True
        if seconds:
            self._spawn(self._let_finish(seconds, seconds, inf))

    async def end_the_rest(self, why: str) -> None:
        """
        Return 503 with the reason `why` for unanswered requests, then abort all connections.

        The 503 matters because wget, libcurl, Java's HttpURLConnection and other clients resend a
        request, even a POST, if the connection closes without a response.
        """
        clients = tuple(self._server.clients)
        unanswered = [each for client in clients for each in client.exchanges if each.unanswered]
        for exchange in unanswered:
            exchange.end_early(Reply(503, "shutdown", why))
        if unanswered:
            await self._let_finish(LAST_WORDS_S, LAST_WORDS_S)
        for client in tuple(self._server.clients):
            client.kill("shutdown")

    async def _let_finish(self, seconds: float, idle: float, tunnels: float = 0.0) -> None:
        """
        Wait up to `seconds` for clients to leave (see `Parting`). `tunnels=0` means `seconds`.
        """
        now = monotonic()
        until, parting = now + seconds, Parting(now, idle, tunnels or seconds)
        while self._server.clients and now < until:
            parting.go_on(tuple(self._server.clients), now)
            await asyncio.sleep(DRAIN_POLL_S)
            now = monotonic()

    # Throttling at connection and descriptor limits.

    def _full(self, listener: str) -> None:
        """Throttle a listener that is at or near its limit, so that clients wait in the backlog."""
        # Deferred, because the loop's server is in the middle of accepting a connection.
        name_of = self._server.listener_name
        if any(
            found[0] and name_of(queue[0]) == listener for queue, found in self._servers.items()
        ):
            self._loop.call_soon(self._hold_back, listener)

    def _hold_back(self, listener: str) -> None:
        self._cease({listener})
        self._let_in(monotonic())

    def _cease(self, listeners: Container[str] | None = None) -> None:
        """Close the event loop servers of `listeners`, or of all listeners if it is None."""
        for queue, (servers, sock) in self._servers.items():
            if servers and (listeners is None or self._server.listener_name(queue[0]) in listeners):
                _close_all(servers)  # These are duplicate descriptors, so the backlog survives.
                self._servers[queue] = ((), sock)
                self._full_since[queue] = monotonic()

    def _gone(self) -> None:
        """Schedule another accept pass, because a closed connection may have freed capacity."""
        if self._full_since and not self._looking:
            self._looking = True
            self._loop.call_soon(self._look_again)

    def _look_again(self) -> None:
        self._looking = False
        self._let_in(monotonic())

    def _let_in(self, now: float) -> None:
        """
        Accept on throttled queues as capacity allows, and reject clients that waited too long.
        """
        if self._server.descriptors.room <= 0:
            self._cease()  # Without descriptors, a loop server would accept and close clients.
        # Servers on the listener's other addresses would use up the capacity computed below.
        self._cease({self._server.listener_name(address) for address, _ in self._full_since})
        held = 0
        for queue, since in tuple(self._full_since.items()):
            _, sock = self._servers[queue]
            listener = self._server.listener_name(queue[0])
            room = self._server.room(queue[0]) - self._coming[listener]
            if room > 0:
                # Move this queue to the end, for fairness between queues.
                del self._full_since[queue]
                self._full_since[queue] = now
                emptied = self._accept_some(queue[0], sock, min(room, ACCEPTED_A_TURN))
                if emptied and self._has_plenty(queue[0]):
                    self._leave_to_server(queue, sock)
                    self._spawn(self._reopen(queue, sock))
                else:
                    self._watch(queue, sock)
                continue
            held += 1
            if queue in self._watched:
                self._watched.discard(queue)
                self._loop.remove_reader(sock.fileno())
            if now - since >= WAIT_S and self._server.descriptors.room > 0:
                self._accept_some(queue[0], sock, REFUSED_A_TICK)
        self._view[self._paused] = held

    def _make_room(self, now: float) -> None:
        """Evict idle connections from listeners whose backlog has waited too long."""
        before, self._crowded_since = self._crowded_since, {}
        server = self._server
        for queue in self._full_since:
            listener, wanted = server.listener_name(queue[0]), waiting(self._servers[queue][1])
            if not wanted:
                continue
            since = self._crowded_since[listener] = before.get(listener, now)
            wanted -= max(0, server.room(queue[0]))
            if wanted <= 0 or now - since < WAIT_S * CROWD_PATIENCE:
                continue
            if make_room(server.worker.deadlines.watched, listener, wanted):
                # Do not reject clients that are about to be accepted.
                self._full_since[queue] = now

    def _has_plenty(self, address: str) -> bool:
        return self._server.has_plenty(address, self._coming[self._server.listener_name(address)])

    def _watch(self, queue: Queue, sock: socket.socket) -> None:
        """
        Accept manually whenever the socket is readable.

        The event loop's servers would exceed the limits before they could be closed.
        """
        if queue not in self._watched:
            self._watched.add(queue)
            self._loop.add_reader(sock.fileno(), self._look_again)

    def _accept_some(self, address: str, sock: socket.socket, most: int) -> bool:
        """Accept up to `most` connections. Return True if the backlog is empty."""
        listener = self._server.listener_name(address)
        for _ in range(most):
            try:
                accepted, _ = sock.accept()
            except BlockingIOError:
                return True
            except OSError:  # Out of descriptors, or the client disconnected in the backlog.
                return False
            self._coming[listener] += 1
            self._spawn(self._take_in(address, listener, accepted))
        return False

    async def _take_in(self, address: str, listener: str, accepted: socket.socket) -> None:
        try:
            await self._take(address, accepted)
        finally:
            self._coming[listener] -= 1

    async def _take(self, address: str, accepted: socket.socket) -> None:
        accepted.setblocking(False)
        with suppress(OSError):  # The client disconnected while in the backlog.
            await self._loop.connect_accepted_socket(  # type: ignore[type-var]
                lambda: self._server.accept(address), accepted
            )

    async def _reopen(self, queue: Queue, sock: socket.socket) -> None:
        if not self._has(queue, sock):
            return  # The queue was closed before this task ran.
        if not self._has_plenty(queue[0]):  # Other queues have used up the capacity.
            self._full_since[queue] = monotonic()
            self._gone()
            return
        servers = await self._serve(queue[0], sock)
        if self._has(queue, sock):
            self._servers[queue] = (servers, sock)
        else:
            _close_all(servers)

    def _has(self, queue: Queue, sock: socket.socket) -> bool:
        return queue in self._servers and self._servers[queue][1] is sock

    def _leave_to_server(self, queue: Queue, sock: socket.socket) -> None:
        self._full_since.pop(queue, None)
        if queue in self._watched:
            self._watched.discard(queue)
            self._loop.remove_reader(sock.fileno())

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work)
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _accept_rest(self, address: str, sock: socket.socket, *, endless: bool) -> None:
        """
        Accept the remaining backlog, repeating until it is empty.

        If `endless` is set, the socket stays open for another process and the backlog may never
        empty, so only one pass is made.
        """
        while True:
            rest: list[socket.socket] = []
            with suppress(OSError):  # The backlog is empty, or descriptors have run out.
                while len(rest) < BACKLOG:
                    rest.append(sock.accept()[0])
            await asyncio.gather(*(self._take(address, accepted) for accepted in rest))
            if endless or not rest:
                return


def _close_all(servers: Servers) -> None:
    for server in servers:
        server.close()


# A classic BPF program that drops TCP segments with SYN and without ACK. See `_let_nobody_in`.
_NO_SYN: Final = (
    (0x30, 0, 0, 13),  # load the TCP flags byte
    (0x54, 0, 0, 0x12),  # mask SYN and ACK
    (0x15, 0, 1, 0x02),  # is only SYN set?
    (0x06, 0, 0, 0),  # drop
    (0x06, 0, 0, 0xFFFFFFFF),  # accept
)
_SO_ATTACH_FILTER: Final = 26


def _let_nobody_in(sock: socket.socket) -> None:
    """
    Make the kernel silently drop new connection attempts to `sock`.

    The filter applies to every process that shares the socket, and is never removed.

    Closing a listening socket resets the connections in its backlog, and one could arrive between
    the last accept and the close. If its SYN is dropped instead, the client retransmits a second
    later and gets a clean "connection refused".
    """
    if sock.family == socket.AF_UNIX:
        return
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in _NO_SYN))
    sock.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HP", len(_NO_SYN), ctypes.addressof(program)),
    )
