"""The clients of the overload benchmark. Each request has its own connection, from one of 250 addresses."""

import asyncio
import random
import socket
import struct
from contextlib import closing

from common.proxy_configs import BenchError

from balancing.configs import HOST
from balancing.overload_rows.configs import Site
from balancing.overload_rows.figures import Visit
from balancing.overload_rows.rows import PATHS, Request, workload
from balancing.testbed import START_TIMEOUT_S
from balancing.traffic import BODY

LONG_PATIENCE_S = 59.0  # For polls, streams and batches. It is just below the proxies' timeouts.
RETRY_DELAY_S = 0.5
BATCH_MARGIN_S = 10.0  # A batch stops this long before the end of the run, so that its queue empties in time.
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # A value of SO_LINGER.


class Clients:
    """The clients of one row for one contender."""

    def __init__(self, site: Site, seed: int) -> None:
        self.site = site
        self.visits: list[Visit] = []
        self.lags: list[float] = []  # How late each request was sent, in seconds.
        self._requests = workload(site.row, seed)
        self._rng = random.Random(seed)
        self._loop = asyncio.get_running_loop()
        self._origin = 0.0  # The loop's time at the start of the run.

    async def warm_up(self) -> None:
        """Send a few requests through each instance, because a port opens before its workers have started."""
        site = self.site
        request = Request(0, 0, "asset" if site.row.server == "model" else "page")
        for port in site.ports * 2 * site.row.backends:
            if not await self._ask(port, request, START_TIMEOUT_S):
                raise BenchError(f"a request of the row {site.name} failed before the run had started")

    async def run(self) -> None:
        """Send each request at its planned time, and wait until all have ended."""
        self._origin = self._loop.time() + random.random()  # The proxies should not all wake together.
        async with asyncio.TaskGroup() as tasks:
            for request in self._requests:
                if (delay := request.at - self._now()) > 0:  # Overdue requests must not wait for more turns.
                    await asyncio.sleep(delay)
                self.lags.append(self._now() - request.at)
                tasks.create_task(
                    self._run_batch(request) if request.kind == "batch" else self._visit(request)
                )

    def _now(self) -> float:
        return self._loop.time() - self._origin

    async def _run_batch(self, request: Request) -> None:
        while await self._visit(request) and self._now() < self.site.row.seconds - BATCH_MARGIN_S:
            request = request._replace(at=self._now())

    async def _visit(self, request: Request) -> bool:
        row = self.site.row
        patience_s = LONG_PATIENCE_S if request.kind in ("poll", "stream", "batch") else row.patience
        succeeded = False
        for attempt in range(row.retries + 1):
            if attempt:
                await asyncio.sleep(RETRY_DELAY_S)
            if succeeded := await self._ask(self._rng.choice(self.site.ports), request, patience_s):
                break
        self.visits.append(Visit(request, self._now(), succeeded))
        return succeeded

    async def _ask(self, port: int, request: Request, patience_s: float) -> bool:
        """Send a request once, and return whether a whole response with status 200 arrived in time."""
        deadline = self._loop.time() + patience_s
        source = (f"127.0.1.{self._rng.randint(1, 250)}", 0)
        try:
            async with asyncio.timeout_at(deadline):
                reader, writer = await asyncio.open_connection(HOST, port, local_addr=source)
        except OSError:  # This includes the timeout.
            return False
        with closing(writer):
            try:
                async with asyncio.timeout_at(deadline):
                    writer.write(_head(request))
                    return b" 200 " in await reader.readline() and bool(await reader.readuntil(BODY))
            except OSError, asyncio.IncompleteReadError:
                if self.site.row.resets and not writer.is_closing():
                    connection = writer.get_extra_info("socket")
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
                return False


def _head(request: Request) -> bytes:
    lines = [
        f"GET {PATHS[request.kind]} HTTP/1.1",
        "Host: a",
        f"Accept: {'text/event-stream' if request.kind == 'stream' else '*/*'}",
        f"Demands: {request.demand:.4f}",
    ]
    return "\r\n".join([*lines, "", ""]).encode()
