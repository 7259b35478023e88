"""Members leave the learners to the leader, but still learn of their failures and changes."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.test_member import BY
from cluster.test_member_directory import Machine, site_in
from cluster.transport.harness import until
from harness.peer_reports import status_report
from lb.cluster.membership import member_monitor
from lb.cluster.membership.calls import InstanceReport, ReplicationProgress
from lb.cluster.membership.watching import aged, loosely_watched, quiet_members, without_times
from lb.cluster.transport.connection import PeerConnection
from lb.cluster.transport.peers import PeerTransport
from lb.registry.values import ChangeStamp, Member

VOTES = st.lists(st.booleans(), min_size=2, max_size=20)


def members_of(votes: list[bool]) -> dict[int, Member]:
    stamp = ChangeStamp(BY, 0, 0.0)
    return {id_: Member(id_, f"m{id_}", "", voter=vote, changed=stamp) for id_, vote in enumerate(votes, 1)}


@given(VOTES, st.data())
def test_member_is_quiet_only_if_the_leader_hears_it_and_it_sends_its_changes(
    votes: list[bool], data: st.DataObject
) -> None:
    members = members_of(votes)
    own, leader = (data.draw(st.sampled_from(list(members))) for _ in range(2))
    contacts = {id_: data.draw(st.sampled_from([None, 0, 900, 1100])) for id_ in members}
    progress = {members[id_].name: ReplicationProgress(0, ago) for id_, ago in contacts.items()}

    for quiet in quiet_members(members, own, leader, progress):
        assert leader not in (own, quiet)
        assert not (members[own].voter and members[quiet].voter)
        assert contacts[quiet] in (0, 900)
        assert members[own] in loosely_watched(members, quiet)


def test_old_report_shows_no_clock_skew_and_is_no_news() -> None:
    report = status_report(uptime_s=5.0, wall_time=100.0, participating_s=4.0)
    later = aged(report, 12.0)

    assert (later.instance.uptime_s, later.wall_time, later.participating_s) == (17.0, 112.0, 16.0)
    assert (
        without_times(later) == without_times(report) != without_times(replace(report, disk_problem="full"))
    )


def quiet_to(machine: Machine) -> frozenset[int]:
    return machine.member.monitor.quiet_members()


@asynccontextmanager
async def leader_and_learners(workdir: Path) -> AsyncIterator[tuple[Machine, Machine, Machine]]:
    """Yield a leader, and two learners that are quiet to each other."""
    async with site_in(workdir) as site:
        a = await site.first(voters=1)
        b, c = [await site.joined(name, a, role="learner") for name in "bc"]
        await until(lambda: quiet_to(b) == {c.id} and quiet_to(c) == {b.id})
        await until(lambda: "c" in b.member.monitor.reports and "b" in c.member.monitor.reports)
        yield a, b, c


@pytest.fixture
def no_quiet_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the mechanism under test can then bring news of a quiet member."""
    monkeypatch.setattr(member_monitor, "QUIET_POLL_INTERVAL_S", 3600.0)
    monkeypatch.setattr("lb.cluster.transport.liveness.QUIET_PING_INTERVAL_S", 3600.0)
    monkeypatch.setattr(member_monitor, "POLL_INTERVAL_S", 0.5)


@pytest.fixture
def calls_made(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, str, str]]:
    """Count the calls between instances by caller, receiver and method."""
    counts: Counter[tuple[str, str, str]] = Counter()
    on_call = PeerTransport.on_call

    def count(peers: PeerTransport, connection: PeerConnection, id_: int, method: str, body: bytes) -> None:
        counts[connection.peer.name, connection.local.name, method] += 1
        on_call(peers, connection, id_, method, body)

    monkeypatch.setattr(PeerTransport, "on_call", count)
    return counts


@pytest.mark.slow
@pytest.mark.usefixtures("no_quiet_polls")
async def test_quiet_member_is_not_polled_but_reports_its_changes(
    tmp_path: Path, calls_made: Counter[tuple[str, str, str]]
) -> None:
    async with leader_and_learners(tmp_path) as (_, b, c):

        async def stays_unpolled() -> bool:
            calls_made.clear()
            await until(lambda: calls_made["b", "a", "status"] >= 3)
            return not calls_made["b", "c", "status"] and not calls_made["c", "b", "report_status"]

        # The first rounds still spread the changes of the joins.
        assert any([await stays_unpolled() for _ in range(3)])
        assert not b.member.unconfirmed().unreachable

        c.member.own_report = lambda: InstanceReport(config_hash="new")
        await until(lambda: b.operations.status().members[2].config_hash == "new")
        assert calls_made["c", "b", "report_status"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_quiet_polls")
@pytest.mark.parametrize("is_leader_lost", [False, True])
async def test_learner_notices_that_another_has_fallen_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_leader_lost: bool
) -> None:
    async with leader_and_learners(tmp_path) as (a, b, c):
        silent = {"a", "c"} if is_leader_lost else {"c"}
        write = PeerConnection._write_frame

        def drop(connection: PeerConnection, kind: int, body: bytes) -> None:
            if connection.local.name not in silent:
                write(connection, kind, body)

        monkeypatch.setattr(PeerConnection, "_write_frame", drop)
        for machine in (a, c) if is_leader_lost else (c,):
            assert machine.member.peers is not None
            machine.member.peers._timer.cancel()  # A frozen process closes no connections either.

        await until(lambda: set(b.member.unconfirmed().unreachable) == silent)
        await until(lambda: set(b.operations.status().unreachable) == silent)


@pytest.mark.slow
@pytest.mark.usefixtures("no_quiet_polls")
async def test_probe_of_a_dead_machine_does_not_delay_the_news_of_other_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probed: set[PeerTransport] = set()

    async def never_answered(peers: PeerTransport, *_: object) -> None:
        probed.add(peers)
        await asyncio.Event().wait()

    async with leader_and_learners(tmp_path) as (a, b, c):
        monkeypatch.setattr(member_monitor, "probe_member", never_answered)
        await c.stop()
        await until(lambda: b.member.peers in probed)

        a.member.own_report = lambda: InstanceReport(config_hash="new")
        await until(lambda: b.operations.status().members[0].config_hash == "new")


@pytest.mark.slow
@pytest.mark.usefixtures("no_quiet_polls")
async def test_quiet_member_reports_a_virtual_address_that_only_the_other_config_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: set[str] = set()
    monkeypatch.setattr("lb.cluster.membership.virtual_addresses.is_local_host", held.__contains__)
    async with leader_and_learners(tmp_path) as (_, b, _):
        config = b.member.config()
        assert config is not None
        reloaded = config.model_copy(update={"virtual_addresses": ["192.0.2.1"]})
        monkeypatch.setattr(b.member, "config", lambda: reloaded)
        await until(lambda: not b.operations.status().virtual_addresses[0].unknown)

        held.add("192.0.2.1")
        await until(lambda: "c" in b.operations.status().virtual_addresses[0].holders)


@pytest.mark.slow
async def test_absent_learner_does_not_make_the_leader_poll_faster(
    tmp_path: Path, calls_made: Counter[tuple[str, str, str]]
) -> None:
    async with leader_and_learners(tmp_path) as (a, _, c):
        await c.stop()
        await until(lambda: "c" not in a.member.monitor.reports)
        calls_made.clear()
        await until(lambda: calls_made["b", "a", "status"] >= 2)

        assert calls_made["a", "b", "status"] <= 4


@pytest.mark.slow
async def test_joint_start_needs_few_handshakes_for_each_pair(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    handshakes, made = Counter[Any](), PeerTransport.on_connection_made

    def count(peers: PeerTransport, connection: PeerConnection) -> None:
        handshakes[connection.purpose] += connection.is_outbound
        made(peers, connection)

    monkeypatch.setattr(PeerTransport, "on_connection_made", count)
    async with site_in(tmp_path) as site:
        machines = [site.machine(f"m{number}") for number in range(10)]
        members = {each.name: each.address for each in machines}
        await asyncio.gather(*(each.start(members=members) for each in machines))
        await until(lambda: all(len(each.member.monitor.reports) == len(machines) - 1 for each in machines))

        assert len({each.member.registry.id for each in machines}) == 1
        # Each direction needs one to find the cluster and one to stay connected, and some are refused.
        assert handshakes.total() < 5 * len(machines) * (len(machines) - 1), handshakes
