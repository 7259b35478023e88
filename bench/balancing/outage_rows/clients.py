"""The clients of the outage benchmark. They reuse a connection after a success, and never retry."""

import asyncio
import random
import re
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

from common.proxy_configs import BenchError

from balancing.configs import HOST
from balancing.outage_rows.backends import POOL, POST_BYTES

PATIENCE_S = 10.0
PAGES = ("/cart", "/news", "/search", "/user")
# A client that only asks for broken or hanging pages has its own address. Its requests are not scored.
INNOCENT_SOURCE = "127.78.0.1"
CULPRIT_SOURCE = "127.79.0.1"
CONTENT_LENGTH = re.compile(r"content-length: *(\d+)")

type Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Visit(NamedTuple):
    """A request and its outcome. Times are in seconds, on the monotonic clock."""

    began: float
    seconds: float
    method: str
    status: int  # 0 if no whole response arrived in time.
    body: str  # The role of the backend, unless the proxy answered itself.

    @property
    def ended(self) -> float:
        return self.began + self.seconds

    @property
    def is_served_by_pool(self) -> bool:
        return self.status == 200 and self.body == POOL


class Clients:
    """The clients of one site."""

    def __init__(self, host: str, port: int) -> None:
        self.visits: list[Visit] = []  # Only those of innocent clients.
        self.rng = random.Random()
        self._host = host
        self._port = port
        self._idle: list[Connection] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def browse(self, rate: float) -> None:
        """Send `rate` requests per second until cancelled. About half of them are POSTs."""
        due = monotonic()
        while True:
            due += self.rng.uniform(0.5, 1.5) / rate
            await asyncio.sleep(due - monotonic())
            self.send(self.rng.choice(("GET", "POST")), self.rng.choice(PAGES))

    def send(
        self, method: str, path: str, patience_s: float = PATIENCE_S, *, is_innocent: bool = True
    ) -> None:
        """Start a request, without waiting for its response."""
        number = len(self._tasks)

        async def visit() -> None:
            outcome = await self._ask(method, path, number, patience_s, is_innocent)
            if is_innocent:
                self.visits.append(outcome)

        self._tasks.append(asyncio.create_task(visit()))

    async def can_reach_pool(self) -> bool:
        """Send a request that is not scored, and return whether the pool served it."""
        return (await self._ask("GET", "/news", 0, PATIENCE_S, is_innocent=True)).is_served_by_pool

    async def finish(self) -> None:
        """Wait until all requests have ended."""
        await asyncio.gather(*self._tasks)

    def close(self) -> None:
        """Close the idle connections."""
        for _, writer in self._idle:
            writer.transport.abort()

    async def _ask(self, method: str, path: str, number: int, patience_s: float, is_innocent: bool) -> Visit:
        request = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\n"
        request += (
            f"Content-Length: {POST_BYTES}\r\n\r\n{number:0{POST_BYTES}}" if method == "POST" else "\r\n"
        )
        began, status, body = monotonic(), 0, ""
        with suppress(OSError, EOFError):  # This includes the timeout. The status remains 0.
            async with asyncio.timeout(patience_s):
                status, body = await self._exchange(request.encode(), is_innocent)
        return Visit(began, monotonic() - began, method, status, body)

    async def _exchange(self, request: bytes, is_innocent: bool) -> tuple[int, str]:
        """Send a request, and return the status and the body of its response."""
        reader, writer = await self._connect(INNOCENT_SOURCE if is_innocent else CULPRIT_SOURCE)
        is_reusable = False
        try:
            writer.write(request)
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            if (length := CONTENT_LENGTH.search(head)) is None:
                raise BenchError(f"the clients cannot read a response without Content-Length:\n{head}")
            body = await reader.readexactly(int(length[1]))
            status = int(head.split(maxsplit=2)[1])
            is_reusable = is_innocent and status == 200 and "connection: close" not in head
            return status, body.decode()
        finally:
            if is_reusable:
                self._idle.append((reader, writer))
            else:
                writer.transport.abort()

    async def _connect(self, source: str) -> Connection:
        """Return an idle connection, or else a new one from the address `source`."""
        while self._idle:
            reader, writer = self._idle.pop()
            if not reader.at_eof():
                return reader, writer
            writer.close()
        return await asyncio.open_connection(HOST, self._port, local_addr=(source, 0))
