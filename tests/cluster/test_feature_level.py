"""Feature levels, which control when new command types may be used."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import pytest
from next_version import NEXT, next_version

from lb.cluster.member import ClusterMember
from lb.cluster.member_monitor import MemberMonitor
from lb.cluster.registry_store import RefusedError
from lb.registry import FEATURE_LEVEL, Actor, ChangeStamp, Command, Member, Registry
from simulator.virtual_loop import run_virtually

BY = Actor(member="c", source="api")
STAMP = ChangeStamp(Actor(), 1, 0.0)


class UnappliedReplica:
    """A fake replica that has not applied the log yet."""

    def __init__(self) -> None:
        self.registry = Registry("g")
        self.proposed: list[Command] = []

    async def read_barrier(self) -> None:
        members = {n: Member(n, name, "", True, STAMP) for n, name in enumerate("abc", 1)}
        self.registry = Registry("g", 1, members=members)

    async def propose(self, command: Command) -> None:
        self.proposed.append(command)


def others_of(replica: UnappliedReplica, say: Callable[[], int] = lambda: FEATURE_LEVEL) -> MemberMonitor:
    """Return the view that `c` has of `a` and `b`; `say` is the level that `b` reports."""

    class Others(MemberMonitor):
        async def poll_members(self) -> None:
            self.reports["b"]["level"] = say()

    group = SimpleNamespace(name="c", require_replica=lambda: replica, wall=lambda: 1.0)
    return Others(cast(ClusterMember, group))


def test_new_member_does_not_assume_it_is_alone() -> None:
    """Members on the previous version would halt on its proposal."""

    async def work() -> None:
        replica = UnappliedReplica()
        others = others_of(replica)
        others.reports = {"a": {"level": FEATURE_LEVEL}, "b": {"level": FEATURE_LEVEL}}
        with pytest.raises(RefusedError, match=r"some members do not support this .*: a, b"):
            await others.raise_feature_level_or_refuse(NEXT, BY)
        assert not replica.proposed

    run_virtually(work())


@pytest.mark.parametrize("put_back", [True, False])
def test_members_are_queried_again_before_raising_the_level(put_back: bool) -> None:
    async def work() -> None:
        replica = UnappliedReplica()
        others = others_of(replica, lambda: FEATURE_LEVEL if put_back else NEXT)
        others.reports = {name: {"voter": True, "level": NEXT} for name in "ab"}
        with next_version(), pytest.raises(RefusedError) if put_back else nullcontext():
            await others.raise_feature_level_or_refuse(NEXT, BY)
        assert bool(replica.proposed) is not put_back

    run_virtually(work())
