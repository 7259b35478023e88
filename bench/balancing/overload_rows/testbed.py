"""Starts the proxies and the backends of the overload benchmark, and runs several rows together."""

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from common.proxy_configs import BenchError

from balancing.overload_rows import configs
from balancing.overload_rows.backends import start_backend
from balancing.overload_rows.clients import Clients
from balancing.overload_rows.configs import Site
from balancing.overload_rows.rows import Row
from balancing.testbed import Program
from harness.needs import program

TUNED_HAPROXY = "haproxy:tuned"


@dataclass(frozen=True)
class Testbed:
    """The settings that all rows share."""

    contenders: Sequence[str]
    builds: Mapping[str, str]  # The command of each contender that is a build of Accord.
    workers: int
    seed: int
    settle_s: float  # The pause between the start of the servers and the run.

    async def measure(self, rows: Mapping[str, Row]) -> dict[str, dict[str, Clients]]:
        """Run the rows together, and return the clients with their results, by row and contender."""
        table = {
            name: {each: Clients(Site(name, row), self.seed) for each in self.contenders}
            for name, row in rows.items()
        }
        all_clients = [clients for cells in table.values() for clients in cells.values()]
        with ExitStack() as stack:
            proxies = []
            for contender in self.contenders:
                sites = [cells[contender].site for cells in table.values()]
                proxies += await self._start_contender(stack, contender, sites)
            await asyncio.gather(*(each.warm_up() for each in all_clients))
            await asyncio.sleep(self.settle_s)
            await asyncio.gather(*(each.run() for each in all_clients))
            for proxy in proxies:
                if "Traceback" in (log := proxy.log()):
                    raise BenchError(f"{proxy.process.args!r} logged an exception:\n{log[-3000:]}")
        return table

    async def _start_contender(
        self, stack: ExitStack, contender: str, sites: Sequence[Site]
    ) -> list[Program]:
        await asyncio.gather(
            *(start_backend(stack, site.row, port) for site in sites for port in site.backends)
        )
        indexes = range(max(site.row.instances for site in sites))
        return await asyncio.gather(
            *(self._start_instance(stack, contender, sites, each) for each in indexes)
        )

    async def _start_instance(
        self, stack: ExitStack, contender: str, sites: Sequence[Site], index: int
    ) -> Program:
        own_sites = [site for site in sites if index < site.row.instances]
        if contender in self.builds:
            lines = configs.accord(own_sites, index, self.workers)
            command = [*shlex.split(self.builds[contender]), "run", "-c", "lb.toml"]
        else:
            lines = configs.haproxy(own_sites, index, is_tuned=contender == TUNED_HAPROXY)
            command = [program("haproxy"), "-db", "-f", "config"]
        proxy = Program(stack)
        (proxy.directory / command[-1]).write_text("\n".join(lines) + "\n")
        proxy.start(*command)
        for site in own_sites:
            await proxy.wait_until_serving(site.ports[index], speaks_http=False)
        return proxy
