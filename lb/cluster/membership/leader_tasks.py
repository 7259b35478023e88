"""
The leader's background work: lease expiry, membership changes and response to a full disk.

The leader proposes each resulting change as an ordinary log entry tied to its term, so that a
deposed leader's decision cannot take effect later.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf

from lb.cluster.log.feature_level import DOWNGRADE_WINDOW_S, common_feature_level
from lb.cluster.log.registry_store import PROPOSAL_ERRORS, NoQuorum, RefusedError
from lb.cluster.log.replica import ELECTION_TIMEOUT_S, TICK_S, Replica
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.membership.voter_changes import (
    STEADY_S,
    VOTER_ABSENCE_S,
    HealthHistory,
    LeaderView,
    MemberReport,
    StallHistory,
    VoterChange,
)
from lb.raft.membership import MemberChange
from lb.raft.messages import NO_MEMBER
from lb.registry.commands import EndOverrides, RaiseFeatureLevel, RecordRole
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.host_backends import ExpireHosts, expired_hosts
from lb.registry.members import encode_member_context, find_member
from lb.registry.places import ExpirePlace
from lb.registry.rollouts import ExpireRollout, VoteOnRollout
from lb.registry.timed_changes import Override, OverrideTimers, iter_overrides
from lb.registry.values import FEATURE_LEVEL, Actor, Member, RolloutState, VoteMove
from lb.support.aligned_timers import aligned_delay
from lb.support.tasks import RestartingTasks

log = logging.getLogger(__name__)

BUSY_INTERVAL_S = 0.1  # Seconds between checks while work is pending.
IDLE_INTERVAL_S = 1.0  # Seconds between checks while idle, unless woken earlier.
# Seconds between the checks of a sole member whose registry has not changed for that long.
QUIET_INTERVAL_S = 10.0
STALL_S = 0.5  # A wake-up this late means that the process stalled and missed lease renewals.
ROLLOUT_VOTE_TIMEOUT_S = 5.0  # A member that is unresponsive for this long votes against a rollout.
PROBE_TIMEOUT_S = 3.0  # How long the members may take to store the entry before a change of voters.
LINK_RETRY_S = 10.0  # Seconds before the leader asks again if no learner could reach every voter.
NAME_REUSE_ELECTIONS = 10  # Election timeouts without contact before a member's name can be reused.


class LeaderTasks:
    """Background tasks that run on every member, but propose changes only on the leader."""

    def __init__(  # noqa: PLR0913  # Each source of facts is passed separately, so tests can simulate it.
        self,
        replica: Replica,
        voters: int,
        own_name: str,
        reports: Callable[[], Mapping[str, MemberReport]],
        poll_members: Callable[[], Awaitable[None]],
        wall: Callable[[], float],
        own_report: Callable[[], MemberReport],
        *,
        ask_for_links: Callable[[Member, frozenset[int]], Awaitable[frozenset[int] | None]],
        roll_back_unconfirmed: Callable[[ExpireRollout], None],
    ) -> None:
        self._replica = replica
        self._voters = voters
        self._own_name = own_name
        self._own_report = own_report
        self._actor = Actor(member=own_name, source="cluster")
        self._reports = reports  # Returns the latest reports of the reachable members, by name.
        self._poll_members = poll_members  # Refreshes those reports.
        self._ask_for_links = ask_for_links  # Returns the voters that a learner reaches, or None if unknown.
        self._roll_back_unconfirmed = roll_back_unconfirmed  # Validates the previous config, and proposes.
        self._links_due_at = -inf  # The earliest time for the next check of the learners' links.
        self._link_problems: dict[str, str] = {}  # Why each learner got no vote at the last check, by name.
        self._wall = wall
        self._loop = asyncio.get_running_loop()
        self._started_at = self._changed_at = self._loop.time()
        self._timers = LeaderTimers()
        self._intents = OverrideTimers()
        self._is_current = False  # The replica has caught up, so applied entries are recent ones.
        self._intents_of: tuple[object, object] = None, None  # The upstreams and places with these intents.
        self._active_intents: tuple[Override, ...] = ()
        self._members: Mapping[int, Member] = {}  # The membership at the last call to `on_registry_change`.
        self._wakeup: asyncio.Future[None] = self._loop.create_future()
        self._membership_lock = asyncio.Lock()  # Serialises membership changes.
        self._health = HealthHistory()
        self._stalls = StallHistory()
        self._stepped_aside_at = -inf  # The latest transfer of leadership for a planned move.
        self._tasks = RestartingTasks()
        # These tasks are separate so that leases still expire while a membership change waits for a
        # quorum.
        self._tasks.start(self._expiry_loop)
        self._tasks.start(self._catch_up_loop)
        self._tasks.start(self._membership_loop)

    async def close(self) -> None:
        await self._tasks.close()

    def on_registry_change(self, applied: Sequence[AppliedEntry] = ()) -> None:
        """
        Handle a registry change. `applied` holds the applied entries, or none after a snapshot.
        """
        registry = self._replica.registry
        for each in applied if self._is_current else ():
            if each.changed and each.command and each.reply:
                self._intents.note_change(each.command, each.reply, self._loop.time())
        now = self._loop.time()
        was_quiet, self._changed_at = now - self._changed_at >= QUIET_INTERVAL_S, now
        is_new_leader = self._replica.is_leader and not self._timers.term
        if was_quiet or is_new_leader or registry.members is not self._members:
            self._members = registry.members
            self._wake_tasks()

    def _wake_tasks(self) -> None:
        wakeup, self._wakeup = self._wakeup, self._loop.create_future()
        wakeup.set_result(None)

    async def _wait_for_next_check(self, *, busy: bool) -> float:
        """Wait until the next check. Return the intended maximum wait, in seconds."""
        pause = BUSY_INTERVAL_S if busy else IDLE_INTERVAL_S
        if not busy and self._is_alone_and_quiet():
            pause = aligned_delay(self._loop.time(), QUIET_INTERVAL_S)
        await asyncio.wait({self._wakeup}, timeout=pause)
        return pause

    def _is_alone_and_quiet(self) -> bool:
        """Whether the checks can slow down, because any new work starts with a registry change."""
        replica = self._replica
        return (
            self._loop.time() - self._changed_at >= QUIET_INTERVAL_S
            and replica.has_embedded_log
            and len(replica.registry.members) <= 1
            and bool(self._timers.term)
            and self._is_current
            and not self._active_intents
        )

    # --- Expiry -------------------------------------------------------------------------------

    async def renew_lease(self, upstream: str, key: str) -> bool:
        """Renew a lease in memory for its full TTL. Return False if `RenewLease` is needed."""
        term = self._timers.term
        registry = self._replica.registry
        if not self._timers.renew_lease(registry, upstream, key, self._loop.time()):
            return False
        await self._confirm_leadership(term)
        return True

    async def renew_lock(self, name: str, token: int) -> bool:
        """Renew a lock for its full TTL. Return False if it has expired or is being expired."""
        self._sync_timers_with_term()
        term = self._timers.term
        if not term:
            raise NoQuorum(
                "the cluster leader was just elected and is not ready yet", "try again in a moment"
            )
        self._timers.renew_lock(self._replica.registry, name, token, self._loop.time())
        await self._confirm_leadership(term)
        return self._timers.renew_lock(self._replica.registry, name, token, self._loop.time())

    async def _confirm_leadership(self, term: int) -> None:
        """
        Raise NoQuorum unless this member is still the leader of `term`.

        `read_barrier` alone is not enough, because it also succeeds through a new leader.
        """
        await self._replica.read_barrier()
        leading = self._replica.term if self._replica.is_leader else 0
        if not self._timers.is_leader_in(term, leading):
            raise NoQuorum("the cluster leader has changed", "try again in a moment")

    async def _expiry_loop(self) -> None:
        """Periodically expire leases, locks, rollouts and temporary backend changes."""
        while True:
            before = self._loop.time()
            pause = await self._wait_for_next_check(busy=self._timers.has_timers)
            self._sync_timers_with_term()
            if (now := self._loop.time()) > before + pause + STALL_S:
                self._timers.extend_after_stall(now, now - before)
            if self._timers.term and not self._replica.registry.migrated_to:
                with self._suppress_proposal_errors():
                    await self._propose_due_expiries()
                with self._suppress_proposal_errors():
                    await self._revert_expired_overrides()
                with self._suppress_proposal_errors():
                    await self._vote_no_for_unresponsive()
                with self._suppress_proposal_errors():
                    await self._remove_expired_hosts()

    async def _membership_loop(self) -> None:
        while True:
            await self._wait_for_next_check(busy=self._has_membership_work())
            # Check this first: a leader whose disk hangs never becomes up to date.
            if self._replica.disk_problem and self._replica.is_leader:
                self._transfer_to_healthy_voter()
            if not self._replica.is_ready_leader:
                continue
            with self._suppress_proposal_errors():
                if self._replica.has_embedded_log:  # With an external store, members do not vote.
                    await self._record_roles()
                    while await self._change_voters():
                        pass  # The second change of a move follows immediately.
                await self._raise_feature_level()

    def _has_membership_work(self) -> bool:
        """Return whether a change of voters or a leadership transfer may be needed."""
        if not self._replica.is_leader:
            return False
        replica, registry = self._replica, self._replica.registry
        learners = replica.has_embedded_log and not all(each.voter for each in registry.members.values())
        return bool(replica.disk_problem) or learners

    @contextmanager
    def _suppress_proposal_errors(self) -> Iterator[None]:
        """Suppress a failed proposal, which the next check retries."""
        try:
            yield
        except PROPOSAL_ERRORS as error:
            log.debug("cluster leader operation postponed: %s", error.message)

    def _sync_timers_with_term(self) -> None:
        """Run the lease timers only while this member leads and has applied all earlier terms."""
        leading = self._replica.term if self._replica.is_ready_leader else 0
        now, registry = self._loop.time(), self._replica.registry
        self._timers.update_term(leading, registry, now, ELECTION_TIMEOUT_S)

    async def _propose_due_expiries(self) -> None:
        """Expire leases, locks and rollouts that are due, after confirming leadership."""
        replica, timers = self._replica, self._timers
        if timers.sync_and_check_expiry_due(replica.registry, self._loop.time()):
            await replica.read_barrier()
            now, wall = self._loop.time(), self._wall()
            for command in timers.expiry_commands(replica.registry, now, self._own_name, wall):
                if isinstance(command, ExpireRollout) and command.state is RolloutState.UNCONFIRMED:
                    timers.postpone_rollout_expiry(command, now)
                    self._roll_back_unconfirmed(command)
                else:
                    await replica.propose(command, timers.term)

    async def _catch_up_loop(self) -> None:
        """Maintain `_is_current`: catch up with the log after startup or loss of the leader."""
        while True:
            await self._wait_for_next_check(busy=False)
            if not self._replica.has_quorum:
                self._is_current = False
            elif not self._is_current:
                with self._suppress_proposal_errors():
                    await self._replica.read_barrier()
                    self._is_current = True

    async def _revert_expired_overrides(self) -> None:
        """Propose reverting the temporary changes of backends and places (intents) that have expired."""
        registry = self._replica.registry
        if registry.upstreams is not self._intents_of[0] or registry.places is not self._intents_of[1]:
            self._intents_of = registry.upstreams, registry.places
            self._active_intents = tuple(iter_overrides(registry))
        if not self._intents.expired_overrides(self._active_intents, self._loop.time(), self._wall()):
            return
        await self._replica.read_barrier()
        active = iter_overrides(self._replica.registry)
        due = self._intents.expired_overrides(active, self._loop.time(), self._wall())
        if not (term := self._timers.term):
            return
        by = Actor(member=self._own_name, source="override")
        if of_backends := tuple(each for each in due if each[0]):
            await self._replica.propose(EndOverrides(by=by, at=self._wall(), due=of_backends), term)
        for upstream, key, until in due:
            if not upstream:
                await self._replica.propose(ExpirePlace(by=by, at=self._wall(), key=key, until=until), term)

    async def _remove_expired_hosts(self) -> None:
        """Propose removing the temporary host names that have had no backend for too long."""
        now = self._wall()
        if (names := expired_hosts(self._replica.registry, now)) and (term := self._timers.term):
            await self._replica.propose(ExpireHosts(by=self._actor, at=now, names=names), term)

    # --- Rollouts -----------------------------------------------------------------------------

    async def _vote_no_for_unresponsive(self) -> None:
        """Vote no on behalf of an unresponsive member, so that the rollout need not time out."""
        replica = self._replica
        rollout = replica.registry.voting_rollout
        if rollout is None:
            return
        for name in rollout.pending_voters:
            member = find_member(replica.registry, name)
            if member is None or member.id == replica.id:
                continue
            if (idle_s := self._seconds_since_contact(member.id)) >= ROLLOUT_VOTE_TIMEOUT_S:
                by = Actor(member=name, source="rollout")
                no = f"{self._own_name} has received no message from this member for {idle_s:.0f} s"
                vote = VoteOnRollout(rollout=rollout.id, by=by, at=self._wall(), rejection=no)
                await replica.read_barrier()
                await replica.propose(vote, replica.term)
                return

    # --- Members ------------------------------------------------------------------------------

    def _view(self, probe_index: int = 0) -> LeaderView:
        """Return what this leader knows now, and add the members' health to its history."""
        reports = {**self._reports(), self._own_name: self._own_report()}
        view = LeaderView(self._replica.status(), self._replica.registry, reports, self._voters)
        healthy = [id_ for id_, each in view.registry.members.items() if view.is_healthy(each)]
        now = self._loop.time()
        steady, stalled = self._health.observe(healthy, now), self._stalls.observe(view.status, now)
        return replace(view, steady=steady, stalled=stalled, probe_index=probe_index)

    async def _record_roles(self) -> None:
        """Record the roles, zones and listings that the members report. An absent member cannot be asked."""
        if self._replica.registry.migrated_to or self._replica.disk_problem:
            return  # The command would be refused, which must not hold up a promotion.
        for member in self._view().outdated_records():
            await self._record(member)

    async def _record(self, member: Member) -> None:
        command = RecordRole(
            by=self._actor,
            at=self._wall(),
            member=member.id,
            role=member.role,
            zone=member.zone,
            listed=member.listed,
        )
        await self._replica.propose(command, self._replica.term)

    async def _probe_disks(self, member: Member) -> int:
        """
        Commit an entry that changes nothing, and give `member` and the voters time to store it.

        A change of voters takes effect before it commits, and may need every voter from then on. Heartbeats
        do not reveal a hung disk.

        Returns:
            The log index that a member with a working disk has stored by now.
        """
        if not self._replica.disk_problem:  # Otherwise, only the entries so far can serve as evidence.
            await self._record(self._replica.registry.members.get(self._replica.id, member))
        index, deadline = self._replica.status().commit, self._loop.time() + PROBE_TIMEOUT_S
        while self._loop.time() < deadline:
            if not self._view(index).is_probe_pending(member):
                break
            await asyncio.sleep(TICK_S)
        return index

    async def _find_linked_learners(self) -> frozenset[int]:
        """If a vote is to move, return the IDs of the learners that can reach every working voter now."""
        view = self._view()
        if view.registry.vote_move is None and self._loop.time() < self._links_due_at:
            return frozenset()
        if not (learners := view.learners_to_check()):
            self._link_problems = {}
            return frozenset()
        voters = view.voters_to_reach()
        replies = await asyncio.gather(*(self._ask_for_links(each, voters) for each in learners))
        self._links_due_at = self._loop.time() + LINK_RETRY_S
        linked, problems = set(), {}
        for learner, reached in zip(learners, replies, strict=True):
            if reached is not None and voters <= reached:
                linked.add(learner.id)
            elif view.would_move_vote_to(learner):
                problems[learner.name] = _describe_links(view.registry.members, voters, reached)
        for name, problem in sorted(problems.items() - self._link_problems.items()):
            log.warning(
                "no vote moves to member %s, because %s, and a voter must reach all the others; "
                "allow connections between the cluster addresses of all members",
                name,
                problem,
            )
        self._link_problems = problems
        return frozenset(linked)

    def _due_change(self, linked: frozenset[int], probe_index: int = 0) -> VoterChange | None:
        """Return the next change of the voters, unless this leader cannot make it now."""
        replica = self._replica
        if self._membership_lock.locked() or not replica.is_ready_leader:
            return None
        change = replace(self._view(probe_index), linked=linked).next_change()
        if change is None or replica.status().transferee != NO_MEMBER:
            return None
        if replica.disk_problem and change.kind is not MemberChange.PROMOTE:
            return None  # A demotion needs a fresh probe, but a new voter could relieve this leader.
        if change.member.id == replica.id and self._loop.time() < self._stepped_aside_at + STEADY_S:
            return None  # A transfer pauses writes, so one that fails must not be repeated immediately.
        return change

    async def _change_voters(self) -> bool:
        """Make the promotion or demotion that is due. Return whether the voters have changed."""
        voters = self._replica.status().conf.voters
        linked = await self._find_linked_learners()
        if (expected := self._due_change(linked)) is None:
            return False
        # The probe commits without the learner, which may be slower than the voters every time.
        probe_index = await self._probe_disks(expected.successor or expected.member)
        if self._replica.status().conf.voters != voters:
            return False  # An operator has changed the voters, so the links may not cover them all.
        if (change := self._due_change(linked, probe_index)) is None:
            return False
        if change.member.id == self._replica.id:
            self._step_aside()
            return False
        async with self._membership_lock:
            await self._commit_voter_change(change)
        self._links_due_at = -inf  # Another move may follow.
        return True

    def _step_aside(self) -> None:
        """Transfer leadership, so that the next leader can move this member's vote."""
        self._stepped_aside_at = self._loop.time()
        if (successor := self.pick_successor(healthy_disk=True)) is not None:
            log.info("transferring leadership to %s, because this member's vote is moving", successor.name)
            self._replica.transfer_leadership(successor.id)

    async def _commit_voter_change(self, change: VoterChange) -> None:
        await self._commit_conf_change(change.kind, change.member, self._actor, change.move)
        name = change.member.name
        if change.kind is MemberChange.PROMOTE:
            log.info(
                "member %s has caught up with the registry and is now a voter (it counts toward the quorum)",
                name,
            )
        elif change.move is not None and change.move.absent:
            self._health.on_lost_vote(change.member.id, self._loop.time())
            log.warning(
                "member %s has %s for %.0f s and is now a learner, so that another member can vote",
                name,
                "stored no changes" if self.is_up(change.member.id) else "not responded",
                VOTER_ABSENCE_S,
            )
        else:
            log.info(
                "member %s is now a learner, because the votes spread over the zones, and otherwise return "
                "to the members that cluster.members lists",
                name,
            )

    async def add_learner(self, member: Member, by: Actor) -> None:
        """
        Add a learner with a new member ID.

        A member with the same name that has long been unresponsive is removed first: it has lost
        its disk or is being replaced.

        Raises:
            RefusedError: `name-taken` if a member with this name was active recently, `removed`
                if this ID was removed from the cluster, or `conflict` if it is another member's.
        """
        async with self._membership_lock:
            before = find_member(self._replica.registry, member.name)
            if before is not None and before.id == member.id:
                return  # The request is a retry after a lost response.
            if owner := self._replica.registry.members.get(member.id):
                raise RefusedError(
                    "conflict",
                    f"{member.name} cannot join with the member ID of {owner.name}",
                    "stop the instance, empty its data directory and start it again",
                )
            if member.id in self._replica.registry.removed_members:
                raise RefusedError(
                    "removed",
                    "this instance was removed from the cluster",
                    ("to rejoin, stop it, empty its data directory and start it again"),
                )
            if before is not None:
                self._refuse_if_name_in_use(before)
                # An explicit voter gets its vote back anyway, and must not find its place filled.
                move = self._move_to_restore_voters() if before.voter and before.role == "auto" else None
                await self._commit_conf_change(MemberChange.REMOVE, before, by, move)
                log.warning(
                    "member %s joined with a new ID; removed its old, unresponsive entry from "
                    "the cluster's member list",
                    before.name,
                )
            await self._commit_conf_change(MemberChange.ADD, member, by)
        log.info("member %s (%s) has joined", member.name, member.address)

    def _move_to_restore_voters(self) -> VoteMove:
        """Return the pending move, or one to the present number of voters, which any cluster can reach."""
        return self._replica.registry.vote_move or VoteMove(len(self._replica.status().conf.voters))

    async def remove_member(self, name: str, by: Actor, *, force: bool) -> None:
        """
        Remove a member. An eligible learner is promoted first, to preserve the number of voters.

        If the cluster already has the most voters possible, the learner is promoted afterwards.

        Raises:
            RefusedError: The member is unknown or is the only voter, or, without `force`, the
                remaining voters that are up would not be a quorum.
        """
        async with self._membership_lock:
            member = find_member(self._replica.registry, name)
            if member is None:
                raise RefusedError("not-found", f"the cluster has no member {name}")
            voters = self._replica.status().conf.voters
            if voters == {member.id}:
                raise RefusedError(
                    "conflict",
                    f"cannot remove {name}: it is the cluster's only voting member",
                    "a cluster needs at least one voting member",
                )
            if member.voter:
                await self._promote_replacement(member)
            remaining = self._replica.status().conf.voters - {member.id}
            up = sum(1 for each in remaining if self.is_up(each))
            if not force and member.voter and up * 2 <= len(remaining):
                raise RefusedError(
                    "conflict",
                    f"removing {name} would lose the quorum: only {up} of {len(remaining)} voting "
                    "members would be up",
                    "start the other voting members first, or repeat with --force",
                )
            await self._commit_conf_change(MemberChange.REMOVE, member, by)
        log.info("member %s has been removed", name)

    async def _promote_replacement(self, leaving: Member) -> None:
        if (expected := self._view().learner_to_promote(leaving=leaving.id)) is None:
            return
        view = self._view(await self._probe_disks(expected))
        if (learner := view.learner_to_promote(leaving=leaving.id)) is not None:
            await self._commit_voter_change(VoterChange(MemberChange.PROMOTE, learner))

    def is_up(self, member: int) -> bool:
        """Return whether the member was in contact within the last election timeout."""
        return member == self._replica.id or self._seconds_since_contact(member) < ELECTION_TIMEOUT_S

    def _seconds_since_contact(self, member: int) -> float:
        return self._loop.time() - self._replica.last_contact.get(member, self._replica.role_changed_at)

    def _refuse_if_name_in_use(self, before: Member) -> None:
        timeout = NAME_REUSE_ELECTIONS * ELECTION_TIMEOUT_S
        idle_s = self._seconds_since_contact(before.id)
        if before.id == self._replica.id or idle_s < timeout:
            raise RefusedError(
                "name-taken",
                f"the name {before.name} is already used by a member "
                f"that was active in the last {timeout:.0f} s",
                "if that member is permanently gone, try again after it has been unresponsive for "
                f"{timeout:.0f} s; otherwise set a different instance.name on this instance",
            )

    async def _commit_conf_change(
        self, kind: MemberChange, member: Member, by: Actor, move: VoteMove | None = None
    ) -> None:
        context = encode_member_context(member.name, member.address, by, self._wall(), move)
        await self._replica.change_membership(kind, member.id, context)

    # --- Feature levels and leadership transfer -----------------------------------------------

    @property
    def up_s(self) -> float:
        """Seconds for which this instance has participated without interruption."""
        return self._loop.time() - self._started_at

    def downgrade_window_left_s(self) -> float:
        """Return the seconds left in which an upgrade can be rolled back."""
        registry, reports = self._replica.registry, self._reports()
        if registry.feature_level >= FEATURE_LEVEL:
            return 0.0
        new = {name: each.up_s for name, each in reports.items() if each.level > registry.feature_level}
        new[self._own_name] = self.up_s
        # A member that has just joined has an empty registry until it catches up.
        up = min((new.get(each.name, 0.0) for each in registry.members.values()), default=0.0)
        return max(DOWNGRADE_WINDOW_S - up, 0.0)

    async def _raise_feature_level(self) -> None:
        """Raise the feature level once the downgrade window has passed on every member."""
        if self._finalizable_feature_level() <= self._replica.registry.feature_level:
            return
        await self._poll_members()  # A member may have been downgraded since its last report.
        if (level := self._finalizable_feature_level()) > self._replica.registry.feature_level:
            command = RaiseFeatureLevel(by=self._actor, at=self._wall(), level=level)
            await self._replica.propose(command, self._replica.term)

    def _finalizable_feature_level(self) -> int:
        """Return the feature level that can be made permanent now."""
        registry, reports = self._replica.registry, self._reports()
        if registry.feature_level >= FEATURE_LEVEL or self.downgrade_window_left_s():
            return registry.feature_level
        others = [each.name for each in registry.members.values() if each.name != self._own_name]
        return common_feature_level(reports[name].level if name in reports else 0 for name in others)

    def pick_successor(self, *, healthy_disk: bool = False) -> Member | None:
        """
        Return the most up-to-date other voter that is up, or None.

        With `healthy_disk`, voters that report a disk problem are excluded.
        """
        replica = self._replica
        status = replica.status()
        peers = status.peers
        candidates = [
            (peers[id_].match, id_)
            for id_ in status.conf.voters - {replica.id}
            if id_ in peers and self.is_up(id_) and not (healthy_disk and self._is_disk_full(id_))
        ]
        return replica.registry.members.get(max(candidates)[1]) if candidates else None

    def _is_disk_full(self, member: int) -> bool:
        known = self._replica.registry.members.get(member)
        report = self._reports().get(known.name) if known else None
        return report is not None and report.disk_full

    def _transfer_to_healthy_voter(self) -> None:
        """Transfer leadership to a voter with a healthy disk. Keep it if there is none."""
        successor = self.pick_successor(healthy_disk=True)
        if successor is not None and self._replica.status().transferee == NO_MEMBER:
            problem = self._replica.disk_problem.replace("-", " ")
            log.error(
                "the cluster leader's disk is %s: transferring leadership to %s", problem, successor.name
            )
            self._replica.transfer_leadership(successor.id)


def _describe_links(
    members: Mapping[int, Member], voters: frozenset[int], reached: frozenset[int] | None
) -> str:
    """Explain why a learner that has reached only the voters in `reached` gets no vote."""
    if reached is None:
        return "it has not reported which voters it can reach"
    missing = sorted(each.name for id_, each in members.items() if id_ in voters - reached)
    return f"it cannot reach {', '.join(missing)}"
