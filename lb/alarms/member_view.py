"""
Prepares one member's alarms for notifications, in the light of the cluster's state. This module does no I/O.

To a member that has lost its network, every peer and backend seems to be down, although the others serve the
clients. It looks the same to the last survivor, which must still report an outage. Only the survivor can
reach the webhook, so a member without contact first reports that, and the rest once that has worked.
"""

from math import inf
from typing import Final, NamedTuple

from lb.alarms.active import ActiveAlarm
from lb.alarms.outbox import DOWN, ReportedAlarm
from lb.cluster.log.status import ClusterStatus
from lb.telemetry.alarm_kinds import ALARMS, TRANSITION_S

DOUBT_S: Final = 60.0  # Enough for a delivery to fail, or for the health checks to pass again.
MOVE_RECENT_S: Final = 120.0  # An older move of an address is not the effect of a member's failure.
ADDRESSES_NAMED_MAX: Final = 4


class _Holding(NamedTuple):
    holder: str
    previous: str = ""
    since: float = -inf


class MemberView:
    """Remembers when this member was cut off, and where the addresses were. Times are monotonic."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_cut_off = False
        self._cut_from = self._cut_until = self._doubt_until = -inf
        self._holdings: dict[str, _Holding] = {}  # By virtual address.

    def update(self, cluster: ClusterStatus, now: float, *, is_delivery_failing: bool) -> None:
        """Take note of the cluster's current state."""
        was_cut_off, self._is_cut_off = self._is_cut_off, cluster.is_cut_off
        if self._is_cut_off and not was_cut_off and now >= self._doubt_until:
            self._cut_from = now
        if self._is_cut_off != was_cut_off or (self._is_cut_off and is_delivery_failing):
            self._doubt_until = now + DOUBT_S
        if self._is_cut_off:
            self._cut_until = now
        else:
            self._track_addresses(cluster, now)

    def doubts(self, alarm: ActiveAlarm, now: float) -> bool:
        """Return whether this member's own loss of contact may be the cause of an alarm."""
        if not self._began_without_contact(alarm):
            return False
        if now < self._doubt_until:
            return True
        if self._is_cut_off:
            return alarm.finding.name == "member-down"  # `no-quorum` names those members.
        # Only a request ends some alarms, and a member without an address gets none.
        holders = {each.holder for each in self._holdings.values()}
        return ALARMS[alarm.finding.name].view == "upstreams" and bool(holders) and self._name not in holders

    def report(self, alarm: ActiveAlarm, now: float) -> ReportedAlarm:
        """Return an alarm in the form that the outbox needs."""
        name, subject, _, detail, *_ = alarm.finding
        lead = ""
        if self._is_cut_off and self._began_without_contact(alarm):
            lead = f"Only {self._name}, which is cut off from the cluster, reports this"
        elif name in ("member-down", "not-ready"):
            lead = self._describe_moves(subject, now)
        is_due = alarm.should_notify(now) and not self.doubts(alarm, now)
        moves = self._describe_moves(self._name, now, after=alarm.started) if name == DOWN else ""
        return ReportedAlarm(name, subject, detail, alarm.since, is_due, lead, moves=moves)

    def _began_without_contact(self, alarm: ActiveAlarm) -> bool:
        name, subject, *_ = alarm.finding
        view = ALARMS[name].view
        needs_network = view == "upstreams" or (view == "cluster" and subject != self._name)
        return (
            needs_network and self._cut_from - TRANSITION_S <= alarm.started <= self._cut_until + TRANSITION_S
        )

    def _track_addresses(self, cluster: ClusterStatus, now: float) -> None:
        holdings = {}
        for each in cluster.virtual_addresses:
            known = self._holdings.get(each.address)
            if len(each.holders) == 1 and (known is None or known.holder not in each.holders):
                known = _Holding(each.holders[0], known.holder if known else "", now)
            if known:
                holdings[each.address] = known
        self._holdings = holdings

    def _describe_moves(self, member: str, now: float, after: float = -inf) -> str:
        moves = [
            f"{address} moved to {each.holder}"
            for address, each in self._holdings.items()
            if each.previous == member and each.since >= after and now - each.since < MOVE_RECENT_S
        ]
        more = len(moves) - ADDRESSES_NAMED_MAX
        return ", ".join(moves[:ADDRESSES_NAMED_MAX]) + (f", and {more} more moved" if more > 0 else "")
