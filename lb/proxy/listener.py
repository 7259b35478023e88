"""Sockets that clients connect to: accepting, ceasing to, and ending well."""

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

from lb.http1.replies import Reply
from lb.proxy.clients.client_http1 import ClientConnection
from lb.proxy.clients.crowding import make_room, waiting
from lb.proxy.clients.parting import Parting
from lb.proxy.clients.proxy_header import ProxyHeaderReader
from lb.proxy.server import SERVERS_A_QUEUE, ProxyServer
from lb.proxy.sockets.tls import TlsTransport

BACKLOG: Final = 4096
DRAIN_POLL_S: Final = 0.05
IDLE_S: Final = 1.0  # until who idles has left, if nobody follows us
LAST_WORDS_S: Final = 0.5  # until our last answers have left
WAIT_S: Final = 1.0  # that clients over the limit wait before they are told that it is met
CROWD_PATIENCE: Final = 0.5  # of that, until silent ones make room for them
ACCEPTED_A_TURN: Final = 32  # where we accept by ourselves
REFUSED_A_TICK: Final = 64  # of those, so that telling them is not what there is most to do

Queue = tuple[str, int]  # an address as the config writes it, and a worker slot
Servers = tuple[asyncio.Server, ...]  # of one queue; none where we accept by ourselves


class Listeners:
    """The listening sockets that this worker serves; by address and worker slot."""

    def __init__(self, loop: asyncio.AbstractEventLoop, server: ProxyServer) -> None:
        self._loop = loop
        self._server = server
        self._servers: dict[Queue, tuple[Servers, socket.socket]] = {}
        self._full_since: dict[Queue, float] = {}  # of those where we hold clients back
        self._watched: set[Queue] = set()  # of those, where we accept by ourselves
        self._opening: set[asyncio.Task[None]] = set()  # ACCEPTED_A_TURN and few more
        self._coming: Counter[str] = Counter()  # to a listener, and not counted yet
        self._looking = False
        meters, worker = server.worker.meters, server.worker.worker
        self._view = meters.view
        self._paused = meters.gauge("lb_worker_accept_paused", worker=str(worker))
        server.on_full, server.on_gone = self._full, self._gone
        self._crowded_since: dict[str, float] = {}  # of the listeners where we hold clients back
        server.worker.deadlines.every_tick(self._make_room)
        server.worker.deadlines.every_tick(self._let_in)

    @property
    def live(self) -> int:
        """Open client connections."""
        return len(self._server.clients)

    async def open(self, address: str, slot: int, sock: socket.socket) -> None:
        """Accept on a socket that is ours to close; `address` as in the config."""
        if (address, slot) in self._servers:
            sock.close()
            return
        sock.setblocking(False)
        sock.listen(BACKLOG)  # Of a queue that came with an upgrade we are the first.
        if self._has_plenty(address):
            self._servers[address, slot] = (await self._serve(address, sock), sock)
        else:
            self._servers[address, slot] = ((), sock)
            self._full_since[address, slot] = monotonic()
            self._let_in(monotonic())

    async def _serve(self, address: str, sock: socket.socket) -> Servers:
        """
        Have the loop accept there.

        A server of uvloop's lets in one client a turn, and a turn for each is dear: so a queue has
        several (docs/decisions/0035).
        """

        def accept() -> ClientConnection | TlsTransport | ProxyHeaderReader:
            return self._server.accept(address)

        unix = sock.family == socket.AF_UNIX
        create: Any = self._loop.create_unix_server if unix else self._loop.create_server
        more: dict[str, Any] = {"backlog": BACKLOG}
        if unix:  # Since Python 3.13 its file would go with the first worker that leaves.
            more["cleanup_socket"] = False
        return tuple(
            [await create(accept, sock=sock.dup(), **more) for _ in range(SERVERS_A_QUEUE)]
        )

    async def close(
        self, address: str, slot: int, *, for_good: bool = True, followed: bool = False
    ) -> None:
        """
        Stop accepting there.

        Who is in the queue has been told that we are here, so the queue is taken to its end
        first. Connections stay: what runs ends with `Connection: close`. `for_good`: nobody
        else accepts there. `followed`: another worker does by now, so all who wait are its own;
        here they might be over our limits.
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
            await asyncio.sleep(0)  # Handshakes that have begun end in the queue.
            await self._accept_rest(address, sock, endless=not for_good)
        sock.close()
        if for_good and not any(served == address for served, _ in self._servers):
            for client in tuple(self._server.clients):
                if client.address == address:
                    client.draining = True

    async def drain(self, seconds: float, *, followed: bool = False) -> None:
        """Stop accepting, finish what runs within `seconds`, then end what is left."""
        for address, slot in tuple(self._servers):
            await self.close(address, slot, for_good=False, followed=followed)
        # Who stops alone has its clients wait for nobody.
        idle = seconds if followed else min(seconds, IDLE_S)
        await self._let_finish(seconds, idle)
        await self.end_the_rest("node.drain_timeout expired")

    def say_goodbye(self, seconds: float) -> None:
        """Go on accepting, and have clients go elsewhere meanwhile: we are about to stop."""
        self._server.leaving = True
        if seconds:
            self._spawn(self._let_finish(seconds, seconds, inf))

    async def end_the_rest(self, why: str) -> None:
        """
        Say that we stop, and why, where nothing was said yet; cut what is half said.

        To wget, libcurl, Java's HttpURLConnection and others a connection that ends without an
        answer means to send the request again, a POST too.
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
        """Wait for clients to leave; see `Parting`. `tunnels`: like all else if 0."""
        now = monotonic()
        until, parting = now + seconds, Parting(now, idle, tunnels or seconds)
        while self._server.clients and now < until:
            parting.go_on(tuple(self._server.clients), now)
            await asyncio.sleep(DRAIN_POLL_S)
            now = monotonic()

    # Holding clients back.

    def _full(self, listener: str) -> None:
        """No more may come to a listener, or few: let them wait in the kernel's queues."""
        # Not at once: who is being accepted is still the server's.
        name_of = self._server.listener_name
        if any(
            found[0] and name_of(queue[0]) == listener for queue, found in self._servers.items()
        ):
            self._loop.call_soon(self._hold_back, listener)

    def _hold_back(self, listener: str) -> None:
        self._cease({listener})
        self._let_in(monotonic())

    def _cease(self, listeners: Container[str] | None = None) -> None:
        """Have no server accept for these, or for any."""
        for queue, (servers, sock) in self._servers.items():
            if servers and (listeners is None or self._server.listener_name(queue[0]) in listeners):
                _close_all(servers)  # Dups of the socket: the queue stays, and who is in it.
                self._servers[queue] = ((), sock)
                self._full_since[queue] = monotonic()

    def _gone(self) -> None:
        """Somebody left: there may be room."""
        if self._full_since and not self._looking:
            self._looking = True
            self._loop.call_soon(self._look_again)

    def _look_again(self) -> None:
        self._looking = False
        self._let_in(monotonic())

    def _let_in(self, now: float) -> None:
        """Let in as many as there is room for; tell those who have waited long enough."""
        if self._server.descriptors.room <= 0:
            self._cease()  # Where none is left at all, a server closes whom it accepts.
        # Servers at a listener's other addresses would take the room that we see here.
        self._cease({self._server.listener_name(address) for address, _ in self._full_since})
        held = 0
        for queue, since in tuple(self._full_since.items()):
            _, sock = self._servers[queue]
            listener = self._server.listener_name(queue[0])
            room = self._server.room(queue[0]) - self._coming[listener]
            if room > 0:
                del self._full_since[queue]  # The next room is for who stands elsewhere.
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
        """Where others have waited for a while, have silent clients go."""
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
                self._full_since[queue] = now  # Nobody is refused who is about to come in.

    def _has_plenty(self, address: str) -> bool:
        return self._server.has_plenty(address, self._coming[self._server.listener_name(address)])

    def _watch(self, queue: Queue, sock: socket.socket) -> None:
        """
        Accept by ourselves, as many as there is room for.

        The loop's servers would go on past our limits before we can close them.
        """
        if queue not in self._watched:
            self._watched.add(queue)
            self._loop.add_reader(sock.fileno(), self._look_again)

    def _accept_some(self, address: str, sock: socket.socket, most: int) -> bool:
        """Accept so many at most; True if nobody is left in the queue."""
        listener = self._server.listener_name(address)
        for _ in range(most):
            try:
                accepted, _ = sock.accept()
            except BlockingIOError:
                return True
            except OSError:  # No descriptor after all, or it went while it stood there.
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
        with suppress(OSError):  # It went while it stood in the queue.
            await self._loop.connect_accepted_socket(  # type: ignore[type-var]
                lambda: self._server.accept(address), accepted
            )

    async def _reopen(self, queue: Queue, sock: socket.socket) -> None:
        if not self._has(queue, sock):
            return  # It was closed before we came to it.
        if not self._has_plenty(queue[0]):  # Many have come in elsewhere.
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
        Take in who stands in a queue, and who comes meanwhile, if that has an end.

        Where somebody else goes on there it has none, as long as more come than can be served.
        """
        while True:
            rest: list[socket.socket] = []
            with suppress(OSError):  # Nobody is left, or no descriptor.
                while len(rest) < BACKLOG:
                    rest.append(sock.accept()[0])
            await asyncio.gather(*(self._take(address, accepted) for accepted in rest))
            if endless or not rest:
                return


def _close_all(servers: Servers) -> None:
    for server in servers:
        server.close()


# Drops what opens a connection: a TCP segment with SYN and without ACK. See `_let_nobody_in`.
_NO_SYN: Final = (
    (0x30, 0, 0, 13),  # load the octet of flags
    (0x54, 0, 0, 0x12),  # of these, SYN and ACK
    (0x15, 0, 1, 0x02),  # SYN alone?
    (0x06, 0, 0, 0),  # drop
    (0x06, 0, 0, 0xFFFFFFFF),  # pass
)
_SO_ATTACH_FILTER: Final = 26


def _let_nobody_in(sock: socket.socket) -> None:
    """
    Have the kernel drop who knocks from now on, as if the packet were lost.

    This is the socket's, whoever else holds it, and nothing takes it back.

    Closing resets all who are in the queue, and between our last accept and the close somebody
    may get in. Dropped, a client knocks again a second later, and is refused in good order.
    """
    if sock.family == socket.AF_UNIX:
        return
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in _NO_SYN))
    sock.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HP", len(_NO_SYN), ctypes.addressof(program)),
    )
