"""Starts the proxies and the real servers, and measures several runs at once."""

import asyncio
import gc
import os
import resource
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

from common.proxy_configs import BenchError
from proxying.compare import cpu_seconds

from balancing import configs
from balancing.configs import APPS, HOST, Contender, Instance, Site
from balancing.model import Figures, ideal
from balancing.scenarios import ALL_ROWS, Row, workload
from balancing.traffic import Cell
from harness.daemons.daemon import free_ports, kill_process_group
from harness.daemons.php_fpm import php_fpm_command
from harness.needs import program

START_TIMEOUT_S = 120.0
SETTLE_S = 4.0  # In this time, the remaining workers start and the first health checks end.


class Run(NamedTuple):
    """A row with a seed. All contenders get its requests at the same time."""

    name: str
    seed: int

    @property
    def row(self) -> Row:
        return ALL_ROWS[self.name]


def prepare_process() -> None:
    """Allow as many sockets as possible, and make SIGTERM stop the servers too."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))


class Program:
    """A process with a temporary directory. Both end with `stack`."""

    process: subprocess.Popen[bytes]

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))

    def start(self, *command: str) -> None:
        """Start the process."""
        with (self.directory / "log").open("w") as log:
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=os.environ | {"HOME": str(self.directory)},
                stdout=subprocess.DEVNULL,
                stderr=log,
                process_group=0,
            )
        self._stack.callback(kill_process_group, self.process)

    async def wait_until_serving(self, port: int, *, speaks_http: bool = True) -> None:
        """Wait until the port accepts a connection and, with HTTP, responds with status 200."""
        with suppress(TimeoutError):
            async with asyncio.timeout(START_TIMEOUT_S):
                while self.process.poll() is None:
                    if await _is_serving(port, speaks_http):
                        return
                    await asyncio.sleep(0.2)
        raise BenchError(f"{self.process.args!r} did not start:\n{self.log()[-2000:]}")

    def log(self) -> str:
        """Return what the process has written to its standard error."""
        return (self.directory / "log").read_text()


async def _is_serving(port: int, speaks_http: bool) -> bool:
    try:
        reader, writer = await asyncio.open_connection(HOST, port)
        with closing(writer):
            if not speaks_http:
                return True
            writer.write(b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
            return b" 200 " in await reader.readline()
    except OSError:
        return False


async def start_server(stack: ExitStack, kind: str, port: int, slots: int, index: int = 0) -> None:
    """Start gunicorn or PHP-FPM with a process for each slot. It sleeps for entry `index` of `Demands`."""
    server = Program(stack)
    if kind == "gunicorn":
        options = (f"--workers={slots}", f"--bind={HOST}:{port}", f"--env=BACKEND={index}", f"--chdir={APPS}")
        server.start(sys.executable, "-m", "gunicorn", *options, "sleeper:application")
    else:
        server.start(*php_fpm_command(server.directory, f"{HOST}:{port}", slots), "-d", f"backend={index}")
    await server.wait_until_serving(port, speaks_http=kind == "gunicorn")


async def delayed_port(stack: ExitStack, target: int, delay_s: float) -> int:
    """Return a port that leads to the port `target`, with a delay in each direction."""
    loop = asyncio.get_running_loop()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pending = bytearray()  # Timers that expire together may run in any order.

        def deliver(size: int) -> None:
            if not writer.is_closing():
                writer.write(bytes(pending[:size]))
            del pending[:size]

        with closing(writer):
            while data := await reader.read(1 << 16):
                pending += data
                loop.call_later(delay_s, deliver, len(data))
            await asyncio.sleep(2 * delay_s)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection(HOST, target)
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer), return_exceptions=True)

    (port,) = free_ports(1)
    stack.callback((await asyncio.start_server(relay, HOST, port)).close)
    return port


async def start_instance(stack: ExitStack, instance: Instance, lb: str) -> int:
    """Start an instance of a proxy, and return its PID once it forwards requests."""
    match instance.contender.program:
        case "accord":
            lines, command = configs.accord(instance), [*shlex.split(lb), "run", "-c", "lb.toml"]
        case "nginx":
            lines, command = configs.nginx(instance), [program("nginx"), "-p.", "-estderr", "-c", "config"]
        case _:
            lines, command = configs.haproxy(instance), [program("haproxy"), "-db", "-f", "config"]
    proxy = Program(stack)
    (proxy.directory / command[-1]).write_text("\n".join(lines) + "\n")
    proxy.start(*command)
    await proxy.wait_until_serving(instance.sites[0].ports[instance.index])
    return proxy.process.pid


async def start_contender(
    stack: ExitStack, contender: Contender, cells: Sequence[Cell], lb: str
) -> list[int]:
    """Start a contender's backends and instances, and return the PIDs of the instances."""
    sites = [cell.site for cell in cells]
    for cell in cells:
        row = cell.site.row
        if row.server == "model":
            await cell.open_backends()
        else:
            starts = (
                start_server(stack, row.server, backend.port, row.slots[index], index)
                for index, backend in enumerate(cell.site.backends)
            )
            await asyncio.gather(*starts)
    ports = member_ports = free_ports(contender.instances)
    if delay_s := sites[0].row.link_delay:
        member_ports = [await delayed_port(stack, port, delay_s) for port in ports]
    instances = [Instance(contender, index, sites, port, member_ports) for index, port in enumerate(ports)]
    return await asyncio.gather(*(start_instance(stack, each, lb) for each in instances))


def cpu_per_instance(pids: Sequence[int]) -> float:
    """Return the mean CPU time in seconds. This blocks for too long to be called during a run."""
    return sum(map(cpu_seconds, pids)) / len(pids)


async def measure(
    runs: Sequence[Run], contenders: Sequence[Contender], seconds: float, lb: str
) -> dict[Run, dict[str, Figures]]:
    """Measure runs that have the same link delay, and return the figures of each by contender."""
    requests = {run: workload(run.row, seconds, run.seed) for run in runs}
    table = {run: {"ideal": ideal(run.row, requests[run], seconds)} for run in runs}
    with ExitStack() as stack:
        cells = {
            each: [Cell(stack, Site(run.row, each), requests[run], seconds) for run in runs]
            for each in contenders
        }
        pids = {each: await start_contender(stack, each, cells[each], lb) for each in contenders}
        await asyncio.sleep(min(SETTLE_S, seconds))
        await asyncio.gather(*(cell.open_clients() for each in contenders for cell in cells[each]))
        gc.disable()  # A collection would count as latency.
        stack.callback(gc.enable)
        before = {each: cpu_per_instance(pids[each]) for each in contenders}
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            tasks = {each: [group.create_task(cell.run()) for cell in cells[each]] for each in contenders}
        elapsed = time.monotonic() - began
        for each in contenders:
            cpu = round(100 * (cpu_per_instance(pids[each]) - before[each]) / elapsed, 2)
            for run, task in zip(runs, tasks[each], strict=True):
                table[run][str(each)] = task.result() | {"cpu": cpu}
    return table
