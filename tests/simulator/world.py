"""
One simulation run: a phase with faults, then a fault-free phase in which all must converge.

`run(plan)` returns the outcome, which depends only on the plan.
"""

import random
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import islice

from harness.next_version import next_version
from lb.raft.membership import MemberChange, apply_conf_change
from lb.raft.messages import ConfState, Message, Role
from simulator.clients import CallHandler, Client, SharedClientState
from simulator.disks import Disk, PlainDisk
from simulator.faults import FaultInjector
from simulator.histories import Effect
from simulator.invariants import Invariants
from simulator.leases import Leases
from simulator.locks import Locks
from simulator.member import Member
from simulator.network import Network
from simulator.plan import MEMBERS_MAX, Plan
from simulator.real_disk import RealDisk
from simulator.replacements import Replacements
from simulator.revisions import check_revisions, initial
from simulator.rollouts import Rollouts
from simulator.scheduler import SECOND, EventQueue, stream
from simulator.shadow import EntryHistory, ViolationError
from simulator.stats import RunCounters
from simulator.wing_gong import CheckResult, check

EVENTS_MAX = 400_000  # Per run. Exceeding it indicates a livelock.
CALM_ELECTIONS_MAX = 150  # Election timeouts allowed for convergence after faults end.
LAST_CALLS = 2  # Calls per client after faults end.
COMPLAINTS_MAX = 5


@dataclass(slots=True)
class Outcome:
    """The result of one run. `rule` names the violated invariant, or is empty."""

    plan: Plan
    tally: RunCounters
    rule: str = ""
    detail: str = ""
    trace: list[str] | None = None


class World:
    """The state of one run. If enabled, `trace` has a line for each notable event."""

    def __init__(self, plan: Plan, trace: bool = False) -> None:
        self.plan = plan
        self.event_queue = EventQueue()
        self.rollouts = Rollouts(self)
        self.tally = RunCounters(runs=1)
        self.trace: list[str] | None = [] if trace else None
        self.calm = False
        self.effects: list[Effect] = []
        self.effects_to = 0  # The index up to which the log's effects are known.
        founders = frozenset(range(1, plan.members + 1))
        learners = frozenset(range(plan.members + 1, plan.members + plan.learners + 1))
        start = ConfState(founders, learners)
        self.invariants = Invariants(EntryHistory(start, apply_conf_change), self.tally)
        self.network = Network(self.event_queue, plan.links, self.chance("network"), self.tally, self._arrive)
        self.members: list[Member] = []
        self._by_number: dict[int, Member] = {}
        self._next_number = 1
        self._ctx = 0
        for number in sorted(founders | learners):
            self.found(wants_vote=number in founders)
        self.leases = Leases(self)
        self.locks = Locks(self)
        self.replacements = Replacements(self)
        self.fault_injector = FaultInjector(self)
        notes = SharedClientState(self.chance("clients"), self.tally)
        self.history = notes.history
        self.clients = [Client(number, plan, self, self.event_queue, notes) for number in range(plan.clients)]

    def chance(self, name: str) -> random.Random:
        """Return a component's own random stream."""
        return stream(self.plan.seed, name)

    def note(self, text: str) -> None:
        """Add a line to the trace, if there is one."""
        if self.trace is not None:
            self.trace.append(f"{self.event_queue.now / SECOND:10.6f} {text}")

    # --- Members ------------------------------------------------------------------------------

    def found(self, wants_vote: bool) -> Member:
        """
        Start a new member with an empty disk.

        Later members also get the initial configuration, because they may receive the whole log.
        """
        member = Member(self, self._next_number, self.invariants.entry_history.start.conf, wants_vote)
        self._next_number += 1
        self.members.append(member)
        self._by_number[member.number] = member
        member.start()
        return member

    def make_disk(self, number: int, conf: ConfState) -> Disk:
        """Return a new member's disk, which contains only the initial configuration."""
        chance = self.chance(f"disk {number}")
        if self.plan.real_disks:
            return RealDisk(number, conf, chance, self.tally)
        return PlainDisk(conf, chance, self.tally)

    def next_ctx(self) -> bytes:
        """Return a request id that is unique even across restarts."""
        self._ctx += 1
        return b"%d" % self._ctx

    def leader(self) -> Member | None:
        """Return the running leader with the highest term, or None."""
        found: Member | None = None
        for member in self.members:
            if member.node is None or member.node.role is not Role.LEADER:
                continue
            if found is None or found.node is None or member.node.term > found.node.term:
                found = member
        return found

    def call_handlers(self) -> list[CallHandler]:
        """Return the members that clients may ask."""
        return [member for member in self.members if member.running and not member.leaving]

    def _arrive(self, message: Message) -> None:
        member = self._by_number.get(message.to)
        if member is not None:
            member.receive(message)

    # --- Membership changes -------------------------------------------------------------------

    def conf(self) -> ConfState:
        """Return the configuration in the most recent log, whether or not it is committed."""
        places = [member.shadow.log.last for member in self.members]
        return max(places, key=lambda place: (place.term, place.index)).conf

    def gone(self) -> set[int]:
        """Return members that will never come back, or will soon be gone."""
        return {member.number for member in self.members if member.gone or member.doomed}

    def may_lose(self, target: Member) -> bool:
        """Return whether the cluster can afford to lose this disk. Losses must not overlap."""
        # A member that is being removed counts as lost, because two members may be a quorum.
        going = self.gone() | {member.number for member in self.members if member.leaving}
        confs = [member.shadow.log.last.conf for member in self.members]
        if any(going & (conf.voters | conf.learners) for conf in confs):
            return False
        return all(
            target.number not in conf.voters or len(conf.voters) >= 3
            for conf in [*confs, self.invariants.committed[-1].conf]
        )

    def replace(self, target: Member, delay: int) -> None:
        """Destroy a member's disk. Its machine later joins as a new member."""
        target.lose()
        self.event_queue.after(delay, self._join_in_place_of, target)

    def _join_in_place_of(self, target: Member) -> None:
        self.found(target.wants_vote)

    def grow(self, voter: bool) -> bool:
        """Start an additional member."""
        if sum(not member.gone and not member.leaving for member in self.members) >= MEMBERS_MAX:
            return False
        self.found(voter)
        return True

    def shrink(self, target: Member) -> bool:
        """Have a member removed, unless too few would be left."""
        staying = [m for m in self.members if not m.gone and not m.leaving and m.wants_vote]
        if target.leaving or (target in staying and len(staying) <= 1) or self.gone():
            return False
        target.leaving = True
        return True

    def _administer(self) -> None:
        """Take one step from the leader's configuration towards the desired one."""
        self.event_queue.after(self.plan.election // 2, self._administer)
        leader = self.leader()
        if leader is None or leader.node is None or leader.paused:
            return
        conf = leader.shadow.log.last.conf
        inside = conf.members
        staying = [member for member in self.members if not member.gone and not member.leaving]
        gone = [m.number for m in self.members if m.gone and m.number in inside]
        outside = [m.number for m in staying if m.number not in inside]
        rising = [m.number for m in staying if m.wants_vote and m.number in conf.learners]
        leaving = [m.number for m in self.members if m.leaving and m.number in inside]
        if self.plan.replaces_voters:
            if self.replacements.administer(leader):
                return
            rising = []
            # A lost member is removed only when its successor joins, so it may be demoted first.
            gone = gone if outside else []
        for what, numbers in (
            (MemberChange.REMOVE, gone),
            (MemberChange.ADD, outside),
            (MemberChange.PROMOTE, rising),
            (MemberChange.REMOVE, leaving),
        ):
            if numbers:
                leader.change(what, numbers[0])
                return

    # --- A run --------------------------------------------------------------------------------

    def run(self) -> None:
        """Run both phases and check the history. Raise ViolationError if a check fails."""
        plan = self.plan
        for fault in plan.faults:
            self.event_queue.at(fault.at, self.fault_injector.strike, fault)
        self.event_queue.after(plan.election // 2, self._administer)
        for client in self.clients:
            client.start(-(-plan.calls // plan.clients))
        self.leases.start()
        if plan.holders:
            self.locks.start()
        if plan.rollouts:
            self.rollouts.start()
        if plan.replaces_voters:
            self.replacements.start()
        while self.event_queue.now < plan.chaos:
            self._step()
        self._calm_down()
        self._converge()
        if plan.replaces_voters:
            while self.replacements.kill_voter(self.conf()):
                self._converge()
            self.replacements.count_changes()
        self._check_history()

    def _converge(self) -> None:
        """Run until the liveness conditions are met."""
        plan = self.plan
        deadline = self.event_queue.now + CALM_ELECTIONS_MAX * plan.election
        while (missing := self._missing()) and self.event_queue.now < deadline:
            until = self.event_queue.now + plan.election
            while self.event_queue.now < until:
                self._step()
        if missing:
            raise ViolationError("liveness", missing)

    def _step(self) -> None:
        self.event_queue.step()
        if self.event_queue.events > EVENTS_MAX:
            raise ViolationError("liveness", f"{EVENTS_MAX} events, and no end")

    def _calm_down(self) -> None:
        self.note("calm")
        self.calm = True
        self.network.calm_down()
        for member in self.members:
            member.calm_down()
        for leased_backend in self.leases.leased_backends:
            leased_backend.calm_down()
        for client in self.clients:
            client.left = 0
            client.start(LAST_CALLS)

    def _missing(self) -> str:
        """Describe the liveness conditions that are not met yet."""
        leader = self.leader()
        if leader is None or leader.node is None:
            return "no leader"
        conf = leader.shadow.log.last.conf
        staying = [member for member in self.members if not member.gone and not member.leaving]
        wanted = frozenset(member.number for member in staying)
        voters = frozenset(member.number for member in staying if member.wants_vote and not member.dead)
        if self.plan.replaces_voters and self.replacements.are_voters_settled(conf, staying):
            voters = conf.voters
        if (conf.voters, conf.voters | conf.learners) != (voters, wanted):
            return f"configuration is {conf}, voters {voters} of {wanted} wanted"
        if any(client.call is not None or client.left for client in self.clients):
            calls = [str(client.call) for client in self.clients if client.call is not None]
            return f"calls without a reply: {calls}"
        for member in self.members:
            if member.number not in wanted or member.dead:
                continue
            if member.node is None or member.shadow.applied != self.invariants.commit:
                return f"{member.number} applied {member.shadow.applied} of {self.invariants.commit}"
            if member.shadow.log.last is not leader.shadow.log.last:
                return f"{member.number} ends at {member.shadow.log.last}"
        registry = leader.machine.registry
        return (
            self.leases.missing(registry) or self.locks.missing(registry) or self.rollouts.missing(registry)
        )

    def learn_effect(self, index: int, effect: Effect | None) -> None:
        """Record the effect of an entry when the first member applies it."""
        if index == self.effects_to + 1:
            self.effects_to = index
            if effect is not None:
                self.effects.append(effect)

    def _check_history(self) -> None:
        """Check that the client history is linearizable."""
        complaints = list(islice(check_revisions(self.history, self.effects), COMPLAINTS_MAX))
        if complaints:
            raise ViolationError("client histories", "; ".join(complaints))
        self.tally.seen["histories checked by revision"] += 1
        for key, calls in self.history.by_key().items():
            result = check(calls, initial(key))
            self.tally.seen[f"histories {result.value}"] += 1
            if result is CheckResult.NOT:
                raise ViolationError("linearizability", f"of {key}: {list(map(str, calls))}")


def run(plan: Plan, trace: bool = False) -> Outcome:
    """Run a plan to its end or to the first violation."""
    world = World.__new__(World)
    try:
        with next_version() if plan.upgrades else nullcontext():
            world.__init__(plan, trace)  # type: ignore[misc]  # What it holds is wanted if it fails.
            world.run()
    except AssertionError as error:  # The core's own assertions are invariants too.
        rule = error.rule if isinstance(error, ViolationError) else "assertion of the core"
        outcome = Outcome(plan, world.tally, rule, describe(error), world.trace)
    else:
        outcome = Outcome(plan, world.tally, trace=world.trace)
    outcome.tally.events += world.event_queue.events
    return outcome


def describe(error: AssertionError) -> str:
    """Return an assertion's message, or its source location if it has none."""
    place = error.__traceback__
    while place is not None and place.tb_next is not None:
        place = place.tb_next
    code = f" ({place.tb_frame.f_code.co_qualname}:{place.tb_lineno})" if place else ""
    return f"{error}{code}"
