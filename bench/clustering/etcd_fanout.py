"""
Measure etcd's cost per write and the propagation delay with a hundred replicas.

A replica is the cluster component of an instance, without workers or API. The replicas run in a few
processes, and one of them writes at a steady rate. The store's figures come from etcd itself.

    python bench/clustering/etcd_fanout.py --replicas 100 --rate 20 --seconds 10
"""

import argparse
import asyncio
import multiprocessing
import re
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from contextlib import AsyncExitStack
from multiprocessing.connection import Connection
from pathlib import Path

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from clustering.cluster_fixtures import Etcd, cpu_of, running
from lb.cluster.log.replica import ReplicaCallbacks
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal_replay import JournalState
from lb.cluster.stores.journal_replica import JournalReplica
from lb.cluster.stores.journal_snapshots import read_snapshot
from lb.config.sections.cluster import Cluster
from lb.registry.commands import ApplyFile, BackendFields, PutBackend
from lb.registry.state import Registry
from lb.registry.values import Actor, FileBackend

PROCESSES = 4
BY = Actor(member="bench", source="api")
SETTLE_SECONDS = 5.0
SENT = re.compile(r"^etcd_network_client_grpc_sent_bytes_total (\S+)$", re.MULTILINE)


def outside(seen: dict[int, float]) -> ReplicaCallbacks:
    """Return callbacks that record how late this process's last replica sees each revision."""

    def applied(entries: Sequence[AppliedEntry]) -> None:
        for each in entries:
            if each.command is not None and each.changed:
                late = time.time() - each.command.at
                seen[each.revision] = max(late, seen.get(each.revision, 0.0))

    def nothing(*_: object) -> None:
        pass

    return ReplicaCallbacks(lambda *_: False, lambda _: True, applied, nothing, nothing, nothing)


async def open_replica(url: str, seen: dict[int, float], id_: int) -> JournalReplica:
    """Create a replica that reads the whole journal."""
    journal = create_journal(Cluster(address="127.0.0.1:1", store=url))
    await journal.open()
    replay = await read_snapshot(journal)
    if replay is None:
        replay = JournalState(Registry(id="0" * 32))
        await journal.save(replay.snapshot().encode(), 0, 0)
    replica = JournalReplica(journal, replay, id_, outside(seen), lambda _: None)
    await replica.open()
    replica.start()
    return replica


async def read(url: str, many: int, result_pipe: Connection) -> None:
    """Run `many` replicas until told to stop, then report the delay of each write."""
    seen: dict[int, float] = {}
    async with AsyncExitStack() as stack:
        for number in range(many):
            replica = await open_replica(url, seen, number + 2)
            stack.push_async_callback(replica.close)
        result_pipe.send("ready")
        await asyncio.to_thread(result_pipe.recv)
        result_pipe.send(seen)


def reader(url: str, many: int, result_pipe: Connection) -> None:
    """Entry point of a reader process."""
    uvloop.run(read(url, many, result_pipe))


def store_now(trio: Etcd) -> tuple[float, float]:
    """Return the CPU seconds that etcd has used and the bytes that it has sent to clients."""
    sent = 0.0
    for port in trio.ports.values():
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as response:
            sent += float(SENT.findall(response.read().decode())[0])
    return sum(cpu_of(process.pid) for process in trio.processes.values()), sent


async def measure(trio: Etcd, options: argparse.Namespace) -> str:
    """Write at a steady rate while all replicas follow."""
    url = f"etcd://{','.join(f'127.0.0.1:{port}' for port in trio.ports.values())}"
    writer = await open_replica(url, {}, 1)
    backends = (FileBackend("127.0.0.1:9"),)
    await writer.propose(ApplyFile(upstream="app", by=BY, at=0.0, declared=backends))
    spawn, pipes, readers = multiprocessing.get_context("spawn"), [], []
    for _ in range(PROCESSES):
        ours, theirs = spawn.Pipe()
        args = (url, options.replicas // PROCESSES, theirs)
        readers.append(spawn.Process(target=reader, args=args))
        readers[-1].start()
        pipes.append(ours)
    for pipe in pipes:
        await asyncio.to_thread(pipe.recv)
    await asyncio.sleep(SETTLE_SECONDS)
    quiet = store_now(trio)
    await asyncio.sleep(options.seconds)
    before = store_now(trio)
    count = int(options.rate * options.seconds)
    first, began = writer.registry.revision + 1, time.monotonic()
    for number in range(count):
        fields = BackendFields(weight=number % 100 + 1)
        put = PutBackend(upstream="app", by=BY, at=time.time(), key="10.0.0.1:80", fields=fields)
        await writer.propose(put)
        await asyncio.sleep(max(0.0, began + (number + 1) / options.rate - time.monotonic()))
    wrote = time.monotonic() - began
    after = store_now(trio)
    late: dict[int, float] = {}
    for pipe in pipes:
        pipe.send("end")
        for revision, each in (await asyncio.to_thread(pipe.recv)).items():
            late[revision] = max(each, late.get(revision, 0.0))
    await writer.close()
    for process in readers:
        await asyncio.to_thread(process.join)
    idle = [(b - q) / options.seconds for q, b in zip(quiet, before, strict=True)]
    cpu, sent = ((a - b - i * wrote) / count for a, b, i in zip(after, before, idle, strict=True))
    everywhere = [each * 1e3 for revision, each in late.items() if revision >= first]
    return (
        f"{options.replicas} replicas, {count / wrote:.0f} writes/s\n"
        f"etcd, idle: {idle[0] * 100:.1f} % of a core, {idle[1] / 1e3:.0f} kB/s\n"
        f"etcd, a write: {cpu * 1e3:.1f} ms of CPU, {sent / 1e3:.1f} kB sent\n"
        f"sent to applied by all, p50: {statistics.median(everywhere):.0f} ms"
    )


def main() -> int:
    """Read the command line, measure, print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--replicas", type=int, default=100)
    parser.add_argument("--rate", type=float, default=20.0, help="writes per second")
    parser.add_argument("--seconds", type=float, default=10.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-replicas-") as directory:
        trio = Etcd(Path(directory) / "etcd")
        with running(trio):
            print(uvloop.run(measure(trio, options)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
