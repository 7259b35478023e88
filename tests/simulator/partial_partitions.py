"""
Measure write availability under partial partitions, for both election algorithms.

A majority is alive and one member can reach it, but other links have failed. These three scenarios
are known to have left clusters without a leader for as long as they lasted:

- `quorum loss`: the leader of five reaches only one member, which reaches all others.
- `constrained election`: the leader of five is down, and the only member that reaches the others
  has an outdated log, because it was isolated earlier.
- `chained`: of three members, the leader and one follower reach only the third.

`python -m simulator.partial_partitions` prints a table of all three, in virtual time.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import pairwise, permutations

from lb.model import ElectionAlgorithm
from simulator.clients import KEYS
from simulator.histories import Kind
from simulator.machine import encode
from simulator.plan import RULES, Links, Plan, draw
from simulator.scheduler import MS, SECOND
from simulator.world import World

OFFER_EVERY = 50 * MS
HICCUP = 200 * MS  # A gap between writes that is too short to count as an outage.
BROKEN_FOR = 10 * SECOND
WARM_UP = 5 * SECOND
SEEDS = range(10)


@dataclass(frozen=True, slots=True)
class Measured:
    """The availability that writers saw. Times are in seconds."""

    share: float  # Fraction of the partition's duration in which writes were accepted.
    gap: float  # Time from the partition to the first accepted write.
    leaders: int  # Number of leaders during the partition.


class Trial:
    """One cluster in one scenario, with a writer that continuously tries every member."""

    def __init__(self, seed: int, rule: ElectionAlgorithm, members: int) -> None:
        self.world = World(plan_of(seed, rule, members))
        self._taken = [0]  # When writes were committed.
        self._commit = self._offers = 0
        self._offer()
        self.run(WARM_UP)

    def _offer(self) -> None:
        world = self.world
        if world.invariants.commit > self._commit:
            self._commit = world.invariants.commit
            self._taken.append(world.event_queue.now)
        self._offers += 1
        for member in world.members:
            member.write(None, 0, 0, encode(0, self._offers, Kind.PUT, KEYS[0], (self._offers, 0)))
        world.event_queue.after(OFFER_EVERY, self._offer)

    def run(self, length: int) -> None:
        """Advance virtual time by `length` microseconds."""
        until = self.world.event_queue.now + length
        while self.world.event_queue.now < until:
            self.world.event_queue.step()

    def lead(self, number: int) -> None:
        """Make a member the leader."""
        while (leader := self.world.leader()) is None or leader.number != number:
            if leader is not None:
                leader.hand_over(number)
            self.run(SECOND)

    def leave(self, *links: tuple[int, int]) -> None:
        """Cut all links but these."""
        connected = {*links, *((other, one) for one, other in links)}
        numbers = [member.number for member in self.world.members]
        self.world.network.cut([pair for pair in permutations(numbers, 2) if pair not in connected])

    def measure(self) -> Measured:
        """Measure write availability from now on."""
        start, elections = self.world.event_queue.now, self.world.tally.seen["elections"]
        self.run(BROKEN_FOR)
        end = self.world.event_queue.now
        taken = [when for when in self._taken if when > start]
        lost = sum(
            after - before for before, after in pairwise([start, *taken, end]) if after - before > HICCUP
        )
        gap = max((b - a for a, b in pairwise([start, *taken, end])), default=end - start)
        leaders = self.world.tally.seen["elections"] - elections
        return Measured(1 - lost / (end - start), gap / SECOND, leaders)


def plan_of(seed: int, rule: ElectionAlgorithm, members: int) -> Plan:
    """Return a plan with production settings and healthy machines."""
    return replace(
        draw(seed, rule=rule),
        members=members,
        learners=0,
        tick=20 * MS,
        election_ticks=50,
        heartbeat_ticks=5,
        pre_vote=True,
        check_quorum=True,
        links=Links(200, 200, in_order=True),
        real_disks=False,
        sync=MS,
        clients=0,
        leased_backends=0,
        holders=0,
        rollouts=False,
        faults=(),
        compact_every=1_000,
        keep_entries=500,
        append_bytes=65_536,
        inflight=256,
        chunk_bytes=4_096,
        apply_bytes=65_536,
    )


def quorum_loss(seed: int, rule: ElectionAlgorithm) -> Measured:
    trial = Trial(seed, rule, 5)
    trial.lead(3)
    trial.leave((1, 2), (1, 3), (1, 4), (1, 5))
    return trial.measure()


def constrained_election(seed: int, rule: ElectionAlgorithm) -> Measured:
    trial = Trial(seed, rule, 5)
    trial.lead(3)
    heal = trial.world.network.cut([(3, 1), (1, 3), (2, 1), (4, 1), (5, 1)])
    trial.run(SECOND // 2)
    heal()
    trial.leave((1, 2), (1, 4), (1, 5))
    return trial.measure()


def chained(seed: int, rule: ElectionAlgorithm) -> Measured:
    trial = Trial(seed, rule, 3)
    trial.lead(2)
    trial.leave((1, 2), (1, 3))
    return trial.measure()


NETWORKS: dict[str, Callable[[int, ElectionAlgorithm], Measured]] = {
    "quorum loss": quorum_loss,
    "constrained election": constrained_election,
    "chained": chained,
}


def main() -> None:
    """Print the table."""
    print("| network | rule | time in which writes are taken | longest gap | leaders |")
    print("|---|---|---|---|---|")
    for name, network in NETWORKS.items():
        for rule in RULES:
            seen = [network(seed, rule) for seed in SEEDS]
            share = sum(each.share for each in seen) / len(seen)
            gap = max(each.gap for each in seen)
            leaders = max(each.leaders for each in seen)
            print(f"| {name} | {rule} | {share:.1%} | {gap:.2f} s | {leaders} |", flush=True)


if __name__ == "__main__":
    main()
