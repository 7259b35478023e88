"""Which members have not confirmed a change, and how members learn of a clean stop."""

from pathlib import Path

import pytest

from cluster.test_member_directory import Machine, site_in
from harness.controller import assembled_controller
from harness.waiting import async_until as until
from lb.cluster.membership.calls import AnnounceStop, StopRecord
from lb.cluster.membership.confirmation import STOPS_FILE, StopRecords, Unconfirmed, find_unconfirmed
from lb.control.controller import Ending
from lb.ipc import supervisor_messages as msg


@pytest.mark.parametrize(
    ("stopped", "answers", "expected"),
    [
        ("", {"a": True, "b": True, "c": True}, Unconfirmed()),
        ("", {"a": True, "b": False}, Unconfirmed(("b",), ("c",))),
        ("c", {"a": True}, Unconfirmed((), ("b",))),
        ("c", {"a": True, "b": True, "c": False}, Unconfirmed(("c",))),
    ],
)
def test_only_a_clean_stop_excuses_silence(
    stopped: str, answers: dict[str, bool], expected: Unconfirmed
) -> None:
    assert find_unconfirmed("abc", set(stopped), answers) == expected


@pytest.mark.parametrize(
    ("own", "reported", "connected_to", "is_stopped"),
    [
        pytest.param(StopRecord(), StopRecord(1, "aa"), "", True, id="missed the stop"),
        pytest.param(StopRecord(1, "aa"), StopRecord(2), "", False, id="missed the return"),
        pytest.param(StopRecord(2), StopRecord(1, "aa"), "", False, id="an old report"),
        pytest.param(StopRecord(2, "aa"), StopRecord(2), "", False, id="unknown order"),
        pytest.param(StopRecord(), StopRecord(1, "aa"), "bb", False, id="only this member sees the return"),
        pytest.param(StopRecord(), StopRecord(1, "aa"), "aa", True, id="still closing its connections"),
    ],
)
def test_reports_of_stops(
    tmp_path: Path, own: StopRecord, reported: StopRecord, connected_to: str, is_stopped: bool
) -> None:
    stops = StopRecords(tmp_path)
    stops.records[7] = own

    stops.merge({7: reported})
    if connected_to:
        stops.on_contact(7, connected_to)

    assert stops.is_stopped(7) is is_stopped


async def test_stops_survive_a_restart_and_a_damaged_file_is_ignored(tmp_path: Path) -> None:
    member = (1 << 64) - 1
    before, after, damaged = (StopRecords(tmp_path) for _ in range(3))
    before.on_stop(member, "aa")
    await before.save()
    await after.load()
    (tmp_path / STOPS_FILE).write_bytes(b"{")
    await damaged.load()

    assert (after.is_stopped(member), damaged.is_stopped(member)) == (True, False)


async def test_member_is_excused_from_its_announcement_until_it_returns(tmp_path: Path) -> None:
    def unreachable(machine: Machine) -> tuple[str, ...]:
        return machine.member.unconfirmed().unreachable

    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a, without=AnnounceStop)  # It can learn of a stop only from `a`.
        c = await site.joined("c", a)
        await until(
            lambda: all(each.lists(a, b, c, voters=True) and not unreachable(each) for each in (a, b, c))
        )

        await c.member.announce_stop()
        await c.stop()
        await until(lambda: a.member.stopped_members() == b.member.stopped_members() == {"c"})
        assert a.member.unconfirmed({"b": True}) == Unconfirmed()

        await b.stop()
        await a.stop()
        await a.start(members={"a": a.address})
        assert unreachable(a) == ("b",)

        await c.start(join=[a.address])
        await until(lambda: not a.member.stopped_members())
        await c.stop()
        await until(lambda: unreachable(a) == ("b", "c"))


@pytest.mark.parametrize(
    ("message", "is_taking_over", "is_announced"),
    [
        pytest.param(msg.StopNow(), False, True, id="stop"),
        pytest.param(msg.StopNow(), True, False, id="abandoned upgrade"),
        pytest.param(msg.Standby(), False, False, id="upgrade"),
    ],
)
async def test_controller_announces_a_stop_only_if_the_instance_exits_with_it(
    tmp_path: Path, message: msg.ToController, is_taking_over: bool, is_announced: bool
) -> None:
    async with assembled_controller(tmp_path, '[listener.web]\naddress = "127.0.0.1:8080"') as controller:
        if is_taking_over:
            controller._supervisor.upgrading = {"state": "in-progress", "error": None, "at": None}
        controller._on_message(message, [])

        assert (controller._finished.result() is Ending.INSTANCE_STOPS) is is_announced
