"""
The leader's background work: lease expiry, membership changes and response to a full disk.

The leader proposes each resulting change as an ordinary log entry tied to its term, so that a
deposed leader's decision cannot take effect later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from lb.cluster.feature_level import STEP_BACK_SECONDS, common_level
from lb.cluster.journal_replica import AnyReplica
from lb.cluster.proposals import PROPOSAL_ERRORS, NoQuorum, RefusedError, describe_disk
from lb.cluster.raft_replica import ELECTION_SECONDS
from lb.cluster.state_machine import Applied
from lb.raft.membership import VOTERS_MAX, MemberChange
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
from lb.registry.timed_changes import Intent, IntentClock, intents
from lb.support.tasks import RestartingTasks

log = logging.getLogger(__name__)

LOOK_EVERY = 0.1  # Seconds between checks while work is pending.
REST = 1.0  # Seconds between checks while idle, unless woken earlier.
STALL_SECONDS = 0.5  # A wake-up this late means that the process stalled and missed lease renewals.
VOTER_SECONDS = 5.0  # A member that is unresponsive for this long votes against a rollout.
SILENT_ELECTIONS = 10  # Election timeouts without contact before a member's name can be reused.


@dataclass(frozen=True, slots=True)
class Wish:
    """A member's reported voting preference, feature level and health."""

    voter: bool | str  # True, False or "auto"
    level: int
    full: bool = False  # Its disk is full or unresponsive, so it should not lead.
    up_s: float = 0.0  # Seconds of uninterrupted participation.


class LeaderTasks:
    """Background tasks that run on every member, but propose changes only on the leader."""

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
        self._wishes = wishes  # Returns the latest reports of the reachable members, by name.
        self._ask = ask  # Refreshes those reports.
        self._wall = wall
        self._loop = asyncio.get_running_loop()
        self._began_at = self._loop.time()
        self._clocks = LeaderClocks()
        self._intents = IntentClock()
        self._is_current = False  # The replica has caught up, so applied entries are recent ones.
        self._upstreams: object = None  # The upstreams from which `_lasting` was computed.
        self._lasting: tuple[Intent, ...] = ()
        self._members: Mapping[int, Member] = {}  # The membership at the last call to `follow`.
        self._rung: asyncio.Future[None] = self._loop.create_future()
        self._changing = asyncio.Lock()  # Serializes membership changes.
        self._tasks = RestartingTasks()
        # These tasks are separate so that leases still expire while a membership change waits for a
        # quorum.
        self._tasks.begin(self._end_what_is_due)
        self._tasks.begin(self._keep_current)
        self._tasks.begin(self._see_to_members)

    async def close(self) -> None:
        await self._tasks.close()

    def follow(self, news: Sequence[Applied] = ()) -> None:
        """Handle a registry change. `news` holds the applied entries, or none after a snapshot."""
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
        """Wait until the next check. Return the intended maximum wait, in seconds."""
        pause = LOOK_EVERY if busy else REST
        await asyncio.wait({self._rung}, timeout=pause)
        return pause

    # --- Expiry -------------------------------------------------------------------------------

    async def renew(self, upstream: str, key: str) -> bool:
        """Renew a lease in memory for its full TTL. Return False if `RenewLease` is needed."""
        term = self._clocks.term
        registry = self._replica.registry
        if not self._clocks.renew_lease(registry, upstream, key, self._loop.time()):
            return False
        await self._confirm_that_we_lead(term)
        return True

    async def renew_lock(self, name: str, token: int) -> bool:
        """Renew a lock for its full TTL. Return False if it has expired or is being expired."""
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
        """
        Raise NoQuorum unless this member is still the leader of `term`.

        `confirm` alone is not enough, because it also succeeds through a new leader.
        """
        await self._replica.confirm()
        leading = self._replica.term if self._replica.leads else 0
        if not self._clocks.still_leads(term, leading):
            raise NoQuorum("the cluster leader has changed", "try again in a moment")

    async def _end_what_is_due(self) -> None:
        """Periodically expire leases, locks, rollouts and temporary backend changes."""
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
            # Check this first: a leader whose disk hangs never becomes up to date.
            if self._replica.disk_trouble and self._replica.leads:
                self._hand_over()
            if not self._replica.up_to_date:
                continue
            with self._put_off():
                await self._promote()
                await self._raise_level()

    def _has_changes(self) -> bool:
        """Return whether a promotion or a leadership transfer may be needed."""
        if not self._replica.leads:
            return False
        replica, registry = self._replica, self._replica.registry
        learners = replica.own_log and not all(each.voter for each in registry.members.values())
        return bool(replica.disk_trouble) or learners

    @contextmanager
    def _put_off(self) -> Iterator[None]:
        """Suppress a failed proposal, which the next check retries."""
        try:
            yield
        except PROPOSAL_ERRORS as error:
            log.debug("cluster leader operation postponed: %s", error.message)

    def _watch_term(self) -> None:
        """Run the lease timers only while this member leads and has applied all earlier terms."""
        leading = self._replica.term if self._replica.up_to_date else 0
        now, registry = self._loop.time(), self._replica.registry
        self._clocks.watch(leading, registry, now, ELECTION_SECONDS)

    async def _expire(self) -> None:
        """Expire leases, locks and rollouts that are due, after confirming leadership."""
        replica, clocks = self._replica, self._clocks
        if clocks.is_due(replica.registry, self._loop.time()):
            await replica.confirm()
            now, wall = self._loop.time(), self._wall()
            for command in clocks.ends(replica.registry, now, self._own, wall):
                await replica.propose(command, clocks.term)

    async def _keep_current(self) -> None:
        """Maintain `_is_current`: catch up with the log after startup or loss of the leader."""
        while True:
            await self._rest(busy=False)
            if not self._replica.decides:
                self._is_current = False
            elif not self._is_current:
                with self._put_off():
                    await self._replica.confirm()
                    self._is_current = True

    async def _end_intents(self) -> None:
        """Propose reverting the temporary backend changes (intents) that have expired."""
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
        """Vote no on behalf of an unresponsive member, so that the rollout need not time out."""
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
        """Promote a learner that has caught up, if the cluster needs another voter."""
        if self._changing.locked():
            return
        learner = self._next_voter(len(self._replica.status().conf.voters))
        if learner is not None:
            async with self._changing:
                await self._give_vote(learner)

    async def _give_vote(self, learner: Member) -> None:
        await self._decide(MemberChange.PROMOTE, learner, By(member=self._own, source="group"))
        log.info(
            "member %s has caught up with the cluster state and is now a voter (it counts toward "
            "the quorum)",
            learner.name,
        )

    def _next_voter(self, voters: int) -> Member | None:
        """Return a caught-up learner to promote in a cluster with `voters` voters, or None."""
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
        Add a learner with a new member ID.

        A member with the same name that has long been unresponsive is removed first: it has lost
        its disk or is being replaced.

        Raises:
            RefusedError: `name-taken` if a member with this name was active recently, or `removed`
                if this ID was removed from the cluster.
        """
        async with self._changing:
            before = member_named(self._replica.registry, member.name)
            if before is not None and before.id == member.id:
                return  # The request is a retry after a lost response.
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
                    "member %s joined with a new ID; removed its old, unresponsive entry from "
                    "the cluster's member list",
                    before.name,
                )
            await self._decide(MemberChange.ADD_LEARNER, member, by)
        log.info("member %s (%s) has joined", member.name, member.address)

    async def remove(self, name: str, by: By, *, force: bool) -> None:
        """
        Remove a member. An eligible learner is promoted first, to preserve the number of voters.

        Raises:
            RefusedError: The member is unknown or is the only voter, or, without `force`, the
                remaining voters that are up would not be a quorum.
        """
        async with self._changing:
            member = member_named(self._replica.registry, name)
            if member is None:
                raise RefusedError("not-found", f"the cluster has no member {name}")
            voters = self._replica.status().conf.voters
            if voters == {member.id}:
                raise RefusedError(
                    "conflict",
                    f"cannot remove {name}: it is the cluster's only voting member",
                    "a cluster needs at least one voting member",
                )
            heir = self._next_voter(len(voters) - 1) if member.voter else None
            if heir is not None:
                await self._give_vote(heir)
            left = self._replica.status().conf.voters - {member.id}
            up = sum(1 for each in left if self.is_up(each))
            if not force and member.voter and up * 2 <= len(left):
                raise RefusedError(
                    "conflict",
                    f"removing {name} would lose the quorum: only {up} of {len(left)} voting "
                    "members would be up",
                    "start the other voting members first, or repeat with --force",
                )
            await self._decide(MemberChange.REMOVE, member, by)
        log.info("member %s has been removed", name)

    def is_up(self, member: int) -> bool:
        """Return whether the member was in contact within the last election timeout."""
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

    # --- Feature levels and leadership transfer -----------------------------------------------

    @property
    def up_s(self) -> float:
        """Seconds for which this instance has participated without interruption."""
        return self._loop.time() - self._began_at

    def step_back_left(self) -> float:
        """Return the seconds left in which an upgrade can be rolled back."""
        registry, wishes = self._replica.registry, self._wishes()
        if registry.level >= LEVEL:
            return 0.0
        new = {name: each.up_s for name, each in wishes.items() if each.level > registry.level}
        new[self._own] = self.up_s
        # A member that has just joined has an empty registry until it catches up.
        up = min((new.get(each.name, 0.0) for each in registry.members.values()), default=0.0)
        return max(STEP_BACK_SECONDS - up, 0.0)

    async def _raise_level(self) -> None:
        """Raise the feature level once the rollback window has passed on every member."""
        if self._level_for_good() <= self._replica.registry.level:
            return
        await self._ask()  # A member may have been downgraded since its last report.
        if (level := self._level_for_good()) > self._replica.registry.level:
            by = By(member=self._own, source="group")
            command = RaiseLevel(by=by, at=self._wall(), level=level)
            await self._replica.propose(command, self._replica.term)

    def _level_for_good(self) -> int:
        """Return the feature level that can be made permanent now."""
        registry, wishes = self._replica.registry, self._wishes()
        if registry.level >= LEVEL or self.step_back_left():
            return registry.level
        others = [each.name for each in registry.members.values() if each.name != self._own]
        return common_level(wishes[name].level if name in wishes else 0 for name in others)

    def successor(self, *, with_room: bool = False) -> Member | None:
        """
        Return the most up-to-date other voter that is up, or None.

        With `with_room`, voters that report a disk problem are excluded.
        """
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
        """Transfer leadership to a voter with a healthy disk. Keep it if there is none."""
        successor = self.successor(with_room=True)
        if successor is not None and self._replica.status().transferee == NOBODY:
            trouble = describe_disk(self._replica.disk_trouble)
            log.error(
                "the cluster leader's disk %s: transferring leadership to %s",
                trouble,
                successor.name,
            )
            self._replica.transfer(successor.id)
