"""
Measure the consensus core's proposals per second with three members in memory.

There is no disk or network, so only the Python code, which is the bottleneck, is measured. Messages
are passed as objects and writes complete immediately. A batch models the proposals that queue up at
a busy leader. Without batching, each proposal costs a full round of messages.

    python bench/micro/raft.py [--seconds 1] [--bytes 256]
"""

import argparse
import random
import statistics
import time
from collections.abc import Iterable

from lb.raft.log import MemoryLog
from lb.raft.messages import ConfState, HardState, Message, Role, SnapMeta, Snapshot
from lb.raft.node import Config, Node

MEMBERS = (1, 2, 3)
BATCHES = (1, 16, 64, 256)
TARGET = 20_000  # Proposals per second, with batches of 64.
TARGET_BATCH = 64
ROUNDS = 3
RETAINED_MAX = 20_000  # Log entries retained before compaction, as in production.


class ThreeMemberCluster:
    """Three members whose messages are delivered immediately."""

    def __init__(self) -> None:
        conf = ConfState(frozenset(MEMBERS))
        self.logs = {number: MemoryLog() for number in MEMBERS}
        self.nodes = {
            number: Node(Config(id=number), self.logs[number], HardState(), conf, 0, random.Random(number))
            for number in MEMBERS
        }
        self.wires: list[Message] = []
        self.messages = 0
        self.applied = 0  # Entries applied by the leader.
        self.nodes[1].campaign()
        self.settle()
        assert self.nodes[1].role is Role.LEADER

    def settle(self) -> None:
        """Run until no member has pending work."""
        while self.work():
            wires, self.wires = self.wires, []
            self.messages += len(wires)
            for message in wires:
                self.nodes[message.to].step(message)

    def work(self) -> bool:
        """Process each member's pending work and return whether there was any."""
        for number, node in self.nodes.items():
            while node.has_ready():
                ready = node.ready()
                self.wires += ready.send_now
                if ready.persist:
                    self.logs[number].save(ready.persist)
                    node.report_persisted(ready.persist.seq)
                    self.wires += ready.persist.send_after
                if ready.apply:
                    node.report_applied(ready.apply[-1].index)
                    self.applied += len(ready.apply) if number == 1 else 0
        return bool(self.wires)

    def forget(self) -> None:
        """Compact logs that have grown long."""
        for number, node in self.nodes.items():
            log, index = self.logs[number], node.applied_index
            if log.last - log.first > RETAINED_MAX:
                meta = SnapMeta(index, log.term(index), node.conf_at(index))
                log.put_snapshot(Snapshot(meta, b""))
                log.compact(node.prepare_safe_compaction_index(index))


def measure(batch: int, seconds: float, data: bytes) -> tuple[float, float]:
    """Return the proposals per second and the messages per proposal."""
    cluster = ThreeMemberCluster()
    leader = cluster.nodes[1]
    start = time.perf_counter()
    proposals = 0
    while time.perf_counter() - start < seconds:
        for _ in range(batch):
            leader.propose(data, b"")
        proposals += batch
        cluster.settle()
        cluster.forget()
    spent = time.perf_counter() - start
    assert cluster.applied == proposals + 1, "all are applied, and the leader's own first entry"
    return proposals / spent, cluster.messages / proposals


def report(seconds: float, size: int) -> Iterable[str]:
    """Return a table, row by row, and whether the target is met."""
    yield f"{size} bytes an entry, 3 members, median of {ROUNDS}"
    yield f"{'batch':>6} {'proposals/s':>12} {'us each':>8} {'messages each':>14}"
    reached = 0.0
    for batch in BATCHES:
        runs = [measure(batch, seconds, b"x" * size) for _ in range(ROUNDS)]
        rate = statistics.median(rate for rate, _ in runs)
        yield f"{batch:6} {rate:12,.0f} {1e6 / rate:8.1f} {runs[0][1]:14.2f}"
        if batch == TARGET_BATCH:
            reached = rate
    result = "met" if reached >= TARGET else "missed"
    yield f"target: {TARGET:,} proposals/s in batches of {TARGET_BATCH}: {result}"


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=1.0, help="length of each run")
    parser.add_argument("--bytes", type=int, default=256, help="size of an entry's data")
    given = parser.parse_args()
    for line in report(given.seconds, given.bytes):
        print(line, flush=True)


if __name__ == "__main__":
    main()
