"""Feature levels, which control when new command types may be used."""

from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import pytest

from harness.next_version import NEXT, next_version
from harness.peer_reports import status_report
from harness.registries import new_registry
from lb.cluster.log.registry_store import RefusedError
from lb.cluster.member import ClusterMember
from lb.cluster.membership.member_monitor import MemberMonitor
from lb.registry.commands import Command
from lb.registry.values import FEATURE_LEVEL, Actor, ChangeStamp, Member
from simulator.virtual_loop import run_virtually

BY = Actor(member="c", source="api")
STAMP = ChangeStamp(Actor(), 1, 0.0)


class UnappliedReplica:
    """A fake replica that has not applied the log yet."""

    def __init__(self) -> None:
        self.registry = new_registry("g")
        self.proposed: list[Command] = []

    async def read_barrier(self) -> None:
        members = {n: Member(n, name, "", True, STAMP) for n, name in enumerate("abc", 1)}
        self.registry = new_registry("g", 1, members=members)

    async def propose(self, command: Command) -> None:
        self.proposed.append(command)


def monitor_for(
    replica: UnappliedReplica, level_of_b: Callable[[], int] = lambda: FEATURE_LEVEL
) -> MemberMonitor:
    """Return the view that `c` has of `a` and `b`; `level_of_b` returns the level that `b` reports."""

    class Monitor(MemberMonitor):
        async def poll_members(self) -> None:
            self.reports["b"] = status_report(feature_level=level_of_b())

    member = SimpleNamespace(name="c", require_replica=lambda: replica, wall=lambda: 1.0)
    return Monitor(cast(ClusterMember, member))


def test_new_member_does_not_assume_it_is_alone() -> None:
    """Members on the previous version would halt on its proposal."""

    async def work() -> None:
        replica = UnappliedReplica()
        monitor = monitor_for(replica)
        monitor.reports = {
            "a": status_report(feature_level=FEATURE_LEVEL),
            "b": status_report(feature_level=FEATURE_LEVEL),
        }
        with pytest.raises(RefusedError, match=r"some members do not support this .*: a, b"):
            await monitor.raise_feature_level_or_refuse(NEXT, BY)
        assert not replica.proposed

    run_virtually(work())


@pytest.mark.parametrize("downgraded", [True, False])
def test_members_are_queried_again_before_raising_the_level(downgraded: bool) -> None:
    async def work() -> None:
        replica = UnappliedReplica()
        monitor = monitor_for(replica, lambda: FEATURE_LEVEL if downgraded else NEXT)
        monitor.reports = {name: status_report(feature_level=NEXT) for name in "ab"}
        with next_version(), pytest.raises(RefusedError) if downgraded else nullcontext():
            await monitor.raise_feature_level_or_refuse(NEXT, BY)
        assert bool(replica.proposed) is not downgraded

    run_virtually(work())
