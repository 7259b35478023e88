"""The leader's background tasks, tested with a fake replica."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from harness.next_version import NEXT, next_version
from harness.registries import new_registry
from harness.waiting import async_until
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import DISK_NEARLY_FULL, NoQuorum, RefusedError, WriteNotStored
from lb.cluster.log.state_machine import AppliedEntry
from lb.cluster.membership.leader_tasks import LeaderTasks
from lb.cluster.membership.voter_changes import VOTER_ABSENCE_TICKS, MemberReport
from lb.model import State
from lb.raft.membership import ConfChange, MemberChange, apply_conf_change
from lb.raft.messages import ConfState
from lb.registry.commands import (
    BackendFields,
    Command,
    EndOverrides,
    ExpireLeases,
    Outcome,
    PatchBackend,
    RaiseFeatureLevel,
    RecordRole,
    Reply,
)
from lb.registry.members import apply_member_change
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import (
    FEATURE_LEVEL,
    Actor,
    BackendEntry,
    ChangeStamp,
    Lock,
    LockRequest,
    Member,
    UpstreamEntry,
)
from simulator.virtual_loop import pass_time, run_virtually

BY = Actor(member="a", source="api")
STAMP = ChangeStamp(Actor(), 1, 0.0)
OWN = Member(1, "a", "a:1", voter=True, changed=STAMP)


def leased(ttl: float = 5.0) -> Registry:
    entry = BackendEntry("10.0.0.1:80", STAMP, ttl=ttl, lease=1)
    upstreams = {"app": UpstreamEntry(1, {entry.key: entry})}
    return new_registry("g", 1, upstreams, members={1: OWN}, lease_generation=1)


class Clock:
    """A clock that follows the event loop and can jump."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.ahead = 0.0

    def time(self) -> float:
        return self._loop.time() + self.ahead

    def create_future(self) -> asyncio.Future[None]:
        return self._loop.create_future()


class FakeLeader:
    """A fake leader replica."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.id = 1
        self.term, self.conf = 3, ConfState(frozenset({1}))
        self.is_ready_leader = self.is_leader = self.has_quorum = True
        self.disk_problem = ""
        self.last_contact: dict[int, float] = {}
        self.role_changed_at = 0.0
        self.proposed: list[Command] = []
        self.has_embedded_log = True
        self.looks = 0
        self.on_confirm: Callable[[], None] = lambda: None
        self.on_store: Callable[[], None] = lambda: None
        self.changing = asyncio.Event()
        self.changed: list[int] = []
        self.decided = asyncio.Event()
        self.peers: dict[int, Any] = {}
        self.transferred: list[int] = []
        self.transferee = 0
        self.on_ask: Callable[[], None] = lambda: None

    async def read_barrier(self) -> None:
        self.on_confirm()

    async def ask(self) -> None:
        self.on_ask()

    async def propose(self, command: Command, term: int = 0) -> Reply:
        assert term == self.term
        if self.disk_problem:
            raise WriteNotStored("the disk of the cluster leader is nearly full")
        if isinstance(command, RecordRole):
            self.on_store()
            self.registry, reply = apply(self.registry, command)
            return reply
        self.proposed.append(command)
        return Reply(Outcome.UNCHANGED, self.registry.revision)

    def say(self, tasks: LeaderTasks, command: Command) -> None:
        self.registry, reply = apply(self.registry, command)
        tasks.on_registry_change([AppliedEntry(9, self.term, self.registry, True, command, reply)])

    def status(self) -> SimpleNamespace:
        self.looks += 1
        return SimpleNamespace(
            id=self.id, commit=9, peers=self.peers, transferee=self.transferee, conf=self.conf
        )

    async def change_membership(self, what: MemberChange, member: int, context: bytes) -> None:
        self.changing.set()
        await self.decided.wait()
        self.changed.append(member)
        self.conf = apply_conf_change(self.conf, ConfChange(what, member).encode())
        self.registry = apply_member_change(self.registry, what.action, member, context)

    def transfer_leadership(self, to: int) -> None:
        self.transferred.append(to)


async def reach_every_voter(_: Member, voters: frozenset[int]) -> frozenset[int]:
    return voters


@asynccontextmanager
async def leader_tasks(
    fake_leader: FakeLeader, wishes: Callable[[], Mapping[str, MemberReport]] = dict
) -> AsyncIterator[tuple[LeaderTasks, Clock]]:
    made = LeaderTasks(
        cast(RaftReplica, fake_leader),
        3,
        "a",
        wishes,
        fake_leader.ask,
        lambda: 1.0,
        lambda: MemberReport("auto", FEATURE_LEVEL),
        ask_for_links=reach_every_voter,
        roll_back_unconfirmed=lambda _: None,
    )
    clock = Clock()
    made._loop = cast(asyncio.AbstractEventLoop, clock)
    try:
        yield made, clock
    finally:
        await made.close()


def peer(match: int = 9) -> SimpleNamespace:
    return SimpleNamespace(caught_up=True, recent_active=True, match=match, silent_ticks=0)


def learner(fake_leader: FakeLeader) -> None:
    other = Member(2, "b", "b:1", voter=False, changed=STAMP)
    fake_leader.registry = replace(fake_leader.registry, members={1: OWN, 2: other})
    fake_leader.conf = ConfState(frozenset({1}), frozenset({2}))
    fake_leader.peers = {2: peer()}


def test_a_refusal_of_the_leaders_name_does_not_change_with_time() -> None:
    """The joining instance logs each new reason, and the leader has no time of last contact with itself."""

    async def work() -> None:
        async with leader_tasks(FakeLeader(leased())) as (tasks, clock):
            for clock.ahead in (0.0, 100.0):
                with pytest.raises(
                    RefusedError, match="a is already used by a member that was active in the"
                ):
                    await tasks.add_learner(replace(OWN, id=2, voter=False), BY)

    run_virtually(work())


def test_external_store_needs_no_polling_to_promote_learners() -> None:
    async def work() -> None:
        looks = []
        for own_log in (True, False):
            fake_leader = FakeLeader(leased())
            learner(fake_leader)
            fake_leader.has_embedded_log = own_log
            async with leader_tasks(fake_leader):
                await pass_time(10.0)
            looks.append(fake_leader.looks)
        assert looks[0] > 0
        assert looks[1] == 0

    run_virtually(work())


def drain(at: float) -> PatchBackend:
    return PatchBackend(
        upstream="app", key="10.0.0.1:80", fields=BackendFields(state=State.DRAINING), duration_s=10.0,
        by=BY, at=at, force=True,
    )  # fmt: skip


@pytest.mark.parametrize("apart", [3_600.0, -3_600.0])
def test_drain_duration_ignores_the_clock_of_the_receiving_member(apart: float) -> None:
    async def work() -> None:
        fake_leader = FakeLeader(leased(ttl=1e6))
        async with leader_tasks(fake_leader) as (made, _):
            await pass_time(3.0)  # The leader must first confirm that it is up to date.
            fake_leader.say(made, drain(at=1.0 + apart))
            await pass_time(9.0)
            assert not fake_leader.proposed
            await pass_time(3.0)
            assert isinstance(fake_leader.proposed[0], EndOverrides)

    run_virtually(work())


def test_drain_started_during_an_absence_does_not_restart() -> None:
    async def work() -> None:
        fake_leader = FakeLeader(leased(ttl=1e6))
        async with leader_tasks(fake_leader) as (made, _):
            await pass_time(3.0)
            fake_leader.has_quorum = False
            await pass_time(3.0)
            fake_leader.has_quorum = True
            fake_leader.say(made, drain(at=-9.0))  # This drain has already expired.
            await pass_time(3.0)
            assert isinstance(fake_leader.proposed[0], EndOverrides)

    run_virtually(work())


def test_downgrade_is_possible_until_all_ran_the_upgrade_for_an_hour() -> None:
    async def work() -> None:
        fake_leader = FakeLeader(replace(leased(), feature_level=FEATURE_LEVEL))
        learner(fake_leader)
        other = MemberReport(False, FEATURE_LEVEL, up_s=1e6)  # On the previous version.
        async with leader_tasks(fake_leader, lambda: {"b": other}) as (made, clock):
            clock.ahead = 4_000.0
            known, fake_leader.registry = fake_leader.registry, replace(fake_leader.registry, members={})
            assert made.downgrade_window_left_s() == 3_600.0, "a new member knows no peers"
            fake_leader.registry = known
            assert made.downgrade_window_left_s() == 3_600.0
            other = MemberReport(False, NEXT, up_s=600.0)  # Upgraded ten minutes ago.
            assert made.downgrade_window_left_s() == 3_000.0
            await pass_time(10.0)
            assert not [each for each in fake_leader.proposed if isinstance(each, RaiseFeatureLevel)]
            other = MemberReport(False, NEXT, up_s=3_601.0)
            await pass_time(10.0)
            raised = [each.level for each in fake_leader.proposed if isinstance(each, RaiseFeatureLevel)]
            assert set(raised) == {NEXT}

    with next_version():
        run_virtually(work())


def test_last_moment_downgrade_is_noticed() -> None:
    async def work() -> None:
        fake_leader = FakeLeader(leased(ttl=1e6))
        learner(fake_leader)
        other, asked = MemberReport(False, NEXT, up_s=4_000.0), asyncio.Event()

        def put_back() -> None:
            nonlocal other
            other = MemberReport(False, FEATURE_LEVEL)
            asked.set()

        fake_leader.on_ask = put_back
        async with leader_tasks(fake_leader, lambda: {"b": other}) as (_, clock):
            clock.ahead = 4_000.0
            await asked.wait()
            await pass_time(10.0)
            assert not fake_leader.proposed

    with next_version():
        run_virtually(work())


@pytest.mark.parametrize("leads_again", [False, True])
async def test_renewal_confirmed_by_a_later_leader_is_invalid(*, leads_again: bool) -> None:
    """This holds even if this member leads again: the leader in between never saw the renewal."""
    fake_leader = FakeLeader(leased())
    async with leader_tasks(fake_leader) as (made, _):
        await async_until(lambda: bool(made._timers.term))
        assert await made.renew_lease("app", "10.0.0.1:80")

        def depose() -> None:
            fake_leader.term += 2
            fake_leader.is_leader = fake_leader.is_ready_leader = leads_again

        fake_leader.on_confirm = depose
        with pytest.raises(NoQuorum, match="leader has changed"):
            await made.renew_lease("app", "10.0.0.1:80")
        fake_leader.is_leader = fake_leader.is_ready_leader = True
        with pytest.raises(NoQuorum, match="leader has changed"):
            await made.renew_lock("nightly", 7)


async def test_pending_membership_change_does_not_delay_leases() -> None:
    fake_leader = FakeLeader(leased(ttl=0.3))
    learner(fake_leader)
    async with leader_tasks(fake_leader, lambda: {"b": MemberReport(True, 1)}):
        await fake_leader.changing.wait()  # The change never commits.
        await async_until(lambda: bool(fake_leader.proposed), step_s=0.01)
        assert isinstance(fake_leader.proposed[0], ExpireLeases)


async def test_leader_pause_does_not_expire_leases() -> None:
    fake_leader = FakeLeader(leased())
    async with leader_tasks(fake_leader) as (made, clock):
        await async_until(lambda: bool(made._timers.term))
        [due] = made._timers._leases.deadlines.values()

        clock.ahead += due + 2.0 - clock.time()

        await async_until(
            lambda: min(made._timers._leases.deadlines.values()) > due or bool(fake_leader.proposed)
        )
        assert not fake_leader.proposed


async def test_bug_in_a_task_is_reported_and_the_task_continues() -> None:
    fake_leader = FakeLeader(leased())
    learner(fake_leader)
    seen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context))
    asked = 0

    def wishes() -> Mapping[str, MemberReport]:
        nonlocal asked
        asked += 1
        if asked == 1:
            raise ZeroDivisionError("a bug")
        return {"b": MemberReport(True, 1)}

    async with leader_tasks(fake_leader, wishes):
        await fake_leader.changing.wait()
    [context] = seen
    assert isinstance(context["exception"], ZeroDivisionError)


@pytest.mark.parametrize(("voter", "changes"), [("auto", ["d", "c"]), (False, ["c"])])
async def test_replacement_is_promoted_before_the_old_voter_is_removed(
    voter: bool | str, changes: list[str]
) -> None:
    fake_leader = FakeLeader(leased())
    fake_leader.decided.set()
    fake_leader.conf = ConfState(frozenset({1, 2, 3}), frozenset({4}))
    others = {n: Member(n, name, "", n < 4, STAMP) for n, name in ((2, "b"), (3, "c"), (4, "d"))}
    fake_leader.registry = new_registry("g", 1, members={1: OWN, **others})
    fake_leader.peers = {n: peer() for n in others}
    async with leader_tasks(fake_leader, lambda: {"d": MemberReport(voter, 1)}) as (made, clock):
        fake_leader.last_contact = {n: clock.time() for n in others}
        await made.remove_member("c", Actor(), force=False)
    assert fake_leader.changed == [others[{"c": 3, "d": 4}[name]].id for name in changes]


@pytest.mark.parametrize("meanwhile", ["nothing", "it returns", "a disk has failed", "external store"])
def test_absent_voter_is_demoted_only_after_the_others_have_stored_an_entry(meanwhile: str) -> None:
    async def work() -> None:
        fake_leader = FakeLeader(leased())
        fake_leader.decided.set()
        fake_leader.has_embedded_log = meanwhile != "external store"
        fake_leader.conf = ConfState(frozenset({1, 2, 3}), frozenset({4}))
        others = {n: Member(n, name, "", n < 4, STAMP, "auto") for n, name in ((2, "b"), (3, "c"), (4, "d"))}
        fake_leader.registry = new_registry("g", 1, members={1: OWN, **others})
        fake_leader.peers = {n: peer() for n in others}

        def store() -> None:
            if meanwhile == "a disk has failed":
                raise NoQuorum("no quorum")
            if meanwhile == "it returns":
                fake_leader.peers[3].silent_ticks = 0

        async with leader_tasks(fake_leader, lambda: {"d": MemberReport("auto", FEATURE_LEVEL)}):
            await pass_time(3.0)
            fake_leader.peers[3].silent_ticks, fake_leader.on_store = VOTER_ABSENCE_TICKS, store
            await pass_time(3.0)
        assert fake_leader.changed == ([3, 4] if meanwhile == "nothing" else [])

    run_virtually(work())


def test_leader_whose_disk_is_nearly_full_still_promotes_a_learner() -> None:
    """It cannot record the learner's role, but only another voter can take over from it."""

    async def work() -> None:
        fake_leader = FakeLeader(leased(ttl=1e6))
        learner(fake_leader)
        fake_leader.decided.set()
        fake_leader.disk_problem = DISK_NEARLY_FULL
        async with leader_tasks(fake_leader, lambda: {"b": MemberReport("auto", FEATURE_LEVEL)}):
            await pass_time(3.0)
        assert fake_leader.changed == [2]

    run_virtually(work())


def test_failed_handover_is_repeated_only_after_a_minute() -> None:
    """Each attempt pauses all writes."""

    async def work() -> None:
        fake_leader = FakeLeader(leased())
        fake_leader.decided.set()
        fake_leader.conf = ConfState(frozenset({1, 2, 3}), frozenset({4}))
        others = {n: Member(n, name, "", n < 4, STAMP) for n, name in ((2, "b"), (3, "c"), (4, "d"))}
        fake_leader.registry = new_registry("g", 1, members={1: OWN, **others})
        fake_leader.peers = {n: peer() for n in others}
        fake_leader.last_contact = dict.fromkeys(others, math.inf)
        reports = dict.fromkeys("bcd", MemberReport("auto", FEATURE_LEVEL, listed=True))
        async with leader_tasks(fake_leader, lambda: reports):
            await pass_time(110.0)
            assert (fake_leader.changed, len(fake_leader.transferred)) == ([4], 1)
            await pass_time(20.0)
            assert (fake_leader.changed, len(fake_leader.transferred)) == ([4], 2)

    run_virtually(work())


async def test_leadership_is_not_transferred_to_a_member_with_a_full_disk() -> None:
    fake_leader = FakeLeader(leased())
    fake_leader.is_ready_leader = False  # As with a disk that has hung since the election.
    fake_leader.disk_problem = DISK_NEARLY_FULL
    fake_leader.conf = ConfState(frozenset({1, 2, 3}))
    others = {n: Member(n, name, "", True, STAMP) for n, name in ((2, "b"), (3, "c"))}
    fake_leader.registry = new_registry("g", 1, members={1: OWN, **others})
    fake_leader.peers = {2: peer(), 3: peer(match=5)}
    full = {"b": MemberReport(True, 1, disk_full=True), "c": MemberReport(True, 1)}
    async with leader_tasks(fake_leader, lambda: full) as (made, clock):
        fake_leader.last_contact = {2: clock.time(), 3: clock.time()}
        await async_until(lambda: bool(fake_leader.transferred))
        assert fake_leader.transferred[0] == 3
        full["c"] = MemberReport(True, 1, disk_full=True)
        assert made.pick_successor(healthy_disk=True) is None
        assert made.pick_successor() is not None


async def test_lock_released_on_another_member_is_not_renewed() -> None:
    """Another member applied and acknowledged the release before this one."""
    fake_leader = FakeLeader(leased())
    held = Lock(LockRequest("backup", 30.0, "request", BY), 7, 1.0)
    fake_leader.registry = replace(fake_leader.registry, locks={"nightly": held})
    async with leader_tasks(fake_leader) as (made, _):
        assert await made.renew_lock("nightly", 7)

        def catch_up() -> None:
            fake_leader.registry = replace(fake_leader.registry, locks={})

        fake_leader.on_confirm = catch_up
        assert not await made.renew_lock("nightly", 7)


async def test_leases_do_not_expire_once_writes_are_no_longer_accepted() -> None:
    fake_leader = FakeLeader(replace(leased(ttl=0.1), migrated_to="etcd://10.0.0.9"))
    async with leader_tasks(fake_leader) as (made, clock):
        await async_until(
            lambda: min(made._timers._leases.deadlines.values(), default=math.inf) + 1.3 < clock.time(),
            step_s=0.01,
        )
        assert not fake_leader.proposed
        fake_leader.registry = replace(fake_leader.registry, migrated_to="")
        await async_until(lambda: bool(fake_leader.proposed))


def test_quiet_sole_member_checks_rarely_but_expires_a_new_lease_on_time() -> None:
    async def wait_and_lifetime(quiet_s: float) -> tuple[float, float]:
        fake_leader = FakeLeader(replace(leased(), upstreams={}, lease_generation=0))
        async with leader_tasks(fake_leader) as (tasks, clock):
            await pass_time(quiet_s)
            wait = await tasks._wait_for_next_check(busy=False)
            await pass_time(0.5)
            fake_leader.registry, began = replace(leased(ttl=3.0), revision=2), clock.time()
            tasks.on_registry_change()
            while not fake_leader.proposed and clock.time() < began + 60:
                await pass_time(0.1)
            assert isinstance(fake_leader.proposed[0], ExpireLeases)
            return wait, clock.time() - began

    async def work() -> None:
        active, quiet = await wait_and_lifetime(3.0), await wait_and_lifetime(30.0)
        assert quiet[0] > 5 * active[0]
        assert 3.0 <= quiet[1] <= active[1] + 0.2

    run_virtually(work())
