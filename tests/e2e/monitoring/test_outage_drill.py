"""A drill on three instances: each kind of outage sends one critical message, and its repair another."""

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from cli.harness import run
from harness.daemons.cluster import Cluster, running
from harness.waiting import async_until, until
from harness.webhook import Receiver

PROMISED_S = {5.0: 90, 0.1: 180}  # By requests per second.
PATIENCE_S = 240.0
PAGES = ("/", "/cart", "/about", "/search")
STILL_WORKING = ("/files/page.html", "/cached", "/app.css")
# The clients of `hangs` give up after five seconds, and those of `times-out` wait for the 504.
CAUSES = {"fails": "5xx", "refuses": "refuse", "hangs": "respon", "times-out": "respon"}


class Outage(NamedTuple):
    """
    A site and its fault.

    Attributes:
        setup: `plain`; `single` for one backend; `shallow` or `deep` for a health check that misses or
            shares the fault; `assets` for extra requests for `STILL_WORKING`; or `service` for one client.
        instances: The instances over which the requests are spread.
    """

    fault: str
    setup: str
    rate: float = 5.0
    instances: str = "b"


class Site:
    """The backends and the clients of one site."""

    def __init__(self, outage: Outage) -> None:
        self.outage = outage
        self.name = f"{outage.fault}-{outage.setup}"
        self.successes = 0
        self._works = asyncio.Event()
        self._ports = [0] * (1 if outage.setup == "single" else 3)
        self._servers: list[asyncio.Server] = []

    def config(self, files: Path) -> str:
        backends = [f"127.0.9.1:{port}" for port in self._ports]
        text = f'[site.{self.name}]\nhost = "{self.name}.example"\ntls = false\nbackends = {backends}\n'
        if self.outage.setup in ("shallow", "deep"):
            text += 'health.path = "/healthz"\n'
        if self.outage.setup == "assets":
            text += f'cache = true\nroute.files.path = "/files/"\nroute.files.files = "{files}"\n'
        return text

    async def work(self) -> None:
        self._works.set()
        if not self._servers:
            self._servers = [
                await asyncio.start_server(self._serve, "127.0.9.1", each) for each in self._ports
            ]
            self._ports = [each.sockets[0].getsockname()[1] for each in self._servers]

    def fail(self) -> None:
        self._works.clear()
        if self.outage.fault == "refuses":
            # asyncio leaks a connection if its server closes in the iteration that has accepted it.
            loop = asyncio.get_running_loop()
            for each in self._servers:
                loop.remove_reader(each.sockets[0].fileno())
            loop.call_soon(self.close)

    def close(self) -> None:
        while self._servers:
            self._servers.pop().close()

    async def send_at_pace(self, cluster: Cluster) -> None:
        _, setup, rate, instances = self.outage
        async with asyncio.TaskGroup() as requests:
            numbers = count()
            while True:
                number = next(numbers)
                port = cluster[instances[number % len(instances)]].port
                client, path = f"127.0.{number % 20 + 10}.1", PAGES[number % len(PAGES)]
                if setup == "service":
                    client, path = "127.0.10.1", f"/orders/{number}"
                for each in (path, *STILL_WORKING) if setup == "assets" else (path,):
                    requests.create_task(self._get(port, client, each))
                await asyncio.sleep(1 / rate)

    async def _get(self, port: int, client: str, path: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(client, 0))
        writer.write(
            f"GET {path} HTTP/1.1\r\nHost: {self.name}.example\r\nConnection: close\r\n\r\n".encode()
        )
        with closing(writer), suppress(TimeoutError, ConnectionResetError):  # A starved worker sheds load.
            response = await asyncio.wait_for(reader.read(), 5 if self.outage.fault == "hangs" else None)
            self.successes += path not in STILL_WORKING and response.startswith(b"HTTP/1.1 200")

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
            is_spared = path == b"/app.css" or (path == b"/healthz" and self.outage.setup == "shallow")
            if not is_spared and self.outage.fault != "fails":
                await self._works.wait()
            status = 200 if is_spared or self._works.is_set() else 500
            caching = "public, max-age=3600" if path == b"/cached" else "no-store"
            headers = f"Cache-Control: {caching}\r\nContent-Length: 0\r\nConnection: close"
            writer.write(f"HTTP/1.1 {status} -\r\n{headers}\r\n\r\n".encode())


def events(receiver: Receiver, site: Site) -> list[dict[str, Any]]:
    received = [each for message in receiver.messages for each in message["events"]]
    return [each for each in received if each["subject"].partition("/")[0] == site.name]


async def wait_for_each(sites: Sequence[Site], condition: Callable[[Site], object]) -> dict[str, int]:
    """Return the seconds that each site took to meet the condition."""
    began = time.monotonic()
    seconds: dict[str, int] = {}

    def missing() -> list[str]:
        for each in filter(condition, sites):
            seconds.setdefault(each.name, round(time.monotonic() - began))
        return [each.name for each in sites if each.name not in seconds]

    await asyncio.to_thread(until, lambda: not missing(), lambda: f"the sites {missing()}", PATIENCE_S)
    return seconds


async def break_and_repair(sites: Sequence[Site], cluster: Cluster, receiver: Receiver) -> dict[str, int]:
    await wait_for_each(sites, lambda each: each.successes >= len(PAGES) * len(each.outage.instances))
    for site in sites:
        site.fail()
    delays = await wait_for_each(sites, lambda each: events(receiver, each))
    [hung] = [each for each in sites if each.name == "hangs-plain"]
    reporter = cluster[events(receiver, hung)[0]["instances"][0]]
    status = await asyncio.to_thread(run, "status", LB_ADMIN=f"127.0.0.1:{reporter.admin_port}")
    assert "hangs-plain is down: no backend has responded for" in status.stdout
    assert "removed a route" not in status.stdout
    assert receiver.alarms("ended") == []
    for site in sites:
        await site.work()
    ends = await wait_for_each(sites, lambda each: len(events(receiver, each)) > 1)
    for site in sites:
        started, ended, *_ = sent = events(receiver, site)
        print(f"{started['summary']}: sent after {delays[site.name]} s, its end after {ends[site.name]} s")
        assert [(each["severity"], each["state"]) for each in sent] == [
            ("critical", "started"),
            ("critical", "ended"),
        ], sent
        assert started["summary"].startswith(f"{site.name} is down: ")
        assert CAUSES[site.outage.fault] in started["summary"].partition(":")[2]
        assert ended["summary"].startswith(f"{site.name} works again, after ")
        if site.outage.setup == "plain":  # A health check can precede the first failed request.
            assert re.search(r"\d+ of \d+ requests failed", started["summary"])
    return delays


async def drill(workdir: Path, outages: Sequence[Outage]) -> dict[str, int]:
    """Cause all outages together, and check their messages. Return the seconds until each was announced."""
    sites = [Site(each) for each in outages]
    files = workdir / "www"
    (files / "files").mkdir(parents=True)
    (files / "files/page.html").write_text("static")
    with ExitStack() as stack, ExitStack() as instances:
        receiver = stack.enter_context(Receiver())
        config = '[listener.web]\naddress = "127.0.0.1:{port}"\n' + receiver.config
        for site in sites:
            await site.work()
            stack.callback(site.close)
            config += site.config(files)
        cluster = Cluster(workdir, config)
        await asyncio.to_thread(instances.enter_context, running(cluster))
        async with asyncio.TaskGroup() as tasks:
            traffic = [tasks.create_task(site.send_at_pace(cluster)) for site in sites]
            delays = await break_and_repair(sites, cluster, receiver)
            for each in traffic:
                each.cancel()
        # The backends must finish their last connections before the event loop stops.
        await asyncio.to_thread(instances.close)
        await async_until(lambda: len(asyncio.all_tasks()) == 1)
    return delays


@pytest.mark.timeout(600)
def test_sample_of_outages_is_each_announced_once(tmp_path: Path) -> None:
    outages = [Outage("fails", "shallow"), Outage("hangs", "plain"), Outage("refuses", "plain")]

    assert max(asyncio.run(drill(tmp_path, outages)).values()) <= PROMISED_S[5.0]


@pytest.mark.long("waits for timeouts, and for sites with one request in ten seconds")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("instances", ["abc", "b"], ids=["spread", "concentrated"])
@pytest.mark.parametrize("rate", PROMISED_S, ids=["busy", "quiet"])
def test_every_outage_is_announced_in_time(tmp_path: Path, rate: float, instances: str) -> None:
    setups = ("plain", "single", "shallow", "deep", "assets", "service")
    outages = [Outage(fault, setup, rate, instances) for fault, setup in product(CAUSES, setups)]

    delays = asyncio.run(drill(tmp_path, outages))

    assert max(delays.values()) <= PROMISED_S[rate], delays
