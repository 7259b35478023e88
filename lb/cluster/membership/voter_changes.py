"""
Decide which member the leader promotes or demotes next. This module does no I/O.

The votes spread over the zones, and otherwise return to the members that `cluster.members` lists. If a voter
has been silent, or has stored nothing, for `VOTER_ABSENCE_S`, a healthy learner takes its vote. Only members
with the role "auto" take part. docs/design/consensus.md explains the order of the steps, and why they are
safe.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from math import inf

from lb.cluster.log.replica import TICK_S
from lb.raft.membership import VOTERS_MAX, MemberChange
from lb.raft.messages import NO_MEMBER, Status
from lb.raft.quorum import quorum_size
from lb.registry.state import Registry
from lb.registry.values import Member, MemberRole, VoteMove
from lb.support.fast_dataclass import dataclass

VOTER_ABSENCE_S = 60.0  # Long enough for a restart or a reboot.
# Ticks do not pass while the leader's process is stalled, so a stall does not count as an absence.
VOTER_ABSENCE_TICKS = round(VOTER_ABSENCE_S / TICK_S)
# How long a learner must have been healthy for a planned move; see `HealthHistory`.
STEADY_S = VOTER_ABSENCE_S
STEADY_FACTOR = 4
STEADY_S_MAX = 3_600.0
LAPSE_S = 5.0  # A shorter gap in a member's health, such as one slow write, does not restart its wait.
LOSS_MEMORY_S = 86_400.0  # How long a lost vote lengthens the wait.
LOSSES_MAX = 8  # The lost votes that are remembered for each member.

_ROLES: Mapping[bool | str, MemberRole] = {"auto": "auto", True: "voter", False: "learner"}


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A member's reported voting preference, feature level and health."""

    voter: bool | str  # True, False or "auto"
    level: int
    disk_full: bool = False  # Its disk is full or unresponsive, so it should not lead.
    up_s: float = 0.0  # Seconds of uninterrupted participation.
    zone: str = ""
    listed: bool = False  # Its own `cluster.members` lists it.

    @property
    def role(self) -> MemberRole:
        """Its `cluster.role`, or an empty string if this version does not know that role."""
        return _ROLES.get(self.voter, "")


@dataclass(frozen=True, slots=True)
class VoterChange:
    """
    A promotion or demotion. A leader that is to be demoted transfers its leadership instead.

    Attributes:
        move: The move that this change begins, if any.
        successor: For a demotion that begins a move, a learner that can take the vote.
    """

    kind: MemberChange
    member: Member
    move: VoteMove | None = None
    successor: Member | None = None


def rank_voters(voters: Collection[Member], size: int) -> tuple[int, int]:
    """
    Return the votes at risk, and the votes of unlisted members. A lower pair is a better placement.

    A vote is at risk if it is beyond a minority in one zone, or if its member has no zone.

    Args:
        size: The number of voters that the cluster should have, which determines the minority.
    """
    minority = (size - 1) // 2
    zones = Counter(each.zone for each in voters)
    at_risk = sum(max(count - minority, 0) if zone else count for zone, count in zones.items())
    return at_risk, sum(not each.listed for each in voters)


class HealthHistory:
    """
    Tells which members have been healthy for long enough to receive a vote in a planned move.

    The wait is `STEADY_S`, and grows by `STEADY_FACTOR` with each lost vote after the first, so that a member
    that keeps failing does not keep taking its vote back. Times are monotonic, in seconds.
    """

    def __init__(self) -> None:
        self._healthy: dict[int, tuple[float, float]] = {}  # The first and the latest observation, by ID.
        self._losses: dict[int, list[float]] = {}  # When each member lost its vote by being absent.

    def observe(self, healthy: Iterable[int], now: float) -> frozenset[int]:
        """Record the IDs of the members that are healthy now, and return those that have waited enough."""
        self._healthy = {id_: times for id_, times in self._healthy.items() if now - times[1] <= LAPSE_S}
        steady = set()
        for member in healthy:
            since, _ = self._healthy.get(member, (now, now))
            self._healthy[member] = since, now
            if now - since >= self._wait_s(member, now):
                steady.add(member)
        return frozenset(steady)

    def on_lost_vote(self, member: int, now: float) -> None:
        """Record that a member was demoted because it was absent."""
        self._losses = {id_: times for id_, times in self._losses.items() if now - times[-1] < LOSS_MEMORY_S}
        self._losses[member] = [*self._losses.get(member, ()), now][-LOSSES_MAX:]

    def _wait_s(self, member: int, now: float) -> float:
        losses = sum(now - at < LOSS_MEMORY_S for at in self._losses.get(member, ()))
        return min(STEADY_S * float(STEADY_FACTOR ** max(losses - 1, 0)), STEADY_S_MAX)


class StallHistory:
    """
    Tells which members have lacked committed entries for `VOTER_ABSENCE_S` without storing any of them.

    A member whose disk is full or hangs still answers heartbeats, so its silence cannot reveal this.
    """

    def __init__(self) -> None:
        self._behind: dict[int, tuple[int, float]] = {}  # The match index and since when it has held, by ID.
        self._observed_at = -inf

    def observe(self, status: Status, now: float) -> frozenset[int]:
        """Record the leader's `status` at the monotonic time `now`, and return the stalled members' IDs."""
        # After a gap, this member may have been stalled itself, or may not have led.
        before = self._behind if now - self._observed_at <= LAPSE_S else {}
        self._behind, self._observed_at = {}, now
        for member, peer in status.peers.items():
            if peer.match < status.commit:
                match, since = before.get(member, (peer.match, now))
                self._behind[member] = peer.match, (since if match == peer.match else now)
        return frozenset(id_ for id_, (_, since) in self._behind.items() if now - since >= VOTER_ABSENCE_S)


@dataclass(frozen=True, slots=True)
class LeaderView:
    """
    What the leader of an embedded log knows about its members.

    Attributes:
        status: The status of the leader's consensus core.
        reports: The latest reports of the leader and of the members that respond, by name.
        voters_wanted: The leader's `cluster.voters`.
        steady: The IDs that `HealthHistory.observe` has returned.
        probe_index: The log index that a member must have stored to count as healthy.
        linked: The IDs of the learners that have just shown that they can reach all `voters_to_reach`.
        stalled: The IDs that `StallHistory.observe` has returned.
    """

    status: Status
    registry: Registry
    reports: Mapping[str, MemberReport]
    voters_wanted: int
    steady: frozenset[int] = frozenset()
    probe_index: int = 0
    linked: frozenset[int] = frozenset()
    stalled: frozenset[int] = frozenset()

    def outdated_records(self) -> list[Member]:
        """Return the new records of the members that report another role, zone or listing."""
        members = self.registry.members
        if len(members) <= 1:
            return []
        return [
            replace(each, role=report.role, zone=report.zone, listed=report.listed)
            for each in members.values()
            if (report := self.reports.get(each.name)) is not None
            and (report.role, report.zone, report.listed) != (each.role, each.zone, each.listed)
        ]

    def next_change(self, absence_ticks: int = VOTER_ABSENCE_TICKS) -> VoterChange | None:
        """Return the change of the voters that is due, or None."""
        if (surplus := self._surplus_voter()) is not None:
            return VoterChange(MemberChange.DEMOTE, surplus)
        if (learner := self.learner_to_promote()) is not None:
            return VoterChange(MemberChange.PROMOTE, learner)  # So one learner never justifies two demotions.
        if self.status.conf.voters != {id_ for id_, each in self.registry.members.items() if each.voter}:
            return None  # The latest change is not applied yet, and may have begun a move.
        if (absent := self._absent_voter(absence_ticks)) is not None:
            successor = next(filter(self._can_replace_a_voter, self._learners("auto")), None)
            return VoterChange(MemberChange.DEMOTE, absent, VoteMove(self.size, absent.name), successor)
        return self._planned_move()

    def learners_to_check(self) -> list[Member]:
        """Return the learners on whose links the next change depends, because a vote is to move."""
        learners = self._learners("auto")
        if (move := self.registry.vote_move) is not None:
            # A move that demotes first chooses the learner again, perhaps under a new leader.
            return learners if move.absent or move.voters == VOTERS_MAX else []
        if not learners or (move := self._move_if_linked(learners)) is None:
            return []
        return [each for each in learners if move.absent or each.id in self.steady]

    def voters_to_reach(self) -> frozenset[int]:
        """Return the IDs of the voters that a new voter must reach: all but those that have failed."""
        silent = {id_ for id_, peer in self.status.peers.items() if not peer.recent_active}
        return self.status.conf.voters - silent - self.stalled

    def would_move_vote_to(self, learner: Member) -> bool:
        """Return whether a move to `learner` would be due if it could reach the voters."""
        return self._move_if_linked([learner]) is not None

    def _move_if_linked(self, learners: Iterable[Member]) -> VoteMove | None:
        change = replace(self, linked=frozenset(each.id for each in learners)).next_change()
        return change.move if change else None

    @property
    def size(self) -> int:
        """The number of voters that the cluster should have."""
        move = self.registry.vote_move
        return move.voters if move else max(self.voters_wanted, len(self.status.conf.voters))

    def learner_to_promote(self, *, leaving: int = NO_MEMBER) -> Member | None:
        """
        Return a learner that should vote and stores entries, or None.

        One without a disk problem is preferred, then an explicit voter, the best placement and the oldest.
        A move prefers a linked learner to a better placement, and a planned move also a steady one.

        Args:
            leaving: The ID of a voter that is about to be removed, and so may need a replacement.
        """
        if len(self.status.conf.voters) >= VOTERS_MAX:
            return None
        staying = [each for each in self._voters() if each.id != leaving]
        size = self.voters_wanted if leaving else self.size
        has_vacancy = len(self.status.conf.voters - {leaving}) < size
        candidates = self._learners("voter") + (self._learners("auto") if has_vacancy else [])
        is_planned = self.registry.vote_move is not None and not self.registry.vote_move.absent

        def preference(learner: Member) -> tuple[bool, bool, bool, bool, tuple[int, int]]:
            report = self.reports[learner.name]
            is_early = is_planned and learner.id not in self.steady
            is_unlinked = self.registry.vote_move is not None and learner.id not in self.linked
            rank = rank_voters([*staying, learner], size)
            return report.disk_full, report.role != "voter", is_unlinked, is_early, rank

        return min(candidates, key=preference, default=None)

    def _absent_voter(self, absence_ticks: int) -> Member | None:
        """Return a voter that is stalled or silent for `absence_ticks`, if a learner can replace it."""
        if not any(map(self._can_replace_a_voter, self._learners("auto"))):
            return None
        for voter in self._movable_voters():
            peer = self.status.peers.get(voter.id)
            if peer is not None and (peer.silent_ticks >= absence_ticks or voter.id in self.stalled):
                return voter if self._can_commit_without(voter) else None
        return None

    def _can_replace_a_voter(self, learner: Member) -> bool:
        return learner.id in self.linked and self.is_healthy(learner)

    def _planned_move(self) -> VoterChange | None:
        """Return the first change of the move that improves the placement most, or None."""
        voters = self._voters()
        if self.registry.vote_move is not None or not all(map(self.is_healthy, voters)):
            return None
        oldest: dict[tuple[str, bool], Member] = {}  # Learners with the same zone and listing rank alike.
        for learner in self._learners("auto"):
            if learner.id in self.steady and self._can_replace_a_voter(learner):
                oldest.setdefault((learner.zone, learner.listed), learner)
        best, change = (rank_voters(voters, self.size), False), None
        for learner in oldest.values():
            for voter in reversed(self._movable_voters()):
                cost = self._cost_of_demotion(voter, [*voters, learner])
                if cost < best:
                    best, change = cost, VoterChange(MemberChange.PROMOTE, learner, VoteMove(self.size))
                    if len(voters) == VOTERS_MAX:
                        change = VoterChange(MemberChange.DEMOTE, voter, VoteMove(self.size), learner)
        return change

    def _surplus_voter(self) -> Member | None:
        """Return the voter to demote after the promotion of a planned move. An unhealthy one goes first."""
        if len(self.status.conf.voters) <= self.size:
            return None
        voters = self._voters()
        return min(
            filter(self._can_commit_without, reversed(self._movable_voters())),
            key=lambda each: (self.is_healthy(each), self._cost_of_demotion(each, voters)),
            default=None,
        )

    def _cost_of_demotion(self, voter: Member, voters: Iterable[Member]) -> tuple[tuple[int, int], bool]:
        """Return the rank of `voters` without `voter`, and whether the leadership would have to move."""
        remaining = [each for each in voters if each.id != voter.id]
        return rank_voters(remaining, self.size), voter.id == self.status.id

    def _can_commit_without(self, voter: Member) -> bool:
        """Whether a quorum of the other voters stores entries. One with a failed disk still responds."""
        others = self.status.conf.voters - {voter.id}
        return sum(map(self.is_storing, others)) >= quorum_size(others)

    def is_storing(self, member: int) -> bool:
        """Return whether a member keeps up with the log, and has stored the entry at `probe_index`."""
        peer = self.status.peers.get(member)
        if peer is None:
            return member == self.status.id
        return peer.caught_up and peer.match >= self.probe_index

    def is_healthy(self, member: Member) -> bool:
        """Return whether a member stores entries, and reports no disk problem."""
        report = self.reports.get(member.name)
        return report is not None and not report.disk_full and self.is_storing(member.id)

    def is_probe_pending(self, member: Member) -> bool:
        """Return whether `member` or a voter responds, but has yet to store the entry at `probe_index`."""
        awaited = (self.status.conf.voters | {member.id}) - self.stalled
        return any(
            id_ in awaited and peer.recent_active and not self.is_storing(id_)
            for id_, peer in self.status.peers.items()
        )

    def _voters(self) -> list[Member]:
        """Return the voters, oldest first."""
        return [each for id_, each in self.registry.members.items() if id_ in self.status.conf.voters]

    def _movable_voters(self) -> list[Member]:
        """Return the voters that are recorded as "auto" and report no other role, oldest first."""
        return [
            each
            for each in self._voters()
            if each.role == "auto"
            and (each.name not in self.reports or self.reports[each.name].role == "auto")
        ]

    def _learners(self, role: MemberRole) -> list[Member]:
        """Return the learners that report `role` and store entries, oldest first."""
        return [
            each
            for id_, each in self.registry.members.items()
            if id_ in self.status.conf.learners
            and each.name in self.reports
            and self.reports[each.name].role == role
            and self.is_storing(id_)
        ]
