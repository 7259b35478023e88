"""The backends of the overload benchmark. Each sleeps for the time in a request's `Demands` header."""

import asyncio
import re
from contextlib import ExitStack

from balancing import scenarios
from balancing.configs import HOST
from balancing.model import Backend
from balancing.overload_rows.rows import PAGES, PATHS, Row
from balancing.testbed import start_server
from balancing.traffic import BODY, HEAD, MARK, Connection

DEMAND = re.compile(rb"\r\ndemands: ([\d.]+)", re.IGNORECASE)
PAGE_PATHS = {PATHS[kind] for kind in PAGES}
RESPONSE = HEAD % (200, b"plain", len(BODY), MARK) + BODY
STREAM_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n"


class ModelConnection(Connection):
    """A connection to a modelled backend, which finishes a request even if its client has left."""

    def __init__(self, stack: ExitStack, backend: Backend, *, closes_early: bool) -> None:
        super().__init__(stack)
        self._backend = backend
        self._closes_early = closes_early
        self._is_busy = False
        self._is_last_request = False

    def eof_received(self) -> bool:
        self._is_last_request = True
        return self._is_busy and not self._closes_early

    def data_received(self, data: bytes) -> None:
        self.received += data
        if not self.received.endswith(b"\r\n\r\n"):
            return
        path = self.received.split(b" ", 2)[1].decode()
        demand = float(found[1]) if (found := DEMAND.search(self.received)) else 0.0
        self.received = b""
        self._is_busy = True
        loop = asyncio.get_running_loop()
        if path in PAGE_PATHS:
            request = scenarios.Request(loop.time(), demand, "work")
            self._backend.submit(request, lambda _: self._finish(RESPONSE))
        elif path == PATHS["stream"]:
            self._is_last_request = True
            self.write(STREAM_HEAD)
            loop.call_later(demand, self._finish, BODY)
        else:
            loop.call_later(demand, self._finish, RESPONSE)

    def _finish(self, data: bytes) -> None:
        self._is_busy = False
        self.write(data)
        if self._is_last_request:
            self.transport.close()


async def start_backend(stack: ExitStack, row: Row, port: int) -> None:
    """Start one of a row's backends, which runs until `stack` is closed."""
    if row.server in ("gunicorn", "php-fpm"):
        await start_server(stack, row.server, port, row.slots)
        return
    loop = asyncio.get_running_loop()
    backend = Backend(scenarios.Row(row.about, slots=(row.real_slots,)), 0, row.seconds, loop)
    server = await loop.create_server(
        lambda: ModelConnection(stack, backend, closes_early=row.server == "closing"),
        HOST,
        port,
        backlog=2048,
    )
    stack.callback(server.close)
