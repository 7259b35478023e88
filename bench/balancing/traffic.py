"""The clients and the modelled backends of the balancing benchmark, on real sockets."""

import asyncio
import random
from collections.abc import Sequence
from contextlib import ExitStack
from typing import cast

from balancing.configs import HOST, Site
from balancing.model import Backend, Figures, percentile_ms, summarise
from balancing.scenarios import Outcome, Request

CONNECTIONS = 120
BODY = b"<end>"
MARK = b"bench-backend"  # It distinguishes a backend's response from a proxy's error page.
HEAD = b"HTTP/1.1 %d X\r\nContent-Type: text/%s\r\nContent-Length: %d\r\nX-From: %s\r\n\r\n"
UPGRADE = b"HTTP/1.1 101 X\r\nConnection: upgrade\r\nUpgrade: websocket\r\nX-From: %s\r\n\r\n" % MARK


class Connection(asyncio.Protocol):
    """A connection that is closed with `stack`."""

    transport: asyncio.Transport

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._stack.callback(transport.close)

    def write(self, data: bytes) -> None:
        """Send data, unless the other side has gone."""
        if not self.transport.is_closing():
            self.transport.write(data)


class BackendConnection(Connection):
    """A connection from a proxy. The path of a request is its index in `requests`."""

    def __init__(self, stack: ExitStack, backend: Backend, requests: Sequence[Request]) -> None:
        super().__init__(stack)
        self._backend = backend
        self._requests = requests

    def eof_received(self) -> bool:
        return bool(self.received)  # A busy server does not close its side.

    def data_received(self, data: bytes) -> None:
        self.received += data
        if not self.received.endswith(b"\r\n\r\n"):
            return
        path = self.received.split(b" ", 2)[1]
        if path == b"/health":
            self._respond(200)
        elif path == b"/":  # Accord's outlier probe, which costs as much as any other request.
            now = asyncio.get_running_loop().time() - self._backend.origin
            self._backend.submit(Request(now, self._backend.row.mean, "work"), self._respond)
        elif (request := self._requests[int(path[1:])]).kind == "stream":
            self.write(HEAD % (200, b"event-stream", len(BODY), MARK))
            self._backend.submit(request, lambda _: self._finish(BODY))
        elif request.kind == "socket":
            self.write(UPGRADE)
            self._backend.submit(request, lambda _: self.transport.close())
        else:
            self._backend.submit(request, self._respond)

    def _respond(self, status: int) -> None:
        self._finish(HEAD % (status, b"plain", len(BODY), MARK) + BODY)

    def _finish(self, data: bytes) -> None:
        self.write(data)
        if b" HTTP/1.0\r\n" in self.received:
            self.transport.close()
        self.received = b""


class ClientConnection(Connection):
    """A connection to a proxy."""

    _status: asyncio.Future[int] | None = None

    async def ask(self, head: bytes, patience_s: float) -> int:
        """Send a request, and return the status as `Outcome` defines it."""
        loop = asyncio.get_running_loop()
        self._status = loop.create_future()
        self.received = b""
        self.write(head)
        timer = loop.call_later(patience_s, self._settle, 0)
        status = await self._status
        timer.cancel()
        if BODY not in self.received or b"\r\nconnection: close" in self.received.lower():
            self.transport.close()
        return status

    def data_received(self, data: bytes) -> None:
        self.received += data
        if BODY in self.received or (b"\r\n\r\n" in self.received and MARK not in self.received):
            self._settle(int(self.received[9:12]))

    def connection_lost(self, error: Exception | None) -> None:
        self._settle(-1)

    def _settle(self, status: int) -> None:
        if self._status is not None and not self._status.done():
            self._status.set_result(status)


class Cell:
    """One run of one row for one contender. Its sockets are closed with `stack`."""

    def __init__(self, stack: ExitStack, site: Site, requests: Sequence[Request], seconds: float) -> None:
        self.site = site
        self._stack = stack
        self._requests = requests
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self._backends = [
            Backend(site.row, index, seconds, self._loop) for index in range(len(site.backends))
        ]
        self._rng = random.Random(0)
        self._idle: list[ClientConnection] = []
        self._outcomes: list[Outcome] = []
        self._lags: list[float] = []

    async def open_backends(self) -> None:
        """Start the modelled backends, except for one that joins later."""
        await asyncio.gather(*(self._listen(each) for each in self._backends if not each.opens))

    async def open_clients(self) -> None:
        """Open the connections over which the requests are spread."""
        self._idle = [await self._connect(number) for number in range(CONNECTIONS)]

    async def run(self) -> Figures:
        """Send each request at its planned time, and wait for the responses."""
        origin = self._loop.time() + 0.5 + random.random() / 2  # The proxies should not all wake at once.
        async with asyncio.TaskGroup() as tasks:
            for backend in self._backends:
                backend.origin = origin
                if backend.opens:
                    tasks.create_task(self._listen(backend))
            for number, request in enumerate(self._requests):
                if (delay := origin + request.at - self._loop.time()) > 0:
                    await asyncio.sleep(delay)
                tasks.create_task(self._send(number, request, origin + request.at))
        return summarise(self._outcomes, self._backends) | {"lag": percentile_ms(self._lags, 0.99)}

    async def _listen(self, backend: Backend) -> None:
        await asyncio.sleep(backend.opens)
        port = self.site.backends[backend.index].port
        server = await self._loop.create_server(
            lambda: BackendConnection(self._stack, backend, self._requests), HOST, port
        )
        self._stack.callback(server.close)

    async def _connect(self, number: int) -> ClientConnection:
        ports, skew = self.site.ports, self.site.row.skew
        if skew and len(ports) > 1:
            ports = ports[:1] if number % CONNECTIONS < skew * CONNECTIONS else ports[1:]
        source = (f"127.0.1.{1 + number % 250}", 0)
        _, connection = await self._loop.create_connection(
            lambda: ClientConnection(self._stack), HOST, ports[number % len(ports)], local_addr=source
        )
        return connection

    async def _send(self, number: int, request: Request, due: float) -> None:
        self._lags.append(self._loop.time() - due)
        connection = self._idle.pop(self._rng.randrange(len(self._idle))) if self._idle else None
        if connection is None or connection.transport.is_closing():
            connection = await self._connect(number)
        if request.kind in ("poll", "stream", "socket"):
            self._idle.append(await self._connect(number))
        patience_s = self.site.row.patience if request.kind == "work" else self._seconds - request.at
        status = await connection.ask(self._head(number, request), patience_s)
        if request.kind == "work":
            self._outcomes.append(Outcome(min(self._loop.time() - due, patience_s), status))
        self._idle.append(connection)

    def _head(self, number: int, request: Request) -> bytes:
        lines = [f"{request.method} /{number} HTTP/1.1", "Host: a", f"Key: {request.key}"]
        if request.method == "POST":
            lines.append("Content-Length: 0")
        if request.kind == "stream":
            lines.append("Accept: text/event-stream")
        if request.kind == "socket":
            lines += ["Connection: upgrade", "Upgrade: websocket"]
        if self.site.row.server != "model":  # A real server learns from the request how long to sleep.
            outcomes = (each.outcome(request.at, request.demand) for each in self._backends)
            lines.append("Demands: " + ",".join(f"{each.seconds:.4f}" for each in outcomes))
        return "\r\n".join([*lines, "", ""]).encode()
