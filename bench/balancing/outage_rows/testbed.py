"""Starts the proxies and the sites of the outage benchmark, and runs several rows together."""

import asyncio
import shlex
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from common.proxy_configs import BenchError, free_port, program

from balancing.outage_rows import configs
from balancing.outage_rows.configs import Cell, proxy_of
from balancing.outage_rows.rows import RATE, Row
from balancing.outage_rows.scoring import Recording, Score, score
from balancing.outage_rows.sites import Site
from balancing.testbed import START_TIMEOUT_S, Program

SETTLE_S = 1.5
STAGGER_S = 2.0  # The sites start at random times within this period, so that their faults do too.
BEFORE_FAULT_S = 4.0
FAULT_S = 20.0
AFTER_REPAIR_S = 11.0
LAG_INTERVAL_S = 0.05
LAG_S_MAX = 0.5  # If the clients are ever later than this, the machine is too busy.
OVERLOAD_MESSAGE = "cannot keep up"  # Accord logs this when a worker lacks CPU time.


class Batch(NamedTuple):
    """The result of rows that ran together."""

    scores: list[Score]
    lag_s: float  # The clients' greatest lateness.
    was_busy: bool  # Whether the machine was too busy for the scores to count.


@dataclass(frozen=True)
class Testbed:
    """The settings that all rows share."""

    subjects: Sequence[str]
    lb: str
    workers: int
    rate: float  # This replaces `RATE`, and the quiet rows are scaled in proportion.
    keep: Path | None  # A directory that gets a copy of each proxy's config and log.

    async def measure(self, rows: Sequence[Row]) -> Batch:
        """Run the rows together, each with its own site for every subject."""
        ports = {proxy_of(subject): free_port() for subject in self.subjects}
        cells = [
            Cell(row, subject, Site(f"s{number}{subject}", row.size, ports[proxy_of(subject)]))
            for number, row in enumerate(rows)
            for subject in self.subjects
        ]
        with ExitStack() as stack:
            for cell in cells:
                stack.callback(cell.site.close)
                await cell.site.start()
            proxies = []
            for name, port in ports.items():
                own_cells = [cell for cell in cells if proxy_of(cell.subject) == name]
                proxies.append(await self._start_proxy(stack, name, own_cells, port))
            await asyncio.sleep(SETTLE_S)

            lags: list[float] = []
            stack.callback(asyncio.create_task(_record_lags(lags)).cancel)
            scores = await asyncio.gather(*map(self._run, cells))
            is_overloaded = any(OVERLOAD_MESSAGE in proxy.log() for proxy in proxies)
            return Batch(scores, max(lags), was_busy=is_overloaded or max(lags) > LAG_S_MAX)

    async def _start_proxy(self, stack: ExitStack, name: str, cells: Sequence[Cell], port: int) -> Program:
        match name:
            case "accord":
                lines = configs.accord(cells, port, self.workers)
                command = [*shlex.split(self.lb), "run", "-c", "lb.toml"]
            case "nginx":
                lines = configs.nginx(cells, port)
                command = [program("nginx"), "-p.", "-estderr", "-c", "nginx.conf"]
            case _:
                lines = configs.haproxy(cells, port)
                command = [program("haproxy"), "-db", "-f", "haproxy.cfg"]
        proxy = Program(stack)
        config = proxy.directory / command[-1]
        config.write_text("\n".join(lines) + "\n")
        proxy.start(*command)
        if self.keep is not None:
            self.keep.mkdir(parents=True, exist_ok=True)
            copies = tempfile.mkdtemp(prefix=f"{name}-", dir=self.keep)
            for file in (config, proxy.directory / "log"):
                stack.callback(shutil.copy, file, copies)
        await _wait_for_pool(name, proxy, cells[0].site)
        return proxy

    async def _run(self, cell: Cell) -> Score:
        row, subject, site = cell
        site.arrivals.at_standby = 0  # Requests that were sent while the proxy started do not count.
        await asyncio.sleep(site.clients.rng.uniform(0, STAGGER_S))
        traffic = asyncio.create_task(site.clients.browse(row.rate * self.rate / RATE))
        await asyncio.sleep(BEFORE_FAULT_S)

        fault_at = monotonic()
        fault = asyncio.create_task(row.fault(site))
        if row.grace_s:
            await asyncio.sleep(row.grace_s)
            site.arrivals.at_standby = 0
        await asyncio.sleep(FAULT_S - row.grace_s)
        if not fault.cancel():
            fault.result()  # If the fault has raised an exception, the row measured nothing.

        await site.start()
        repaired_at = monotonic()
        await asyncio.sleep(AFTER_REPAIR_S)
        traffic.cancel()
        await site.clients.finish()
        visits = [each for each in site.clients.visits if not 0 <= each.began - fault_at < row.grace_s]
        return score(row, subject, Recording(visits, site.arrivals, fault_at, repaired_at))


async def _wait_for_pool(name: str, proxy: Program, site: Site) -> None:
    deadline = monotonic() + START_TIMEOUT_S
    while not await site.clients.can_reach_pool():
        if proxy.process.poll() is not None or monotonic() > deadline:
            raise BenchError(f"{name} does not serve its first site:\n{proxy.log()[-2000:]}")
        await asyncio.sleep(0.5)


async def _record_lags(lags: list[float]) -> None:
    """Record how late the event loop wakes up, in seconds, until cancelled."""
    while True:
        due = monotonic() + LAG_INTERVAL_S
        await asyncio.sleep(LAG_INTERVAL_S)
        lags.append(monotonic() - due)
