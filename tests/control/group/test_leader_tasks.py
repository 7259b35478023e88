"""A leader's duties, beside a replica that does as it is told."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
from next_version import NEXT, next_version

from control.group.test_replica import until
from lb.control.group.leader_tasks import LeaderTasks, Wish
from lb.control.group.replica import Replica
from lb.control.group.state_machine import Applied
from lb.control.group.store import NoQuorum
from lb.model import State
from lb.raft.members import MemberChange
from lb.raft.messages import ConfState
from lb.registry import (
    LEVEL,
    Asker,
    BackendEntry,
    By,
    Changed,
    Command,
    EndIntents,
    ExpireLeases,
    Fields,
    Lock,
    Member,
    Outcome,
    PatchBackend,
    RaiseLevel,
    Registry,
    Reply,
    UpstreamEntry,
    apply,
)
from simulator.virtual_loop import pass_time, run_virtually

BY = By(member="a", source="api")
STAMP = Changed(By(), 1, 0.0)
OWN = Member(1, "a", "a:1", voter=True, changed=STAMP)


def leased(ttl: float = 5.0) -> Registry:
    entry = BackendEntry("10.0.0.1:80", STAMP, ttl=ttl, lease=1)
    upstreams = {"app": UpstreamEntry(1, {entry.key: entry})}
    return Registry("g", 1, upstreams, members={1: OWN}, granted=1)


class Clock:
    """Time that passes as the loop's does, and leaps when it is told to."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.ahead = 0.0

    def time(self) -> float:
        return self._loop.time() + self.ahead

    def create_future(self) -> asyncio.Future[None]:
        return self._loop.create_future()


class Stage:
    """Stands in for a replica that leads."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.id = 1
        self.term, self.conf = 3, ConfState(frozenset({1}))
        self.up_to_date = self.leads = self.decides = True
        self.disk_trouble = ""
        self.heard_at: dict[int, float] = {}
        self.led_since = 0.0
        self.proposed: list[Command] = []
        self.own_log = True
        self.looks = 0
        self.on_confirm: Callable[[], None] = lambda: None
        self.changing = asyncio.Event()
        self.changed: list[int] = []
        self.decided = asyncio.Event()
        self.peers: dict[int, Any] = {}
        self.transferred: list[int] = []
        self.transferee = 0
        self.on_ask: Callable[[], None] = lambda: None

    async def confirm(self) -> None:
        self.on_confirm()

    async def ask(self) -> None:
        self.on_ask()

    async def propose(self, command: Command, term: int = 0) -> Reply:
        assert term == self.term
        self.proposed.append(command)
        return Reply(Outcome.UNCHANGED, self.registry.revision)

    def say(self, tasks: LeaderTasks, command: Command) -> None:
        self.registry, reply = apply(self.registry, command)
        tasks.follow([Applied(9, self.term, self.registry, True, command, reply)])

    def status(self) -> SimpleNamespace:
        self.looks += 1
        return SimpleNamespace(peers=self.peers, transferee=self.transferee, conf=self.conf)

    async def change(self, what: MemberChange, member: int, context: bytes) -> None:
        self.changing.set()
        await self.decided.wait()
        self.changed.append(member)

    def transfer(self, to: int) -> None:
        self.transferred.append(to)


@asynccontextmanager
async def leader_tasks(
    stage: Stage, wishes: Callable[[], Mapping[str, Wish]] = dict
) -> AsyncIterator[tuple[LeaderTasks, Clock]]:
    made = LeaderTasks(cast(Replica, stage), 3, "a", wishes, stage.ask, lambda: 1.0)
    clock = Clock()
    made._loop = cast(asyncio.AbstractEventLoop, clock)
    try:
        yield made, clock
    finally:
        await made.close()


def learner(stage: Stage) -> None:
    other = Member(2, "b", "b:1", voter=False, changed=STAMP)
    stage.registry = replace(stage.registry, members={1: OWN, 2: other})
    stage.peers = {2: SimpleNamespace(caught_up=True, match=9)}


def test_where_a_store_decides_nobody_waits_for_a_vote() -> None:
    async def work() -> None:
        looks = []
        for own_log in (True, False):
            stage = Stage(leased())
            learner(stage)
            stage.own_log = own_log
            async with leader_tasks(stage):
                await pass_time(10.0)
            looks.append(stage.looks)
        assert looks[0] > 5 * looks[1] > 0

    run_virtually(work())


def drain(at: float) -> PatchBackend:
    return PatchBackend(
        upstream="app", key="10.0.0.1:80", fields=Fields(state=State.DRAINING), lasts=10.0,
        by=BY, at=at, force=True,
    )  # fmt: skip


@pytest.mark.parametrize("apart", [3_600.0, -3_600.0])
def test_a_drain_lasts_as_long_as_was_said_whatever_the_clock_of_who_was_asked(
    apart: float,
) -> None:
    async def work() -> None:
        stage = Stage(leased(ttl=1e6))
        async with leader_tasks(stage) as (made, _):
            await pass_time(3.0)  # It has to know first that it has missed nothing.
            stage.say(made, drain(at=1.0 + apart))
            await pass_time(9.0)
            assert not stage.proposed
            await pass_time(3.0)
            assert isinstance(stage.proposed[0], EndIntents)

    run_virtually(work())


def test_a_drain_of_while_we_were_away_does_not_begin_anew() -> None:
    async def work() -> None:
        stage = Stage(leased(ttl=1e6))
        async with leader_tasks(stage) as (made, _):
            await pass_time(3.0)
            stage.decides = False
            await pass_time(3.0)
            stage.decides = True
            stage.say(made, drain(at=-9.0))  # It is over by now.
            await pass_time(3.0)
            assert isinstance(stage.proposed[0], EndIntents)

    run_virtually(work())


def test_an_upgrade_can_be_taken_back_until_all_have_run_it_for_an_hour() -> None:
    async def work() -> None:
        stage = Stage(replace(leased(), level=LEVEL))
        learner(stage)
        other = Wish(False, LEVEL, up_s=1e6)  # Of the version before.
        async with leader_tasks(stage, lambda: {"b": other}) as (made, clock):
            clock.ahead = 4_000.0
            known, stage.registry = stage.registry, replace(stage.registry, members={})
            assert made.step_back_left() == 3_600.0, "who has just joined knows nobody"
            stage.registry = known
            assert made.step_back_left() == 3_600.0
            other = Wish(False, NEXT, up_s=600.0)  # Upgraded, and ten minutes ago.
            assert made.step_back_left() == 3_000.0
            await pass_time(10.0)
            assert not [each for each in stage.proposed if isinstance(each, RaiseLevel)]
            other = Wish(False, NEXT, up_s=3_601.0)
            await pass_time(10.0)
            raised = [each.level for each in stage.proposed if isinstance(each, RaiseLevel)]
            assert set(raised) == {NEXT}

    with next_version():
        run_virtually(work())


def test_who_is_put_back_to_the_version_before_in_the_last_moment_is_heard() -> None:
    async def work() -> None:
        stage = Stage(leased(ttl=1e6))
        learner(stage)
        other, asked = Wish(False, NEXT, up_s=4_000.0), asyncio.Event()

        def put_back() -> None:
            nonlocal other
            other = Wish(False, LEVEL)
            asked.set()

        stage.on_ask = put_back
        async with leader_tasks(stage, lambda: {"b": other}) as (_, clock):
            clock.ahead = 4_000.0
            await asked.wait()
            await pass_time(10.0)
            assert not stage.proposed

    with next_version():
        run_virtually(work())


@pytest.mark.parametrize("leads_again", [False, True])
async def test_a_renewal_that_the_next_leader_confirmed_is_not_one(*, leads_again: bool) -> None:
    """Nor is it one if we lead again by then: who led in between knew nothing of it."""
    stage = Stage(leased())
    async with leader_tasks(stage) as (made, _):
        await until(lambda: bool(made._clocks.term))
        assert await made.renew("app", "10.0.0.1:80")

        def depose() -> None:
            stage.term += 2
            stage.leads = stage.up_to_date = leads_again

        stage.on_confirm = depose
        with pytest.raises(NoQuorum, match="leader has changed"):
            await made.renew("app", "10.0.0.1:80")
        stage.leads = stage.up_to_date = True
        with pytest.raises(NoQuorum, match="leader has changed"):
            await made.renew_lock("nightly", 7)


async def test_a_change_of_members_that_waits_holds_no_lease_up() -> None:
    stage = Stage(leased(ttl=0.3))
    learner(stage)
    async with leader_tasks(stage, lambda: {"b": Wish(True, 1)}):
        await stage.changing.wait()  # And nobody decides it.
        await until(lambda: bool(stage.proposed))
        assert isinstance(stage.proposed[0], ExpireLeases)


async def test_no_lease_ends_for_the_time_in_which_we_stood_still() -> None:
    stage = Stage(leased())
    async with leader_tasks(stage) as (made, clock):
        await until(lambda: bool(made._clocks.term))
        [due] = made._clocks._leases.ends.values()

        clock.ahead += due + 2.0 - clock.time()

        await until(lambda: min(made._clocks._leases.ends.values()) > due or bool(stage.proposed))
        assert not stage.proposed


async def test_a_mistake_in_one_duty_is_seen_and_the_duty_goes_on() -> None:
    stage = Stage(leased())
    learner(stage)
    seen: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: seen.append(context))
    asked = 0

    def wishes() -> Mapping[str, Wish]:
        nonlocal asked
        asked += 1
        if asked == 1:
            raise ZeroDivisionError("a bug")
        return {"b": Wish(True, 1)}

    async with leader_tasks(stage, wishes):
        await stage.changing.wait()
    [context] = seen
    assert isinstance(context["exception"], ZeroDivisionError)


@pytest.mark.parametrize(("voter", "changes"), [("auto", ["d", "c"]), (False, ["c"])])
async def test_who_replaces_a_voter_has_its_vote_before_that_one_goes(
    voter: bool | str, changes: list[str]
) -> None:
    stage = Stage(leased())
    stage.decided.set()
    stage.conf = ConfState(frozenset({1, 2, 3}), frozenset({4}))
    others = {n: Member(n, name, "", n < 4, STAMP) for n, name in ((2, "b"), (3, "c"), (4, "d"))}
    stage.registry = Registry("g", 1, members={1: OWN, **others})
    stage.peers = {n: SimpleNamespace(match=9, caught_up=True) for n in others}
    async with leader_tasks(stage, lambda: {"d": Wish(voter, 1)}) as (made, clock):
        stage.heard_at = {n: clock.time() for n in others}
        await made.remove("c", By(), force=False)
    assert stage.changed == [others[{"c": 3, "d": 4}[name]].id for name in changes]


async def test_leadership_goes_to_nobody_whose_disk_is_full_too() -> None:
    stage = Stage(leased())
    stage.up_to_date = False  # A disk that hangs since the election leaves it so.
    stage.disk_trouble = "is nearly full"
    stage.conf = ConfState(frozenset({1, 2, 3}))
    others = {n: Member(n, name, "", True, STAMP) for n, name in ((2, "b"), (3, "c"))}
    stage.registry = Registry("g", 1, members={1: OWN, **others})
    stage.peers = {2: SimpleNamespace(match=9), 3: SimpleNamespace(match=5)}
    full = {"b": Wish(True, 1, full=True), "c": Wish(True, 1)}
    async with leader_tasks(stage, lambda: full) as (made, clock):
        stage.heard_at = {2: clock.time(), 3: clock.time()}
        await until(lambda: bool(stage.transferred))
        assert stage.transferred[0] == 3
        full["c"] = Wish(True, 1, full=True)
        assert made.successor(with_room=True) is None
        assert made.successor() is not None


async def test_a_lock_that_was_given_up_elsewhere_is_not_renewed_here() -> None:
    """Whoever gave it up was answered by another member, which had applied that before us."""
    stage = Stage(leased())
    held = Lock(Asker("backup", 30.0, "request", BY), 7, 1.0)
    stage.registry = replace(stage.registry, locks={"nightly": held})
    async with leader_tasks(stage) as (made, _):
        assert await made.renew_lock("nightly", 7)

        def catch_up() -> None:
            stage.registry = replace(stage.registry, locks={})

        stage.on_confirm = catch_up
        assert not await made.renew_lock("nightly", 7)


async def test_where_no_write_is_taken_any_more_no_lease_is_ended() -> None:
    stage = Stage(replace(leased(ttl=0.1), moved="etcd://10.0.0.9"))
    async with leader_tasks(stage) as (made, clock):
        await until(
            lambda: min(made._clocks._leases.ends.values(), default=math.inf) + 1.3 < clock.time()
        )
        assert not stage.proposed
        stage.registry = replace(stage.registry, moved="")
        await until(lambda: bool(stage.proposed))
