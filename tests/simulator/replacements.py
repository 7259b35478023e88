"""
The replacement of absent voters, in the runs of `REPLACEMENT_SEEDS`.

The leader's decisions come from the production code, `LeaderView`, with a shorter absence. Once the faults
have ended and the cluster has converged, voters die one after another for as long as a learner is left.
Clients keep calling throughout, so their history covers every replacement.

The invariants, by the names under which they catch mutants:

- `only automatic roles change`: a demoted voter has the role "auto", and a learner is promoted only if
  its role allows that.
- `only the absent are demoted`: the leader has had no response from a demoted voter for the whole absence.
- `a learner is at hand`: at a demotion, a learner with the role "auto" and a healthy disk is in contact.
- `one learner, one demotion`: a cluster that is short of voters demotes no voter.
- `liveness`: a dead voter is replaced, and calls succeed afterwards.
"""

from itertools import pairwise
from typing import TYPE_CHECKING

from lb.cluster.membership.voter_changes import LeaderView, MemberReport
from lb.raft.membership import MemberChange
from lb.raft.messages import ConfState, Message, MessageType
from lb.raft.quorum import quorum_size
from lb.registry.commands import RecordRole
from lb.registry.values import FEATURE_LEVEL, MemberRole
from simulator.machine import BY_SIMULATOR, encode_for_registry
from simulator.plan import ABSENCE_ELECTIONS
from simulator.shadow import ViolationError

if TYPE_CHECKING:
    from simulator.member import Member
    from simulator.world import World

DEATHS_MAX = 3
CALLS_PER_DEATH = 3  # For each client.
RESPONSES = frozenset({MessageType.APPEND_REPLY, MessageType.HEARTBEAT_REPLY})
FOUNDER_ROLES: tuple[MemberRole, ...] = ("auto", "auto", "auto", "auto", "voter")
LEARNER_ROLES: tuple[MemberRole, ...] = ("auto", "auto", "auto", "learner")


class Replacements:
    """The members' roles, and the leader's changes of the voters."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.chance("replacements")
        self._absence_ticks = ABSENCE_ELECTIONS * world.plan.election_ticks
        self._roles: dict[int, MemberRole] = {}
        # By (recipient, sender): the recipient's term and tick at the last response, and at any message.
        self._responded: dict[tuple[int, int], tuple[int, int]] = {}
        self._heard: dict[tuple[int, int], tuple[int, int]] = {}

    @property
    def dead(self) -> set[int]:
        """The members that have died, but stay in the cluster."""
        return {each.number for each in self._world.members if each.dead}

    def start(self) -> None:
        """Give the first members their roles. Those that join later have "auto" or "learner"."""
        for member in self._world.members:
            role = self._rng.choice(FOUNDER_ROLES if member.wants_vote else LEARNER_ROLES)
            self._roles[member.number] = role
            member.wants_vote = role != "learner"

    def _role(self, member: Member) -> MemberRole:
        return self._roles.get(member.number, "auto" if member.wants_vote else "learner")

    def on_message(self, recipient: Member, message: Message) -> None:
        """Record a message that is about to be handled, to check the leader's view of its contacts."""
        node = recipient.node
        if node is not None and message.term == node.term:
            self._heard[message.to, message.frm] = node.term, node.state.ticks
            if message.type in RESPONSES:
                self._responded[message.to, message.frm] = node.term, node.state.ticks

    # --- The leader ---------------------------------------------------------------------------

    def administer(self, leader: Member) -> bool:
        """Take the step that `LeaderTasks` would take. Return whether there was one."""
        view = self._view(leader)
        for record in view.outdated_records():
            command = RecordRole(by=BY_SIMULATOR, at=leader.wall, member=record.id, role=record.role)
            leader.write(None, 0, 0, encode_for_registry(command))
        if leader.node is None:
            return True  # It has reached a crash point.
        if (change := view.next_change(self._absence_ticks)) is None:
            return False
        member = self._member(change.member.id)
        if change.kind is MemberChange.DEMOTE:
            if not self._can_ever_commit(view.status.conf.voters - {member.number}):
                return False
            self._check_demotion(leader, member, view.status.conf)
        elif self._role(member) == "learner":
            raise ViolationError("only automatic roles change", f"{member.number} is promoted")
        leader.change(change.kind, member.number)
        return True

    def _view(self, leader: Member) -> LeaderView:
        """Return the leader's view. A running member reports even if it is cut off, like an old report."""
        assert leader.node is not None
        reports = {
            f"m{each.number}": MemberReport(self._voter_setting(each), FEATURE_LEVEL, each.disk.full)
            for each in self._world.members
            if each is leader or (each.running and not each.leaving and not each.doomed)
        }
        status, registry = leader.node.status(), leader.machine.registry
        return LeaderView(status, registry, reports, self._world.plan.members, linked=status.conf.learners)

    def _voter_setting(self, member: Member) -> bool | str:
        return "auto" if self._role(member) == "auto" else member.wants_vote

    def _can_ever_commit(self, voters: frozenset[int]) -> bool:
        """Whether enough disks are left. An absent voter and a lost disk at once can be too many failures."""
        return len(voters - self._world.gone()) >= quorum_size(voters)

    def _member(self, number: int) -> Member:
        return next(each for each in self._world.members if each.number == number)

    def _check_demotion(self, leader: Member, voter: Member, conf: ConfState) -> None:
        plan, what = self._world.plan, f"{leader.number} demotes {voter.number} in {conf}"
        if self._role(voter) != "auto":
            raise ViolationError("only automatic roles change", what)
        if self._is_recent(self._responded, leader, voter.number, self._absence_ticks):
            raise ViolationError("only the absent are demoted", what)
        if not any(
            self._is_recent(self._heard, leader, each.number, plan.election_ticks)
            for each in map(self._member, conf.learners)
            if self._role(each) == "auto" and not each.disk.full
        ):
            raise ViolationError("a learner is at hand", what)
        if len(conf.voters) < plan.members:
            raise ViolationError("one learner, one demotion", what)

    def _is_recent(
        self, contacts: dict[tuple[int, int], tuple[int, int]], leader: Member, number: int, ticks: int
    ) -> bool:
        assert leader.node is not None
        term, at = contacts.get((leader.number, number), (0, 0))
        return term == leader.node.term and leader.node.state.ticks - at < ticks

    # --- After the faults ---------------------------------------------------------------------

    def are_voters_settled(self, conf: ConfState, staying: list[Member]) -> bool:
        """Whether all voters are alive, and there are as many as the roles allow."""
        eligible = [each for each in staying if each.wants_vote and not each.dead]
        return not conf.voters & self.dead and len(conf.voters) >= min(
            self._world.plan.members, len(eligible)
        )

    def kill_voter(self, conf: ConfState) -> bool:
        """Stop a voter for ever, if a learner can replace it. Return whether one was stopped."""
        world = self._world
        automatic = [each for each in world.members if self._role(each) == "auto" and each.running]
        voters = [each for each in automatic if each.number in conf.voters]
        has_learner = any(each.number in conf.learners for each in automatic)
        is_replaceable = voters and has_learner and len(conf.voters) >= 3
        if not is_replaceable or len(self.dead) >= DEATHS_MAX:
            return False
        victim = self._rng.choice(voters)
        victim.die()
        world.tally.seen[f"deaths among {len(conf.voters)} voters"] += 1
        for client in world.clients:
            client.start(CALLS_PER_DEATH)
        return True

    def count_changes(self) -> None:
        """Count the committed demotions, and the promotions of members that had been demoted."""
        seen, committed = self._world.tally.seen, self._world.invariants.committed
        demoted: set[int] = set()
        for before, after in pairwise(committed):
            if lost_vote := before.conf.voters & after.conf.learners:
                demoted |= lost_vote
                seen["demotions of the dead" if lost_vote & self.dead else "demotions of the living"] += 1
            if (after.conf.voters - before.conf.voters) & demoted:
                seen["promotions after a demotion"] += 1
