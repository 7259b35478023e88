"""What a leader sees to beside the log: leases that end, members that come and go, full disks.

Everything here ends in an ordinary entry of the log, proposed by the leader itself and bound to
its term, so that nothing a former leader meant to do is ever done late.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from lb.control.group.feature_level import STEP_BACK_SECONDS, common_level
from lb.control.group.journal_replica import AnyReplica
from lb.control.group.replica import ELECTION_SECONDS
from lb.control.group.state_machine import Applied
from lb.control.group.store import PROPOSAL_ERRORS, NoQuorum, RefusedError
from lb.control.group.tasks import RestartingTasks
from lb.raft.members import VOTERS_MAX, MemberChange
from lb.raft.messages import NOBODY
from lb.registry import (
    LEVEL,
    By,
    EndIntents,
    LeaderClocks,
    Member,
    PatchBackend,
    RaiseLevel,
    VoteOnRollout,
    encode_member,
    member_named,
)
from lb.registry.intents import Intent, IntentClock, intents

log = logging.getLogger(__name__)

LOOK_EVERY = 0.1  # Seconds between two looks at what there is to do,
REST = 1.0  # and between two while there is nothing, unless we are woken.
STALL_SECONDS = 0.5  # So much late, this process stood still, and nobody could renew a lease.
VOTER_SECONDS = 5.0  # Who is silent for so long has said no to a rollout.
SILENT_ELECTIONS = 10  # Election timeouts that a member was not heard; then its name is free.


@dataclass(frozen=True, slots=True)
class Wish:
    """What a member says of itself: whether it wants a vote, and what it knows."""

    voter: bool | str  # True, False or "auto"
    level: int
    full: bool = False  # Its disk is, or does not answer: it should not lead.
    up_s: float = 0.0  # For how long it has taken part without a break.


class LeaderTasks:
    """A leader's; on other members it does nothing."""

    def __init__(
        self,
        replica: AnyReplica,
        voters: int,
        own: str,
        wishes: Callable[[], Mapping[str, Wish]],
        ask: Callable[[], Awaitable[None]],
        wall: Callable[[], float],
    ) -> None:
        self._replica = replica
        self._voters = voters
        self._own = own
        self._wishes = wishes  # Of the other members that are up, by name, as they last said;
        self._ask = ask  # after this, as they are now.
        self._wall = wall
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._clocks = LeaderClocks()
        self._intents = IntentClock()
        self._is_current = False  # What is applied here was said just now.
        self._upstreams: object = None  # Those of which we know the intents:
        self._lasting: tuple[Intent, ...] = ()
        self._members: Mapping[int, Member] = {}  # As of the last look.
        self._rung: asyncio.Future[None] = self._loop.create_future()
        self._changing = asyncio.Lock()  # One change of members at a time.
        self._tasks = RestartingTasks()
        # Apart: a change of members may wait long for its quorum, and leases are timed meanwhile.
        self._tasks.begin(self._end_what_is_due)
        self._tasks.begin(self._keep_current)
        self._tasks.begin(self._see_to_members)

    async def close(self) -> None:
        await self._tasks.close()

    def follow(self, news: Sequence[Applied] = ()) -> None:
        """The registry has changed; by these entries, if it did not come whole."""
        registry = self._replica.registry
        for each in news if self._is_current else ():
            said, reply = each.command, each.reply
            if isinstance(said, PatchBackend) and said.lasts and each.changed:
                assert reply is not None
                assert reply.backend is not None
                self._intents.begin(said, reply.backend, self._loop.time())
        if (self._replica.leads and not self._clocks.term) or registry.members is not self._members:
            self._members = registry.members
            self._ring()

    def _ring(self) -> None:
        rung, self._rung = self._rung, self._loop.create_future()
        rung.set_result(None)

    async def _rest(self, *, busy: bool) -> float:
        """Wait until it is time for another look; return how long that may have taken."""
        pause = LOOK_EVERY if busy else REST
        await asyncio.wait({self._rung}, timeout=pause)
        return pause

    # --- What ends by itself ------------------------------------------------------------------

    async def renew(self, upstream: str, key: str) -> bool:
        """Extend a lease by its whole time. False: only a `RenewLease` can decide that."""
        term = self._clocks.term
        registry = self._replica.registry
        if not self._clocks.renew_lease(registry, upstream, key, self._loop.time()):
            return False
        await self._confirm_that_we_lead(term)
        return True

    async def renew_lock(self, name: str, token: int) -> bool:
        """Extend a lock by its whole time. False: it is over, or about to be."""
        self._watch_term()
        term = self._clocks.term
        if not term:
            raise NoQuorum(
                "the cluster leader was just elected and is not ready yet", "try again in a moment"
            )
        self._clocks.renew_lock(self._replica.registry, name, token, self._loop.time())
        await self._confirm_that_we_lead(term)
        return self._clocks.renew_lock(self._replica.registry, name, token, self._loop.time())

    async def _confirm_that_we_lead(self, term: int) -> None:
        """NoQuorum unless we have led since then. To confirm alone may go by the next leader."""
        await self._replica.confirm()
        leading = self._replica.term if self._replica.leads else 0
        if not self._clocks.still_leads(term, leading):
            raise NoQuorum("the cluster leader has changed", "try again in a moment")

    async def _end_what_is_due(self) -> None:
        """Propose the end of what nobody renews, and of what was said for a while."""
        while True:
            before = self._loop.time()
            pause = await self._rest(busy=self._clocks.are_busy)
            self._watch_term()
            if self._loop.time() > before + pause + STALL_SECONDS:
                self._clocks.extend(self._loop.time())
            if self._clocks.term and not self._replica.registry.moved:
                with self._put_off():
                    await self._expire()
                with self._put_off():
                    await self._end_intents()
                with self._put_off():
                    await self._vote_for_the_silent()

    async def _see_to_members(self) -> None:
        while True:
            await self._rest(busy=self._has_changes())
            # First of all: on a disk that hangs nobody ever gets up to date.
            if self._replica.disk_trouble and self._replica.leads:
                self._hand_over()
            if not self._replica.up_to_date:
                continue
            with self._put_off():
                await self._promote()
                await self._raise_level()

    def _has_changes(self) -> bool:
        """Whether a vote or the lead may have to be given to somebody."""
        if not self._replica.leads:
            return False
        replica, registry = self._replica, self._replica.registry
        learners = replica.own_log and not all(each.voter for each in registry.members.values())
        return bool(replica.disk_trouble) or learners

    @contextmanager
    def _put_off(self) -> Iterator[None]:
        """What the group can't decide now is tried again at the next look."""
        try:
            yield
        except PROPOSAL_ERRORS as error:
            log.debug("operation postponed: %s", error.message)

    def _watch_term(self) -> None:
        """Begin to time leases when we lead and know all that was decided before us; or end."""
        leading = self._replica.term if self._replica.up_to_date else 0
        now, registry = self._loop.time(), self._replica.registry
        self._clocks.watch(leading, registry, now, ELECTION_SECONDS)

    async def _expire(self) -> None:
        """End leases, locks and rollouts whose time is up, having seen that we still lead."""
        replica, clocks = self._replica, self._clocks
        if clocks.is_due(replica.registry, self._loop.time()):
            await replica.confirm()
            now, wall = self._loop.time(), self._wall()
            for command in clocks.ends(replica.registry, now, self._own, wall):
                await replica.propose(command, clocks.term)

    async def _keep_current(self) -> None:
        """After a start or a break, wait until we have heard all that was said meanwhile."""
        while True:
            await self._rest(busy=False)
            if not self._replica.decides:
                self._is_current = False
            elif not self._is_current:
                with self._put_off():
                    await self._replica.confirm()
                    self._is_current = True

    async def _end_intents(self) -> None:
        """Propose the end of what was said of backends for a while."""
        registry = self._replica.registry
        if registry.upstreams is not self._upstreams:
            self._upstreams, self._lasting = registry.upstreams, tuple(intents(registry))
        if not self._intents.due(self._lasting, self._loop.time(), self._wall()):
            return
        await self._replica.confirm()
        lasting = intents(self._replica.registry)
        due = self._intents.due(lasting, self._loop.time(), self._wall())
        if due and (term := self._clocks.term):
            by = By(member=self._own, source="intent")
            await self._replica.propose(EndIntents(by=by, at=self._wall(), due=due), term)

    # --- Rollouts -----------------------------------------------------------------------------

    async def _vote_for_the_silent(self) -> None:
        """Say no for who is not there to vote: nobody has to wait for a whole rollout's time."""
        replica = self._replica
        rollout = replica.registry.voting
        if rollout is None:
            return
        for name in rollout.awaited:
            member = member_named(replica.registry, name)
            if member is None or member.id == replica.id:
                continue
            if (silent := self._silent_for(member.id)) >= VOTER_SECONDS:
                by = By(member=name, source="rollout")
                no = f"{self._own} has received no message from this member for {silent:.0f} s"
                vote = VoteOnRollout(rollout=rollout.id, by=by, at=self._wall(), no=no)
                await replica.confirm()
                await replica.propose(vote, replica.term)
                return

    # --- Members ------------------------------------------------------------------------------

    async def _promote(self) -> None:
        """Give a vote to a learner that has caught up, while there are too few voters."""
        if self._changing.locked():
            return
        learner = self._next_voter(len(self._replica.status().conf.voters))
        if learner is not None:
            async with self._changing:
                await self._give_vote(learner)

    async def _give_vote(self, learner: Member) -> None:
        await self._decide(MemberChange.PROMOTE, learner, By(member=self._own, source="group"))
        log.info("member %s has caught up and is now a voter", learner.name)

    def _next_voter(self, voters: int) -> Member | None:
        """Return a learner that has caught up and wants a vote, where there are so many."""
        members, peers = self._replica.registry.members.values(), self._replica.status().peers
        wishes = self._wishes()
        for member in sorted(members, key=lambda each: each.name):
            wish, peer = wishes.get(member.name), peers.get(member.id)
            if member.voter or wish is None or peer is None or not peer.caught_up:
                continue
            wanted = wish.voter is True or (wish.voter == "auto" and voters < self._voters)
            if wanted and voters < VOTERS_MAX:
                return member
        return None

    async def add(self, member: Member, by: By) -> None:
        """
        Take in a learner under a fresh id.

        RefusedError `name-taken`: a member of this name is there, and was heard lately. One
        that was not heard for long has lost its disk, or is being replaced: it is removed.
        """
        async with self._changing:
            before = member_named(self._replica.registry, member.name)
            if before is not None and before.id == member.id:
                return  # It asks again: our answer was lost.
            if member.id in self._replica.registry.removed:
                raise RefusedError(
                    "removed",
                    "this member ID was removed from the cluster",
                    "join with a new member ID",
                )
            if before is not None:
                self._require_silent(before)
                await self._decide(MemberChange.REMOVE, before, by)
                log.warning(
                    "member %s joined with a new ID; removed its old, unresponsive entry",
                    before.name,
                )
            await self._decide(MemberChange.ADD_LEARNER, member, by)
        log.info("member %s (%s) has joined", member.name, member.address)

    async def remove(self, name: str, by: By, *, force: bool) -> None:
        """
        Take a member out. RefusedError: unknown, or too few voters would be up.

        A learner that is to vote in its place does so first, so that there are never fewer.
        """
        async with self._changing:
            member = member_named(self._replica.registry, name)
            if member is None:
                raise RefusedError("not-found", f"the cluster has no member {name}")
            voters = self._replica.status().conf.voters
            if voters == {member.id}:
                raise RefusedError(
                    "conflict", f"{name} is the only voter", "a cluster needs at least one voter"
                )
            heir = self._next_voter(len(voters) - 1) if member.voter else None
            if heir is not None:
                await self._give_vote(heir)
            left = self._replica.status().conf.voters - {member.id}
            up = sum(1 for each in left if self.is_up(each))
            if not force and member.voter and up * 2 <= len(left):
                raise RefusedError(
                    "conflict",
                    f"removing {name} would lose the quorum: only {up} of {len(left)} voters "
                    "would be up",
                    "start the other voters first, or repeat with --force",
                )
            await self._decide(MemberChange.REMOVE, member, by)
        log.info("member %s has been removed", name)

    def is_up(self, member: int) -> bool:
        """Whether a member was heard within an election timeout."""
        return member == self._replica.id or self._silent_for(member) < ELECTION_SECONDS

    def _silent_for(self, member: int) -> float:
        return self._loop.time() - self._replica.heard_at.get(member, self._replica.led_since)

    def _require_silent(self, before: Member) -> None:
        patience = SILENT_ELECTIONS * ELECTION_SECONDS
        silent = self._silent_for(before.id)
        if before.id == self._replica.id or silent < patience:
            raise RefusedError(
                "name-taken",
                f"the name {before.name} is already used by a member that was active {silent:.0f} "
                "s ago",
                "if that member is permanently gone, try again after it has been unresponsive for "
                f"{patience:.0f} s; otherwise set a different node.name on this instance",
            )

    async def _decide(self, what: MemberChange, member: Member, by: By) -> None:
        context = encode_member(member.name, member.address, by, self._wall())
        await self._replica.change(what, member.id, context)

    # --- The rest -----------------------------------------------------------------------------

    @property
    def up_s(self) -> float:
        """For how long this instance has taken part without a break."""
        return self._loop.time() - self._began_at

    def step_back_left(self) -> float:
        """Return for how many seconds more the version before may take over again."""
        registry, wishes = self._replica.registry, self._wishes()
        if registry.level >= LEVEL:
            return 0.0
        new = {name: each.up_s for name, each in wishes.items() if each.level > registry.level}
        new[self._own] = self.up_s
        # Of who has just joined the registry is empty until it has followed.
        up = min((new.get(each.name, 0.0) for each in registry.members.values()), default=0.0)
        return max(STEP_BACK_SECONDS - up, 0.0)

    async def _raise_level(self) -> None:
        """Let new kinds of commands be used, once every member has known them for long."""
        if self._level_for_good() <= self._replica.registry.level:
            return
        await self._ask()  # One may have been put back to the version before.
        if (level := self._level_for_good()) > self._replica.registry.level:
            by = By(member=self._own, source="group")
            command = RaiseLevel(by=by, at=self._wall(), level=level)
            await self._replica.propose(command, self._replica.term)

    def _level_for_good(self) -> int:
        """Return the feature level that nobody is to step back from any more."""
        registry, wishes = self._replica.registry, self._wishes()
        if registry.level >= LEVEL or self.step_back_left():
            return registry.level
        others = [each.name for each in registry.members.values() if each.name != self._own]
        return common_level(wishes[name].level if name in wishes else 0 for name in others)

    def successor(self, *, with_room: bool = False) -> Member | None:
        """Return the voter that is furthest, and up; None if there is no other."""
        replica = self._replica
        status = replica.status()
        peers = status.peers
        able = [
            (peers[id_].match, id_)
            for id_ in status.conf.voters - {replica.id}
            if id_ in peers and self.is_up(id_) and not (with_room and self._is_full(id_))
        ]
        return replica.registry.members.get(max(able)[1]) if able else None

    def _is_full(self, member: int) -> bool:
        known = self._replica.registry.members.get(member)
        wish = self._wishes().get(known.name) if known else None
        return wish is not None and wish.full

    def _hand_over(self) -> None:
        """Let one lead whose disk is well; if none is, to pass it round would help nobody."""
        successor = self.successor(with_room=True)
        if successor is not None and self._replica.status().transferee == NOBODY:
            trouble = self._replica.disk_trouble
            log.error(
                "the leader's disk %s: transferring leadership to %s", trouble, successor.name
            )
            self._replica.transfer(successor.id)
