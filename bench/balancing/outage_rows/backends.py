"""The backends of the outage benchmark. They only sleep, and the body of each response is their role."""

import asyncio
import itertools
import random
import socket
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, field

from harness.ports import free_ports

POOL = "pool"
STANDBY = "standby"
HEALTH_PATH = "/healthz"
SLOW_PATH = "/slow/"  # The pool sleeps for the number of seconds that follows this prefix.
PAGE_S = 0.02
POST_BYTES = 8  # The body of a POST is its serial number, with this many digits.
PROBE_MARK = "lb-outlier-probe"  # Only Accord's own probes have this in their headers.

# Each backend has its own loopback address, so no other program takes its port while it is down.
_HOSTS = (f"127.77.{number // 250}.{number % 250 + 1}" for number in itertools.count())


@dataclass(frozen=True)
class Responses:
    """What a backend answers. The defaults describe a healthy one."""

    status: int = 200
    check_status: int = 200  # The status of `HEALTH_PATH`.
    path_statuses: Mapping[str, int] = field(default_factory=dict)  # These override `status`.
    error_headers: str = ""  # Header lines for responses whose status is not 200.
    shed_share: float = 0.0  # This share of the pages gets 503, at random.


@dataclass
class Arrivals:
    """What has reached the backends of one site."""

    posts: Counter[bytes] = field(default_factory=Counter)  # By body.
    probes: Counter[str] = field(default_factory=Counter)  # By role.
    at_standby: int = 0  # Requests of clients, without probes and health checks.


class Backend:
    """An HTTP/1.1 server whose public attributes may change at any time."""

    def __init__(self, role: str, arrivals: Arrivals) -> None:
        self.responses = Responses()
        self.page_s = PAGE_S
        self.slots: int | None = None  # While it works on this many pages, further ones get 503.
        self.worker: AbstractAsyncContextManager[None] = nullcontext()  # A lock makes pages take turns.
        self._role = role
        self._arrivals = arrivals
        self._endpoint = (next(_HOSTS), free_ports(1)[0])
        self._rng = random.Random()
        self._busy = 0
        self._awake = asyncio.Event()
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._black_hole: list[socket.socket] = []

    @property
    def address(self) -> str:
        """The address, as `host:port`."""
        return "{}:{}".format(*self._endpoint)

    async def start(self) -> None:
        """Start or repair the backend. Its capacity (`page_s`, `slots` and `worker`) stays as it is."""
        self.responses = Responses()
        if self._server is None:
            self.kill()
            self._server = await asyncio.start_server(self._serve, *self._endpoint, backlog=512)
        self._awake.set()

    def kill(self) -> None:
        """Close all connections, and refuse new ones."""
        self._stop_listening()
        for writer in self._writers:
            writer.transport.abort()

    def freeze(self) -> None:
        """Accept connections and requests, but answer none."""
        self._awake.clear()

    def power_off(self) -> None:
        """Let open connections fall silent, and drop the packets of new ones."""
        self.freeze()
        self._stop_listening()
        # Linux drops a SYN if the listen queue is full, and one connection fills a queue of length 0.
        filler = socket.socket()
        self._black_hole = [socket.create_server(self._endpoint, backlog=0), filler]
        filler.setblocking(False)
        filler.connect_ex(self._endpoint)

    def _stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()
        for sock in self._black_hole:
            sock.close()
        self._server, self._black_hole = None, []

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            with suppress(OSError, EOFError, asyncio.CancelledError):  # The connection or the run has ended.
                while True:
                    path = await self._receive(reader)
                    await self._awake.wait()
                    writer.write(self._response(await self._work(path)))
        finally:
            self._writers.discard(writer)
            writer.transport.abort()

    async def _receive(self, reader: asyncio.StreamReader) -> str:
        """Read and count a request, and return its path."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        method, path, _ = head.split(" ", 2)
        if method == "post":
            body = await reader.readexactly(POST_BYTES)
            self._arrivals.posts[body] += 1
        if PROBE_MARK in head:
            self._arrivals.probes[self._role] += 1
        elif path != HEALTH_PATH and self._role == STANDBY:
            self._arrivals.at_standby += 1
        return path

    async def _work(self, path: str) -> int:
        """Take as long as the request needs, and return its status."""
        responses = self.responses
        if path == HEALTH_PATH:
            return responses.check_status
        if (status := responses.path_statuses.get(path, responses.status)) != 200:
            return status
        is_full = self.slots is not None and self._busy >= self.slots
        if is_full or self._rng.random() < responses.shed_share:
            return 503
        is_slow = path.startswith(SLOW_PATH) and self._role == POOL
        seconds = float(path.removeprefix(SLOW_PATH)) if is_slow else self.page_s
        self._busy += 1
        async with self.worker:
            await asyncio.sleep(seconds)
        self._busy -= 1
        return 200

    def _response(self, status: int) -> bytes:
        headers = "" if status == 200 else self.responses.error_headers
        head = f"HTTP/1.1 {status} X\r\n{headers}Content-Length: {len(self._role)}\r\n\r\n"
        return (head + self._role).encode()
