"""
The cluster's side of single-primary upstreams: reports to the leader, its decisions, and the lease.

Nothing is sent while no upstream has `primary`. The rules are in `balance.primary`, and
`control.traffic.connection_rules` applies the result to the workers.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import field
from math import inf
from time import monotonic
from typing import Annotated, Final

from pydantic import Field

from lb.balance.primary import (
    LEASE_S,
    REPORT_INTERVAL_S,
    REPORT_TTL_S,
    Arbiter,
    Decision,
    Forget,
    Members,
    Open,
    Switch,
    View,
    candidates,
)
from lb.cluster.log.registry_store import PROPOSAL_ERRORS, NoQuorum, raise_if_refused
from lb.cluster.log.replica import Replica
from lb.cluster.member import ClusterMember
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.handshake import PeerIdentity
from lb.cluster.transport.rpc import Call, RpcHandler
from lb.model import PRIMARY_UPSTREAMS_MAX
from lb.raft.messages import NO_MEMBER
from lb.registry.commands import Command
from lb.registry.primaries import ForgetPrimary, OpenPrimary, SetPrimary
from lb.registry.values import Actor
from lb.support.fast_dataclass import dataclass
from lb.support.tasks import RestartingTasks
from lb.support.waiters import Waiters

log = logging.getLogger(__name__)

PAUSE_S: Final = 0.01  # The minimum time between two reports or decisions, which combines bursts.
DECIDE_INTERVAL_S: Final = 0.1  # The interval of decisions while a switch waits for a member.


@dataclass(frozen=True, slots=True)
class PrimaryVerdict:
    """
    The leader's reply to a report.

    Attributes:
        candidates: The endpoints that pass for most voters, for each of the reported upstreams.
        mixed: Those of the upstreams whose `primary` or `without_quorum` differs between the members.
        stalled: The leader has been unable to commit a decision for `LEASE_S`.
    """

    candidates: dict[str, tuple[str, ...]] = field(default_factory=dict)
    mixed: tuple[str, ...] = ()
    stalled: bool = False


class ReportPrimaries(Call[PrimaryVerdict], method="report_primaries"):
    """Give the leader the caller's view of each upstream that has `primary`."""

    views: Annotated[dict[str, View], Field(max_length=PRIMARY_UPSTREAMS_MAX)]


class PrimaryAgreement:
    """
    This member's part in agreeing on the primaries.

    Args:
        on_lease: Called when `lease_until` has changed.
    """

    def __init__(self, member: ClusterMember, on_lease: Callable[[], None]) -> None:
        self._member = member
        self._on_lease = on_lease
        self._views: dict[str, View] = {}
        self._lease_until = -inf
        self._verdict, self._verdict_at = PrimaryVerdict(), -inf
        self._arbiter: tuple[Replica, int, Arbiter] | None = None  # With its log and its term.
        self._failing_since = inf  # When the first of the current run of failed commits began.
        self._is_report_due = self._is_decision_due = False
        self._waiters = Waiters()
        self._tasks = RestartingTasks()

    def start(self) -> None:
        for loop in (self._lease_loop, self._report_loop, self._decision_loop):
            self._tasks.start(loop)

    async def close(self) -> None:
        await self._tasks.close()

    def rpc_handler(self) -> RpcHandler:
        async def handle(request: ReportPrimaries, caller: PeerIdentity) -> PrimaryVerdict:
            return self._on_report(caller.member, request.views)

        return RpcHandler(ReportPrimaries, handle)

    @property
    def verdict(self) -> PrimaryVerdict | None:
        """The leader's last reply, or None if it is outdated."""
        return self._verdict if monotonic() - self._verdict_at < LEASE_S else None

    @property
    def lease_until(self) -> float:
        """The monotonic time until which this member may rely on its copy of the records."""
        verdict = self.verdict
        return -inf if verdict is not None and verdict.stalled else self._lease_until

    def set_views(self, views: dict[str, View]) -> None:
        """Set this member's views, by upstream. Call this also when the records have changed."""
        if views != self._views or (not views and self._member.registry.primaries):
            self._views = views
            self._is_report_due = True
            self._waiters.notify()

    # On every member

    async def _lease_loop(self) -> None:
        while await self._waiters.wait_until(lambda: bool(self._views), None):
            started = monotonic()
            with suppress(*PROPOSAL_ERRORS):
                replica = self._member.require_replica()
                await replica.read_barrier()
                if self._member.registry is replica.registry:  # It is not the last good one from a disk.
                    self._lease_until = started + LEASE_S
                    self._on_lease()
            await asyncio.sleep(max(PAUSE_S, started + REPORT_INTERVAL_S - monotonic()))

    async def _report_loop(self) -> None:
        while True:
            is_active = bool(self._views or self._member.registry.primaries)
            await asyncio.sleep(PAUSE_S)
            await self._waiters.wait_until(
                lambda: self._is_report_due, REPORT_INTERVAL_S if is_active else None
            )
            self._is_report_due = False
            with suppress(NoQuorum, PeerRefused, PeerTimeout, PeerUnreachable):
                self._verdict, self._verdict_at = await self._send_report(), monotonic()

    async def _send_report(self) -> PrimaryVerdict:
        member = self._member
        if member.leader == NO_MEMBER:
            raise NoQuorum("the cluster currently has no leader")
        if member.leader == member.own_id or member.peers is None:
            return self._on_report(member.own_id, self._views)
        # A longer wait for a dead leader would make its successor regard this member as silent.
        timeout = REPORT_TTL_S - 1.5 * REPORT_INTERVAL_S
        return await member.peers.call(member.leader, ReportPrimaries(self._views), timeout)

    # On the leader

    def _require_arbiter(self) -> tuple[Replica, int, Arbiter]:
        """Return the state of the current term. Raise NoQuorum unless this member leads it."""
        replica = self._member.require_replica()
        if not replica.is_ready_leader:
            self._arbiter = None
            raise NoQuorum(f"{self._member.name} is not the cluster leader")
        if self._arbiter is None or self._arbiter[:2] != (replica, replica.term):
            self._arbiter, self._failing_since = (replica, replica.term, Arbiter(monotonic())), inf
        return self._arbiter

    def _on_report(self, member: int, views: Mapping[str, View]) -> PrimaryVerdict:
        replica, _, arbiter = self._require_arbiter()
        now, members = monotonic(), _members_of(replica)
        arbiter.on_report(member, views, now)
        self._is_decision_due = True
        self._waiters.notify()
        counted = {name: arbiter.views_of(name, members, now) for name in views}
        return PrimaryVerdict(
            {name: tuple(candidates(each)) for name, each in counted.items()},
            tuple(
                name
                for name, own in views.items()
                if any((each.mode, each.stop) != (own.mode, own.stop) for each in counted[name])
            ),
            stalled=now - self._failing_since >= LEASE_S,
        )

    async def _decision_loop(self) -> None:
        while True:
            rows = self._member.registry.primaries.values()
            is_switching = self._arbiter is not None and any(row.endpoint and not row.open for row in rows)
            await asyncio.sleep(PAUSE_S)
            await self._waiters.wait_until(
                lambda: self._is_decision_due, DECIDE_INTERVAL_S if is_switching else None
            )
            self._is_decision_due = False
            try:
                replica, term, arbiter = self._require_arbiter()
            except NoQuorum:
                self._arbiter = None
                continue
            now = monotonic()
            decisions = list(arbiter.decide(replica.registry.primaries, _members_of(replica), now))
            self._failing_since = min(self._failing_since, now) if decisions else inf
            committed = await asyncio.gather(*(self._commit(replica, term, each) for each in decisions))
            if all(committed):
                self._failing_since = inf

    async def _commit(self, replica: Replica, term: int, decision: Decision) -> bool:
        """Propose a decision in `term`, and return whether it was applied."""
        by, at = Actor(member=self._member.name, source="cluster"), self._member.wall()
        command: Command
        match decision:
            case Switch(upstream, epoch, endpoint):
                command = SetPrimary(upstream=upstream, endpoint=endpoint, epoch=epoch, by=by, at=at)
            case Open(upstream, epoch):
                command = OpenPrimary(upstream=upstream, epoch=epoch, by=by, at=at)
            case Forget(upstream, epoch):
                command = ForgetPrimary(upstream=upstream, epoch=epoch, by=by, at=at)
        try:
            raise_if_refused(await replica.propose(command, term))
        except PROPOSAL_ERRORS as error:
            log.debug("the change of the primary of %s is postponed: %s", command.upstream, error.message)
            return False
        return True


def _members_of(replica: Replica) -> Members:
    voters = replica.status().conf.voters
    # With an external store, the store orders the decisions, however few instances are left.
    return Members(replica.registry.members, voters, len(voters) // 2 + 1 if replica.has_embedded_log else 1)
