"""
The scenario generated from a seed: the cluster, its settings, and all scheduled faults.

A plan is an immutable value. The shrinker removes faults from it and reruns it with the same random
streams.
"""

import random
from dataclasses import dataclass, replace
from enum import StrEnum

from lb.model import ElectionAlgorithm
from lb.raft.config import Config
from simulator.scheduler import MS, SECOND, stream

LEADER = -1  # Fault target: the leader at the time of the fault.

RULES: tuple[ElectionAlgorithm, ...] = ("raft", "paxos")

MEMBERS_MAX = 7


class FaultKind(StrEnum):
    """Kinds of scheduled fault. Random message loss is continuous and not listed here."""

    CRASH = "crash"
    CRASH_AT = "crash at a point"
    RESTART_ALL = "all crash at once"
    PAUSE = "pause"
    SLOW_LOOP = "slow loop"
    CLOCK_RATE = "clock rate"
    CLOCK_JUMP = "clock jump"
    WIPE = "wiped disk"
    SLOW_DISK = "slow disk"
    DISK_ERROR = "fsync error"
    DISK_FULL = "disk full"
    CUT_ONE_WAY = "one-way cut"
    SPLIT = "split"
    ISOLATE = "isolated member"
    BRIDGE = "bridge"
    RING = "ring"
    SWIZZLE = "swizzle"
    SLOW_LINK = "slow link"
    ADD = "member added"
    REMOVE = "member removed"
    TRANSFER = "leadership transfer"
    COMPACT = "log compacted"


POINTS = (
    "before sending",
    "before saving",
    "while saving",
    "after saving, before the ack",
    "after the ack, before sending",
    "while sending what was saved",
    "before applying",
    "while applying",
    "before installing",
    "after installing",
    "before compacting",
    "while compacting",
)


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault with its time, target and duration. The meaning of `extra` depends on its kind."""

    at: int
    kind: FaultKind
    target: int = 0
    length: int = 0
    extra: int = 0

    def __str__(self) -> str:
        target = "the leader" if self.target == LEADER else f"#{self.target}"
        point = f" ({POINTS[self.extra % len(POINTS)]})" if self.kind is FaultKind.CRASH_AT else ""
        return (
            f"{self.at / SECOND:8.3f} s  {self.kind.value}{point}, target {target}, "
            f"{self.length / SECOND:.3f} s, extra {self.extra}"
        )


# Separate ranges, so that other seeds keep reproducing their known scenarios.
ROLLOUT_SEEDS = range(2_000_000, 3_000_000)
LOCK_SEEDS = range(3_000_000, 4_000_000)
LAGGING_SEEDS = range(4_000_000, 5_000_000)  # Often only a lagging member can become leader.
REPLACEMENT_SEEDS = range(5_000_000, 6_000_000)  # Learners replace absent voters; see `replacements`.
ABSENCE_ELECTIONS = 2  # In those runs, a voter is replaced after this many election timeouts.
ABSENCES = (FaultKind.CRASH, FaultKind.ISOLATE, FaultKind.CUT_ONE_WAY, FaultKind.PAUSE, FaultKind.SPLIT)


@dataclass(frozen=True, slots=True)
class Links:
    """How the network treats messages while there are faults; times in microseconds."""

    delay_min: int
    delay_spread: int
    loss: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0
    late_max: int = 0
    in_order: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything about a run that is decided before it starts."""

    seed: int
    members: int
    learners: int
    tick: int
    election_ticks: int
    heartbeat_ticks: int
    rule: ElectionAlgorithm  # The election algorithm.
    pre_vote: bool
    check_quorum: bool
    links: Links
    real_disks: bool  # Use the real log code on a disk with torn writes, not in-memory values.
    sync: int  # Approximate duration of an fdatasync.
    clients: int
    calls: int  # Maximum number of calls across all clients.
    pause_between: int  # About how long a client waits between calls.
    leased_backends: int  # Backends that are registered with a lease, and renewed.
    chaos: int
    faults: tuple[Fault, ...]
    compact_every: int  # Applied entries between two snapshots.
    keep_entries: int  # Entries retained in the log before a snapshot's index.
    append_bytes: int
    inflight: int
    chunk_bytes: int
    apply_bytes: int
    payload: int  # Bytes of padding in each client command.
    lease_second: int  # Length of a TTL second in virtual time.
    holders: int  # Processes that take locks.
    rollouts: bool  # Configs are proposed, voted on, and rolled back.
    late_votes: bool  # One vote arrives just before its deadline.
    upgrades: bool  # Members are upgraded to a hypothetical next version.
    replaces_voters: bool = False  # Learners replace absent voters.

    @property
    def election(self) -> int:
        """The minimum election timeout."""
        return self.tick * self.election_ticks


def draw(seed: int, long: bool = False, rule: ElectionAlgorithm | None = None) -> Plan:
    """
    Generate the plan for a seed. A long plan has more of everything.

    Unless `rule` is given, seeds are divided between the two election algorithms.
    """
    rng = stream(seed, "plan")
    tick = rng.choice((10, 20, 40)) * MS
    election_ticks = rng.choice((5, 10, 10, 20))
    election = tick * election_ticks
    chaos = election * (rng.randrange(40, 120) if long else rng.randrange(8, 24))
    members = rng.choice((1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5) if not long else (1, 2, 3, 3, 4, 5, 5))
    clients = rng.randrange(1, 6 if long else 5)
    plan = Plan(
        seed=seed,
        members=members,
        learners=rng.choice((0, 0, 0, 1)),
        tick=tick,
        election_ticks=election_ticks,
        heartbeat_ticks=rng.choice((1, 1, 2)),
        rule=rule or RULES[seed % 2],
        pre_vote=rng.random() < 0.9,
        check_quorum=rng.random() < 0.85,
        links=_draw_links(rng, election),
        sync=rng.choice((100, 500, 2_000, election // 20)),
        real_disks=stream(seed, "disks").random() < (0.5 if long else 0.25),
        clients=clients,
        calls=rng.randrange(20, 60) * (6 if long else 1),
        pause_between=rng.choice((1, 5, 20)) * MS + election // 8,
        leased_backends=rng.choice((0, 0, 0, 1)) * stream(seed, "tenants").choice((1, 2, 4, 6)),
        chaos=chaos,
        faults=_draw_faults(rng, chaos, election, members)
        + _hand_overs(seed, chaos)
        + _constrain(seed, chaos, election),
        compact_every=rng.choice((5, 15, 40, 1_000)),
        keep_entries=rng.choice((0, 3, 10, 30)),
        append_bytes=rng.choice((1, 200, 1_000, 65_536)),
        inflight=rng.choice((1, 2, 8, 256)),
        chunk_bytes=rng.choice((64, 256, 4_096)),
        apply_bytes=rng.choice((100, 1_000, 65_536)),
        payload=rng.choice((0, 0, 30, 200, 900)),
        lease_second=int(election * stream(seed, "leases").choice((0.3, 0.5, 1.0))),
        holders=stream(seed, "locks").choice((2, 3, 5)) if seed in LOCK_SEEDS else 0,
        rollouts=seed in ROLLOUT_SEEDS,
        late_votes=seed in ROLLOUT_SEEDS and seed % 3 == 0,
        upgrades=seed in LOCK_SEEDS and seed % 3 == 0,
    )
    return _with_replacements(plan) if seed in REPLACEMENT_SEEDS else plan


def _with_replacements(plan: Plan) -> Plan:
    """Add learners, and absences that end shortly before or after a replacement is due."""
    rng, election = stream(plan.seed, "absences"), plan.election
    members, learners = rng.choice((3, 3, 3, 5, 5, 7)), rng.choice((1, 2, 2, 3))
    chaos = max(plan.chaos, 20 * election)
    faults = list(plan.faults)
    flapping = rng.randrange(members + learners)
    for at in range(3 * election, chaos, 2 * election):
        kind = rng.choice((*ABSENCES, *ABSENCES, FaultKind.WIPE, FaultKind.DISK_FULL))
        target = rng.choice((LEADER, flapping, *rng.sample(range(members + learners), 2)))
        length = int(ABSENCE_ELECTIONS * election * rng.choice((0.8, 1.2, 2.0, 4.0)))
        faults.append(Fault(at + rng.randrange(election), kind, target, length, rng.randrange(1 << 16)))
    return replace(
        plan,
        members=members,
        learners=learners,
        chaos=chaos,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        pause_between=chaos * plan.clients // plan.calls,  # Calls continue until the faults end.
        replaces_voters=True,
    )


def _hand_overs(seed: int, chaos: int) -> tuple[Fault, ...]:
    """For runs with locks, transfer leadership often, so that old leaders keep their timers."""
    if seed not in LOCK_SEEDS:
        return ()
    return tuple(
        Fault(chaos * part // 6, FaultKind.TRANSFER, LEADER, extra=seed + part) for part in range(1, 6)
    )


def _constrain(seed: int, chaos: int, election: int) -> tuple[Fault, ...]:
    """Repeatedly let a member fall behind and then give it the best connectivity to a quorum."""
    if seed not in LAGGING_SEEDS:
        return ()
    rng = stream(seed, "constrained")
    faults = []
    for at in range(election, chaos, 6 * election):
        target, length = rng.randrange(MEMBERS_MAX), int(election * rng.uniform(0.3, 0.9))
        faults += [
            Fault(at, FaultKind.ISOLATE, target, length),
            Fault(at + length, FaultKind.BRIDGE, target, 4 * election),
            Fault(at + length, rng.choice((FaultKind.CRASH, FaultKind.ISOLATE)), LEADER, 2 * election),
        ]
    return tuple(faults)


def _draw_links(rng: random.Random, election: int) -> Links:
    delay = rng.choice((100, 1_000, election // 40))
    return Links(
        delay_min=delay,
        delay_spread=rng.choice((0, delay, 4 * delay)),
        loss=rng.choice((0.0, 0.0, 0.02, 0.1, 0.25)),
        duplicate=rng.choice((0.0, 0.0, 0.02, 0.15)),
        late=rng.choice((0.0, 0.0, 0.05, 0.2)),
        late_max=rng.choice((election // 10, election // 2, 3 * election)),
        in_order=rng.random() < 0.3,
    )


def _draw_faults(rng: random.Random, chaos: int, election: int, members: int) -> tuple[Fault, ...]:
    """Draw faults of only a few kinds, because too many kinds mask each other's effects."""
    kinds = rng.sample(list(FaultKind), rng.randrange(2, 9))
    if rng.random() < 0.05:
        return ()
    if rng.random() < 0.6:
        kinds.append(FaultKind.CRASH_AT)  # This one kind covers a dozen crash points.
    count = rng.randrange(2, 4 + chaos // election // 2)
    faults = []
    for _ in range(count):
        kind = rng.choice(kinds)
        length = int(election * rng.choice((0.3, 1.0, 3.0, 6.0)) * (0.5 + rng.random()))
        target = LEADER if rng.random() < 0.4 else rng.randrange(MEMBERS_MAX)
        at = rng.randrange(election // 2, chaos)
        faults.append(Fault(at, kind, target, length, rng.randrange(1 << 16)))
    return tuple(sorted(faults, key=lambda fault: fault.at))


def config_of(plan: Plan, number: int) -> Config:
    """Return a member's settings."""
    return Config(
        id=number,
        election=plan.rule,
        election_ticks=plan.election_ticks,
        heartbeat_ticks=plan.heartbeat_ticks,
        pre_vote=plan.pre_vote,
        check_quorum=plan.check_quorum,
        max_append_bytes=plan.append_bytes,
        inflight_max=plan.inflight,
        snapshot_chunk_bytes=plan.chunk_bytes,
        apply_bytes_max=plan.apply_bytes,
    )
