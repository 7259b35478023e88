"""
Simulation of config rollouts, with voting members, an operator, and crashes at every state.

The invariants, by the names under which they catch mutants:

- `all or none`: a config becomes active only if every polled instance accepted it.
- `what a person said stays`: neither a rollout nor its end changes whether a backend takes traffic.
- `a rollout has its time`: a rollout does not time out before its deadline.
- `liveness`: at the end, no rollout is undecided and every instance uses the active config.

In one run in three, the last vote arrives just before the leader would time out the vote. At each
state of a rollout, the leader or the proposer may be killed. `plan.ROLLOUT_SEEDS` determines which
runs have rollouts.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from lb.model import State
from lb.raft.messages import Role
from lb.registry import rollouts as deciding  # Import the module so that mutants can patch it.
from lb.registry.commands import BackendFields, Command, PatchBackend
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.rollouts import (
    VOTE_TIMEOUT_S,
    EndRollout,
    ExpireRollout,
    ProposeRollout,
    VoteOnRollout,
    affected_rollout,
)
from lb.registry.state import Registry
from lb.registry.values import Actor, DeclaredBackends, FileBackend, Rollout, RolloutState
from simulator.machine import SHOP, SHOP_BACKEND, encode_for_registry
from simulator.shadow import ViolationError

if TYPE_CHECKING:
    from simulator.machine import Machine
    from simulator.member import Member
    from simulator.world import World

CONFIRM_SECONDS = 8.0


def _declared(numbers: tuple[int, ...], weight: int) -> DeclaredBackends:
    backends = tuple(FileBackend(f"10.8.0.{number}:80", weight=weight) for number in numbers)
    return DeclaredBackends({"app": None, SHOP: backends})


DECLARED = (_declared((1, 2), 3), _declared((2, 3), 5))
KILLS = 0.25  # Fraction of rollout states that trigger a kill.


class Voter:
    """One instance's role in rollouts. Its config and votes survive crashes."""

    def __init__(self, member: Member, world: World) -> None:
        self.live = 0  # The rollout that it has applied.
        self.failed: int | None = None  # A rollout that it failed to apply.
        self._member = member
        self._world = world
        self._clocks = LeaderTimers()
        self._rng = world.chance(f"voter {member.number}")
        self._seen = 0  # The last rollout that it examined.
        self._votes_at = 0

    def look(self) -> None:
        """Periodically vote or apply the decided config, while the member is running."""
        self._world.event_queue.after(self._world.plan.tick, self.look)
        if not self._member.running or self._member.paused:
            return
        registry = self._member.machine.registry
        voting, now = registry.voting_rollout, self._world.event_queue.now
        if voting is not None and voting.id != self._seen:
            self._seen, self._votes_at = voting.id, now + self._wait_timeout_s(voting)
        awaited = voting is not None and f"m{self._member.number}" in voting.pending_voters
        if voting and awaited and now >= self._votes_at:
            # Retry then, unless the vote has arrived.
            self._votes_at = now + self._world.plan.election
            self._propose(self.vote(voting))
        due = deciding.pending_rollout_id(registry, self.live, self.failed)
        if due is not None and due and self._rng.random() < 0.2:
            self.failed = due
        elif due is not None:
            self.live, self.failed = due, None
        self._expire(registry)

    def _wait_timeout_s(self, voting: Rollout) -> int:
        """Return the time taken to validate a config, which sometimes reaches the deadline."""
        slow = float(self._rng.random() < 0.1)
        if self._world.plan.late_votes and f"m{self._member.number}" == [*voting.votes][-1]:
            slow = 2.0  # `vote_at_last` sends this vote.
        return int(slow * VOTE_TIMEOUT_S * self._world.plan.lease_second)

    def vote(self, voting: Rollout) -> Command:
        """Return this instance's vote on a rollout."""
        no = "" if self._rng.random() < 0.9 else "no certificate"
        name = f"m{self._member.number}"
        if not no:
            self._world.rollouts.agreed[voting.id].add(name)
        backends = DECLARED[voting.id % 2]
        more: dict[str, Any] = {"rejection": no, "digest": backends.digest(), "declared": backends}
        return VoteOnRollout(rollout=voting.id, by=Actor(member=name), at=0.0, **more)

    def _expire(self, registry: Registry) -> None:
        """If this member is the leader, time out overdue rollouts."""
        node, machine = self._member.node, self._member.machine
        leads = node is not None and node.role is Role.LEADER and machine.term == node.term
        now = self._world.event_queue.now / self._world.plan.lease_second
        self._clocks.update_term(machine.term if leads else 0, registry, now, 0.0)
        due = self._clocks.sync_and_check_expiry_due(registry, now)
        if due and (command := self._clocks.rollout_expiry_command(now, "", 0.0)):
            if registry.voting_rollout is not None and self._world.plan.late_votes:
                self._world.rollouts.vote_at_last(registry.voting_rollout, self._member)
            self._propose(command)

    def _propose(self, command: Command) -> None:
        self._member.write(None, 0, 0, encode_for_registry(command))


class Rollouts:
    """The simulated operator and the rollout invariants."""

    def __init__(self, world: World) -> None:
        self.agreed: defaultdict[int, set[str]] = defaultdict(set)  # Accepting members, by rollout.
        self._world = world
        self._rng = world.chance("rollouts")
        self._voters: dict[int, Voter] = {}
        self._since: dict[tuple[int, RolloutState], int] = {}  # When each state was first reached.
        self._applied_to = 0

    def start(self) -> None:
        """Start proposing configs."""
        self._world.event_queue.after(self._pause(), self._operate)
        self._meet()

    def _meet(self) -> None:
        """Give every member a voter, including members that join later."""
        self._world.event_queue.after(self._world.plan.election, self._meet)
        for member in self._world.members:
            if member.number not in self._voters:
                self._voters[member.number] = Voter(member, self._world)
                self._voters[member.number].look()

    def vote_at_last(self, voting: Rollout, leader: Member) -> None:
        """Deliver all outstanding votes to the leader just before it ends the vote."""
        self._world.tally.seen["rollouts voted on at last"] += 1
        for member in self._world.members:
            if member.running and f"m{member.number}" in voting.pending_voters:
                vote = self._voters[member.number].vote(voting)
                leader.write(None, 0, 0, encode_for_registry(vote))

    def _pause(self) -> int:
        return int(self._world.plan.election * (0.5 + 3 * self._rng.random()))

    def _operate(self) -> None:
        """Perform the operator's next action through any available member."""
        if self._world.calm:
            return
        self._world.event_queue.after(self._pause(), self._operate)
        running = [each for each in self._world.members if each.running and not each.leaving]
        if not running:
            return
        call_handler = self._rng.choice(running)
        registry, by = call_handler.machine.registry, Actor(member=f"m{call_handler.number}")
        active, late = registry.active_rollout, self._world.plan.late_votes
        command: Command
        if SHOP in registry.upstreams and self._rng.random() < 0.4:
            command = PatchBackend(
                upstream=SHOP,
                key=SHOP_BACKEND,
                fields=BackendFields(state=self._rng.choice((State.DRAINING, State.ACTIVE))),
                force=True,
                by=by,
                at=0.0,
            )
        elif active is not None and active.state is RolloutState.UNCONFIRMED and self._rng.random() < 0.4:
            command = EndRollout(rollout=active.id, action="confirm", by=by, at=0.0)
        elif active is not None and self._rng.random() < 0.2:
            how = self._rng.choice(("rollback", "detach"))
            command = EndRollout(rollout=active.id, action=how, by=by, at=0.0)
        else:
            command = ProposeRollout(
                name="new.toml",
                config="x = 1",
                voters=tuple(f"m{each.number}" for each in running),
                force=True,
                confirm_within=self._rng.choice((late * CONFIRM_SECONDS, CONFIRM_SECONDS)),
                by=by,
                at=0.0,
            )
        call_handler.write(None, 0, 0, encode_for_registry(command))

    def applied(self, index: int, before: Registry, machine: Machine) -> None:
        """Check the effect of an entry when the first member applies it."""
        if index <= self._applied_to:
            return
        self._applied_to = index
        command, registry = machine.command, machine.registry
        rollout = None if command is None else affected_rollout(command, registry)
        if command is None or rollout is None:
            return
        self._check_states(index, before, registry)
        now, state = self._world.event_queue.now, rollout.state
        if self._since.setdefault((rollout.id, state), now) == now:
            self._world.tally.seen[f"rollouts {state.value}"] += 1
        if rollout.is_active and set(rollout.votes) - self.agreed[rollout.id]:
            others = sorted(set(rollout.votes) - self.agreed[rollout.id])
            raise ViolationError("all or none", f"{rollout.id} without {others} at {index}")
        if isinstance(command, ExpireRollout) and rollout.ended is not None:
            self._check_time(rollout, now)
        self._kill(rollout)

    def _check_states(self, index: int, before: Registry, after: Registry) -> None:
        if SHOP in before.upstreams and SHOP in after.upstreams:
            now = after.upstreams[SHOP].backends
            for key, entry in before.upstreams[SHOP].backends.items():
                if key in now and now[key].state is not entry.state:
                    detail = f"{key} was {entry.state.value}, and is not after {index}"
                    raise ViolationError("what a person said stays", detail)

    def _check_time(self, rollout: Rollout, now: int) -> None:
        if rollout.ended is None or rollout.ended.by.source != "rollout":
            return
        waited = RolloutState.VOTING if rollout.state is RolloutState.ABORTED else RolloutState.UNCONFIRMED
        seconds = VOTE_TIMEOUT_S if waited is RolloutState.VOTING else rollout.confirm_within
        since = self._since.get((rollout.id, waited), now)
        confirmed = (rollout.id, RolloutState.ACTIVE) in self._since
        if confirmed or now < since + int(seconds * self._world.plan.lease_second):
            raise ViolationError("a rollout has its time", f"{rollout.id}: {rollout.reason}")

    def _kill(self, rollout: Rollout) -> None:
        """Possibly kill the leader or the rollout's proposer at this moment."""
        if self._world.calm or self._rng.random() >= KILLS:
            return
        by_leader = self._rng.random() < 0.7
        offerer = rollout.proposed.by.member
        victim = self._world.leader()
        if not by_leader:
            victim = next((m for m in self._world.members if f"m{m.number}" == offerer), None)
        if victim is None or victim.gone or not victim.running:
            return
        votes = len(rollout.votes) - len(rollout.pending_voters)
        step = f"{rollout.state.value}, {'some' if votes else 'no'} votes"
        self._world.tally.seen[f"{'leader' if by_leader else 'offerer'} killed: {step}"] += 1
        self._world.event_queue.after(0, victim.crash)
        length = int(self._world.plan.election * 4 * self._rng.random())
        self._world.event_queue.after(length, victim.start)

    def _lags(self, member: Member, wanted: int) -> bool:
        voter = self._voters.get(member.number)
        return voter is not None and wanted not in (voter.live, voter.failed)

    def missing(self, registry: Registry) -> str:
        """Describe the liveness conditions that are not met yet."""
        active = registry.active_rollout
        if registry.voting_rollout is not None:
            return f"rollout {registry.voting_rollout.id} is not decided"
        if active is not None and active.state is RolloutState.UNCONFIRMED:
            return f"rollout {active.id} is neither confirmed nor taken back"
        wanted = active.id if active else 0
        staying = [each for each in self._world.members if not each.gone and not each.leaving]
        behind = [each.number for each in staying if self._lags(each, wanted)]
        return f"{behind} do not use the active config" if behind else ""
