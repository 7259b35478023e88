"""The messages about a member that fails or is cut off, on a simulated clock."""

from dataclasses import replace

import pytest

from lb.alarms.active import ActiveAlarms, Finding, update_alarms
from lb.alarms.cluster_checks import cluster_findings
from lb.alarms.member_view import MemberView
from lb.alarms.messages import build_message
from lb.alarms.outbox import Outbox
from lb.cluster.log.status import ClusterStatus, MemberStatus, VirtualAddressStatus

OUTAGE = Finding("upstream-down", "shop", "")


def status(live: str, holders: str) -> ClusterStatus:
    members = tuple(MemberStatus(name, "", "voter", ord(name), live=name in live) for name in "abc")
    address = VirtualAddressStatus("10.0.0.100", tuple(holders), tuple(sorted({*"abc"} - {*live})))
    whole = ClusterStatus(
        "id",
        "leader",
        "c",
        1,
        1,
        1,
        1,
        quorum=True,
        state="ok",
        members=members,
        virtual_addresses=(address,),
    )
    return whole if len(live) > 1 else replace(whole, quorum=False, state="no-quorum")


class Member:
    """The member c, which is also the sender."""

    def __init__(self) -> None:
        self._view, self._outbox = MemberView("c"), Outbox()
        self._alarms: ActiveAlarms = {}
        self._now = 0.0

    def run(self, seconds: int, cluster: ClusterStatus, *more: Finding, is_online: bool = True) -> list[str]:
        """Return the lines of the messages that are delivered in this time."""
        lines = []
        for _ in range(seconds):
            now = self._now = self._now + 1
            self._alarms = update_alarms(self._alarms, [*cluster_findings(cluster, "c"), *more], now, now)
            self._view.update(cluster, now, is_delivery_failing=not is_online)
            reports = [self._view.report(each, now) for each in self._alarms.values()]
            self._outbox.observe({"c": reports}, (), now, now)
            if is_online and (message := self._outbox.next_message(now)):
                self._outbox.on_delivered(message, now)
                lines += build_message(message, "c", "id")["text"].splitlines()
        return lines


def test_failure_of_the_holder_begins_with_the_move() -> None:
    member = Member()
    member.run(10, status("abc", "a"))
    member.run(2, status("bc", ""))

    [line] = member.run(30, status("bc", "c"))

    assert line.startswith("[critical] member-down: 10.0.0.100 moved to c. Member a does not respond.")


def test_move_during_an_outage_is_reported_once() -> None:
    member = Member()
    member.run(10, status("abc", "c"))
    [first] = member.run(30, status("abc", "c"), OUTAGE)

    [second] = member.run(300, status("abc", "a"), OUTAGE)

    assert "moved" not in first
    assert second.startswith("[critical] upstream-down: 10.0.0.100 moved to a. ")


def test_move_before_an_outage_is_not_its_effect() -> None:
    member = Member()
    member.run(10, status("abc", "c"))
    member.run(10, status("abc", "a"))

    [line] = member.run(30, status("abc", "a"), OUTAGE)

    assert "moved" not in line


def test_planned_move_is_never_reported() -> None:
    member = Member()
    member.run(10, status("abc", "a"))

    assert member.run(300, status("abc", "c")) == []
    assert "moved" not in member.run(30, status("bc", "c"))[0]


@pytest.mark.parametrize(("cut_s", "holder", "stale_s"), [(45, "c", 20), (600, "c", 20), (45, "a", 600)])
def test_returning_member_reports_only_that_it_was_cut_off(cut_s: int, holder: str, stale_s: int) -> None:
    member = Member()
    member.run(cut_s, status("c", ""), OUTAGE, is_online=False)

    lines = member.run(stale_s, status("abc", holder), OUTAGE) + member.run(5, status("abc", holder))

    assert lines == [f"[resolved] no-quorum: c was cut off from the cluster for {cut_s} s."]
    assert "upstream-down" in member.run(20, status("abc", holder), OUTAGE)[0]
    assert "resolved" in member.run(15, status("abc", holder))[0], "the next outage is no relapse"


def test_outage_that_outlasts_the_cut_is_reported() -> None:
    member = Member()
    member.run(45, status("c", ""), OUTAGE, is_online=False)

    assert "upstream-down" in member.run(70, status("abc", "c"), OUTAGE)[-1]


def test_last_survivor_reports_an_outage_as_its_own_view() -> None:
    cut_off, outage = Member().run(70, status("c", "c"), OUTAGE)

    assert "c is cut off from the cluster: it cannot reach a or b; it holds 10.0.0.100" in cut_off
    assert "upstream-down: Only c, which is cut off from the cluster, reports this." in outage


def test_member_that_is_still_contacting_the_others_has_no_alarm() -> None:
    assert list(cluster_findings(replace(status("c", ""), is_contacting=True), "c")) == []
