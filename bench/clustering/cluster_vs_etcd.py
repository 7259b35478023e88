"""
Compare three-member clusters of Accord and etcd: write cost and failover time.

Both run on this machine with real disk syncs, and the same client uses keep-alive connections to
both. It reaches etcd through the JSON gateway, and Accord through the admin API, where a response
means that the write is committed, applied, and used by every worker of that instance.
bench/README.md explains how to read the table.

    python bench/clustering/cluster_vs_etcd.py  # everything, about five minutes
    python bench/clustering/cluster_vs_etcd.py --only writes,idle --no-etcd
    python bench/clustering/cluster_vs_etcd.py --kills 30
    python bench/clustering/cluster_vs_etcd.py --store --only writes,routed  # with etcd as the external store

All traffic uses free loopback ports, and every process that was started is stopped by its pid.
"""

import argparse
import asyncio
import contextlib
import json
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count, pairwise
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, busy_cores, run_script
from common.raw_client import Connection, field_of, request

from clustering.cluster_fixtures import Accord, AccordOnEtcd, Etcd, ThreeMemberCluster, running
from clustering.large_writes import memory
from clustering.table import Table, percentile

CONNECTIONS = 64
WARM_UP_WRITES = 300
ROUTED_CHANGES = 300
BACKENDS = 10_000
LOCKS = 10_000
RENEW_SECONDS = 1_200.0  # A third of an hour.
SETTLE_SECONDS = 12.0
OFFERS_BEFORE = 20
OFFER_EVERY = 0.01  # Seconds between the writes that detect the end of an outage.
GAP_SECONDS_MAX = 20.0
BUSY_SECONDS = 60.0
BEHIND_WRITES = 12_000  # More entries than the log retains for lagging members.
PROBE_EVERY = 0.001
REJOIN_SECONDS_MAX = 60.0  # The member's old id must be unresponsive for ten election timeouts.

NUMBERS = count(1)


# --- Writes -------------------------------------------------------------------------------------


async def write(connection: Connection, trio: ThreeMemberCluster) -> float:
    """Write once and return the latency in seconds."""
    began = time.perf_counter()
    status, body = await connection.ask(trio.write(next(NUMBERS)))
    if status not in (200, 201):
        raise BenchError(f"{trio.name} answered {status}: {body[:300]!r}")
    return time.perf_counter() - began


async def writes(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure one client on the leader and on a follower, then many on all three members."""
    leader = trio.wait_formed()
    other = next(member for member in trio.members if member != leader)
    for role, member in (("the leader", leader), ("a follower", other)):
        connection = await Connection.open(trio.ports[member])
        for _ in range(WARM_UP_WRITES):
            await write(connection, trio)
        deadline = time.monotonic() + options.seconds
        took = []
        while time.monotonic() < deadline:
            took.append(await write(connection, trio) * 1e3)
        connection.close()
        table.note(trio, f"write through {role}, p50", statistics.median(took), "ms", aim=5)
        table.note(trio, f"write through {role}, p99", percentile(took, 0.99), "ms", aim=25)
    await many_writes(trio, table, options.seconds)


async def many_writes(trio: ThreeMemberCluster, table: Table, seconds: float) -> None:
    """Write over 64 connections, spread over all three."""
    ports = [trio.ports[member] for member in trio.members]
    connections = [await Connection.open(ports[n % 3]) for n in range(CONNECTIONS)]
    took: list[float] = []
    cpu = trio.cpu_seconds()
    began = time.monotonic()  # On a busy machine, reading the CPU time can take a second.

    async def work(connection: Connection) -> None:
        while time.monotonic() < began + seconds:
            took.append(await write(connection, trio) * 1e3)

    async with asyncio.TaskGroup() as tasks:
        for connection in connections:
            tasks.create_task(work(connection))
    rate = len(took) / (time.monotonic() - began)
    cpu = trio.cpu_seconds() - cpu
    for connection in connections:
        connection.close()
    table.note(trio, f"CPU a write, {CONNECTIONS} clients", cpu * 1e3 / len(took), "ms")
    table.note(trio, f"writes/s, {CONNECTIONS} clients", rate, "/s", aim=1000, least=True)
    table.note(trio, f"write, {CONNECTIONS} clients, p99", percentile(took, 0.99), "ms")


async def locks(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure lock acquisition and release over 64 connections to all three members."""
    trio.wait_formed()
    await many_writes(trio, table, options.seconds)
    leases = [trio.lease() for _ in range(CONNECTIONS)]
    if all(leases):
        # A shared lease is cheaper but weaker: all of a client's locks expire together.
        rate = await locks_a_second(trio, leases, options.seconds)
        table.note(trio, "locks/s, all of a client's under one lease", rate, "/s")
    rate = await locks_a_second(trio, [""] * CONNECTIONS, options.seconds)
    table.note(trio, f"locks taken and given up/s, {CONNECTIONS} clients", rate, "/s")
    share = rate / table.value(trio, f"writes/s, {CONNECTIONS} clients")
    table.note(trio, "locks for each plain write", share, "", aim=0.45, least=True)


async def locks_a_second(trio: ThreeMemberCluster, leases: Sequence[str], seconds: float) -> float:
    """Run one client per lease, each taking its own locks, and return the total rate."""
    ports = [trio.ports[member] for member in trio.members]
    connections = [await Connection.open(ports[n % 3]) for n in range(len(leases))]
    taken = 0
    began = time.monotonic()

    async def work(number: int) -> None:
        nonlocal taken
        connection, name = connections[number], f"bench-{number}"
        while time.monotonic() < began + seconds:
            status, response = await connection.ask(trio.lock(name, leases[number]))
            if status not in (200, 201):
                raise BenchError(f"{trio.name} answered {status}: {response[:300]!r}")
            await connection.ask(trio.unlock(name, response))
            taken += 1

    async with asyncio.TaskGroup() as tasks:
        for number in range(len(leases)):
            tasks.create_task(work(number))
    rate = taken / (time.monotonic() - began)
    for connection in connections:
        connection.close()
    return rate


async def held(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure the leader's extra load from holding and renewing 10,000 one-hour locks."""
    if not isinstance(trio, Accord):
        return
    leader = trio.wait_formed()
    supervisor = trio.processes[leader].pid

    async def share_during(act: Callable[[int], Awaitable[object]]) -> float:
        """
        Return the fraction of a core that the controller uses while `act` is called regularly.
        """
        await asyncio.sleep(SETTLE_SECONDS)  # Let the last changes reach the disk.
        before, began = trio.cpu_of_controller(supervisor), time.monotonic()
        for number in count():
            await asyncio.sleep(max(0.0, began + number * RENEW_SECONDS / LOCKS - time.monotonic()))
            if time.monotonic() > began + options.seconds:
                break
            await act(number)
        seconds = time.monotonic() - began
        return (trio.cpu_of_controller(supervisor) - before) / seconds * 100

    idle = await share_during(lambda _: asyncio.sleep(0))
    connections = [await Connection.open(trio.ports[leader]) for _ in range(CONNECTIONS)]
    tokens = {}

    async def take(first: int) -> None:
        for number in range(first, LOCKS, CONNECTIONS):
            taking = request("PUT", f"/v1/locks/h{number}", b'{"owner":"bench","ttl":"1h"}')
            status, response = await connections[first].ask(taking)
            if status != 201:
                raise BenchError(f"lock {number}: {status}: {response[:300]!r}")
            tokens[number] = json.loads(response)["token"]

    await asyncio.gather(*map(take, range(CONNECTIONS)))

    def renew(number: int) -> Awaitable[object]:
        body = b'{"token":%d}' % tokens[number]
        return connections[0].ask(request("PUT", f"/v1/locks/h{number}", body))

    share = await share_during(renew) - idle
    for connection in connections:
        connection.close()
    table.note(trio, f"{LOCKS:,} locks of an hour, to their leader, of one core", share, "%", aim=2)


async def routed(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure the time from sending a write until every worker of every instance uses it."""
    if not isinstance(trio, Accord):
        return
    trio.wait_formed()
    writers = [await Connection.open(trio.ports[member]) for member in trio.members]
    watchers = [await Connection.open(trio.ports[member]) for member in trio.members]
    look = request("GET", "/v1/upstreams/big")
    acknowledged, everywhere = [], []

    async def reached(watcher: Connection, revision: int) -> float:
        while True:
            await watcher.ask(look)
            if int(field_of(watcher.head, "x-revision")) >= revision:
                return time.perf_counter()

    for number in range(ROUTED_CHANGES):
        began = time.perf_counter()
        writer = writers[number % 3]
        status, body = await writer.ask(trio.write(next(NUMBERS)))
        if status not in (200, 201):
            raise BenchError(f"accord answered {status}: {body[:300]!r}")
        acknowledged.append((time.perf_counter() - began) * 1e3)
        revision = int(body.split(b'"revision":', 1)[1].split(b",", 1)[0].strip(b" }"))
        ends = await asyncio.gather(*(reached(watcher, revision) for watcher in watchers))
        everywhere.append((max(ends) - began) * 1e3)
    for connection in (*writers, *watchers):
        connection.close()
    table.note(trio, "sent to routed everywhere, p50", statistics.median(everywhere), "ms")
    table.note(trio, "sent to routed everywhere, p99", percentile(everywhere, 0.99), "ms", aim=50)


# --- Failover time ------------------------------------------------------------------------------


class SteadyWriter:
    """Sends a write every few milliseconds, each on any free connection."""

    def __init__(self, trio: ThreeMemberCluster, members: Sequence[str]) -> None:
        self._trio = trio
        self._members = members
        self._tasks: set[asyncio.Task[None]] = set()
        self._free: dict[str, list[Connection]] = {member: [] for member in members}
        self.done: list[tuple[float, float]] = []  # Time of request and of response.

    async def until(self, over: Callable[[SteadyWriter], bool]) -> None:
        """Send writes until `over` is true or the longest allowed outage has passed."""
        deadline = time.monotonic() + GAP_SECONDS_MAX
        number = 0
        while not over(self) and time.monotonic() < deadline:
            task = asyncio.ensure_future(self._offer(self._members[number % len(self._members)]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            number += 1
            await asyncio.sleep(OFFER_EVERY)

    async def more(self, count: int) -> None:
        """Send writes until `count` more have succeeded."""
        goal = len(self.done) + count
        await self.until(lambda _: len(self.done) >= goal)

    def first_after(self, moment: float) -> float | None:
        """Return the earliest response time among writes sent after `moment`, or None."""
        after = [acknowledged for sent, acknowledged in self.done if sent > moment]
        return min(after, default=None)

    async def close(self) -> None:
        """Cancel the outstanding writes."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for connections in self._free.values():
            for connection in connections:
                connection.close()

    async def _offer(self, member: str) -> None:
        free = self._free[member]
        with contextlib.suppress(OSError, TimeoutError):
            connection = free.pop() if free else await Connection.open(self._trio.ports[member])
            sent = time.monotonic()
            status, _ = await connection.ask(self._trio.write(next(NUMBERS)))
            free.append(connection)
            if status in (200, 201):
                self.done.append((sent, time.monotonic()))


def is_done_after(moment: float, steady_writer: SteadyWriter) -> bool:
    """Return whether a write sent after `moment` has been acknowledged."""
    return steady_writer.first_after(moment) is not None


def has_ended(trio: ThreeMemberCluster, member: str, steady_writer: SteadyWriter) -> bool:
    """Return whether a member has exited."""
    return trio.ended(member)


async def killed(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Kill the leader repeatedly and measure how long writes are unavailable."""
    gaps = []
    for _ in range(options.kills):
        leader = trio.wait_formed()
        steady_writer = SteadyWriter(trio, [member for member in trio.members if member != leader])
        await steady_writer.more(OFFERS_BEFORE)
        trio.kill(leader)
        at = time.monotonic()
        await steady_writer.until(partial(is_done_after, at))
        end = steady_writer.first_after(at)
        await steady_writer.close()
        if end is None:
            raise BenchError(f"{trio.name}: no write for {GAP_SECONDS_MAX:g} s")
        gaps.append(end - at)
        trio.start(leader)
    trio.wait_formed()
    table.note(trio, "leader killed, p50", statistics.median(gaps), "s", aim=1.5)
    table.note(trio, f"leader killed, worst of {len(gaps)}", max(gaps), "s", aim=3)


async def stopped(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Stop the leader gracefully and measure the longest time without an acknowledged write."""
    gaps = []
    for _ in range(max(3, options.kills // 2)):
        leader = trio.wait_formed()
        steady_writer = SteadyWriter(trio, [member for member in trio.members if member != leader])
        await steady_writer.more(OFFERS_BEFORE)
        at = time.monotonic()
        trio.stop(leader)
        await steady_writer.until(partial(has_ended, trio, leader))
        await steady_writer.more(OFFERS_BEFORE)
        await steady_writer.close()
        ends = sorted([at, *(acknowledged for _, acknowledged in steady_writer.done if acknowledged > at)])
        gaps.append(max(after - before for before, after in pairwise(ends)) * 1e3)
        trio.start(leader)
    trio.wait_formed()
    table.note(trio, "leader stopped in order, p50", statistics.median(gaps), "ms", aim=200)
    table.note(trio, f"leader stopped, worst of {len(gaps)}", max(gaps), "ms", aim=200)


async def busy(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Load all cores with other work. A healthy leader must not be replaced."""
    if not isinstance(trio, Accord):
        return
    trio.wait_formed()
    before = {member: trio.leader_changes(member) for member in trio.members}
    with busy_cores():
        await asyncio.sleep(BUSY_SECONDS)
    changes = max(trio.leader_changes(member) - before[member] for member in trio.members)
    table.note(trio, f"leaders replaced in {BUSY_SECONDS:g} s of busy cores", changes, "", aim=0)


# --- Idle cost and large state ------------------------------------------------------------------


async def idle(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure the combined cost of three idle members."""
    trio.wait_formed()
    await asyncio.sleep(2.0)
    only = "lb.control " if isinstance(trio, Accord) else ""
    before, part, at = trio.cpu_seconds(), trio.cpu_seconds(only), time.monotonic()
    await asyncio.sleep(options.seconds)
    seconds = time.monotonic() - at
    share = (trio.cpu_seconds(only) - part) / seconds * 100
    table.note(trio, "idle, what agrees, of one core", share, "%", aim=2)
    everything = (trio.cpu_seconds() - before) / seconds * 100
    table.note(trio, "idle, all processes, of one core", everything, "%")


class Probe:
    """Detects stalls by continuously requesting a response that the worker generates itself."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.took: list[float] = []

    async def run(self) -> None:
        """Send requests until cancelled."""
        connection = await Connection.open(self._port)
        look = request("GET", "/here")
        try:
            while True:
                began = time.perf_counter()
                await connection.ask(look)
                self.took.append((time.perf_counter() - began) * 1e3)
                await asyncio.sleep(PROBE_EVERY)
        finally:
            connection.close()

    async def during(self, work: Awaitable[None]) -> float:
        """Send requests while `work` runs and return the highest latency."""
        self.took.clear()
        task = asyncio.ensure_future(self.run())
        try:
            await work
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        return max(self.took, default=0.0)


async def large(trio: ThreeMemberCluster, table: Table, options: argparse.Namespace) -> None:
    """Measure how adding 10,000 backends affects traffic, and catching up by snapshot."""
    if not isinstance(trio, Accord):
        return
    leader = trio.wait_formed()
    away = next(member for member in trio.members if member != leader)
    other = next(member for member in trio.members if member not in (leader, away))
    quiet = await Probe(trio.listener_ports[other]).during(asyncio.sleep(5.0))
    table.note(trio, "slowest answer at rest (noise of the client)", quiet, "ms")
    took = time.monotonic()
    stall = await Probe(trio.listener_ports[other]).during(asyncio.to_thread(add_backends, trio, leader))
    table.note(trio, f"{BACKENDS:,} added by one reload", time.monotonic() - took, "s")
    table.note(trio, "slowest answer elsewhere meanwhile", stall, "ms", aim=5)
    for what, upstream in (("beside", "app"), ("among", "big")):
        work = several(trio, leader, 100, upstream=upstream)
        stall = await Probe(trio.listener_ports[other]).during(work)
        table.note(trio, f"slowest answer at writes {what} {BACKENDS:,}", stall, "ms", aim=5)
    # An instance that has lost its log serves its last known state and receives a snapshot.
    await several(trio, leader, BEHIND_WRITES, CONNECTIONS)
    trio.kill(away)
    shutil.rmtree(trio.directory / away / "raft")
    trio.start(away)
    trio.wait(partial(is_serving, trio, away), f"{away} serves")
    probe, seconds = Probe(trio.listener_ports[away]), [0.0]

    def follow() -> None:
        trio.wait(partial(has_joined, trio, away), f"{away} has joined", REJOIN_SECONDS_MAX)
        began = time.monotonic()
        catch_up(trio, away, trio.revision(leader))
        seconds[0] = time.monotonic() - began

    stall = await probe.during(asyncio.to_thread(follow))
    table.note(trio, "snapshot: from joining to routed", seconds[0], "s", aim=3)
    table.note(trio, "slowest answer there, joining", stall, "ms", aim=5)


def is_serving(trio: Accord, member: str) -> bool:
    """Whether an instance is ready for traffic."""
    return bool(trio.ask(member, "/v1/status")["ready"])


def has_joined(trio: Accord, member: str) -> bool:
    """Return whether an instance reports that it has joined the cluster."""
    return bool(trio.ask(member, "/v1/status")["cluster"]["state"] != "forming")


def catch_up(trio: Accord, member: str, goal: int) -> None:
    """Wait until an instance has caught up to revision `goal`."""
    trio.wait(partial(routes_by, trio, member, goal), f"{member} routes by all of it")


def add_backends(trio: Accord, leader: str) -> None:
    """Add many backends through one instance's config file, which takes a single command."""
    path = trio.directory / f"{leader}.toml"
    listed = ", ".join(f'"10.8.{n // 250}.{n % 250 + 1}:80"' for n in range(BACKENDS))
    before, _, _ = path.read_text().partition("[upstream.big]")
    path.write_text(f'{before}[upstream.big]\nbackends = ["127.0.0.1:9", {listed}]\n')
    trio.ask(leader, "/v1/config/reload", {})
    goal = trio.revision(leader)
    for member in trio.members:
        trio.wait(partial(routes_by, trio, member, goal), f"{member} routes by them")


def routes_by(trio: Accord, member: str, revision: int) -> bool:
    """Return whether all workers of an instance have applied `revision`."""
    return trio.routed(member) >= revision


async def several(
    trio: Accord, member: str, writes: int, connections: int = 1, upstream: str = "app"
) -> None:
    """Perform `writes` writes."""
    left = iter(range(writes))

    async def work() -> None:
        connection = await Connection.open(trio.ports[member])
        for number in left:
            asked = trio.write(next(NUMBERS))
            if upstream == "big":
                body = b'{"weight":%d}' % (number % 100 + 2)
                asked = request("PUT", f"/v1/upstreams/big/backends/10.8.0.{number % 250 + 1}:80", body)
            status, reported = await connection.ask(asked)
            if status not in (200, 201):
                raise BenchError(f"{trio.name} answered {status}: {reported[:300]!r}")
        connection.close()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(connections):
            tasks.create_task(work())


MEASURES: dict[str, Callable[[ThreeMemberCluster, Table, argparse.Namespace], Awaitable[None]]] = {
    "writes": writes,
    "locks": locks,
    "held": held,
    "routed": routed,
    "idle": idle,
    "killed": killed,
    "stopped": stopped,
    "busy": busy,
    "large": large,
    "memory": memory,
}


async def measure(options: argparse.Namespace, directory: Path) -> Table:
    """Measure the clusters one at a time, so that they do not interfere."""
    table = Table()
    rule = f'election = "{options.election}"' if options.election else ""
    trios: list[Callable[[], ThreeMemberCluster]] = [partial(Accord, directory / "accord", options.lb, rule)]
    if options.store:
        trios.append(partial(AccordOnEtcd, directory / "accord-on-etcd", options.lb))
    elif options.etcd:
        trios.insert(0, partial(Etcd, directory / "etcd"))
    for make in trios:
        with running(make()) as trio:  # Create it late: the previous one may have taken free ports.
            for name in options.only.split(","):
                print(f"{trio.name}: {name}", file=sys.stderr)
                await MEASURES[name](trio, table, options)
    return table


def main() -> int:
    """Read the command line, measure, print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", default=",".join(MEASURES), help="of " + ", ".join(MEASURES))
    parser.add_argument("--no-etcd", dest="etcd", action="store_false")
    parser.add_argument(
        "--store", action="store_true", help="compare with Accord on etcd instead of etcd alone"
    )
    parser.add_argument("--seconds", type=float, default=8.0, help="for each figure")
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--lb", default="", help="another command to start an instance by")
    parser.add_argument("--election", default="", help="raft or paxos, instead of the default")
    parser.add_argument("--out", type=Path, help="a file for the table")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - set(MEASURES):
        parser.error(f"no such measure: {', '.join(sorted(unknown))}")
    directory = Path(tempfile.mkdtemp(prefix="bench-cluster-"))
    text = uvloop.run(measure(options, directory)).text()
    shutil.rmtree(directory)  # After an error, the logs remain for inspection.
    print(text)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    return 0


if __name__ == "__main__":
    run_script(main)
