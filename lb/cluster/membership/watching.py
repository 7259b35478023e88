"""
Decides which members this one watches closely, and which it leaves to the leader. This module does no I/O.

The leader watches every member, every member watches the leader, and the voters watch each other: they
ping twice a second, and poll each other's status every two seconds. Any other member is *quiet* for as
long as the leader is in contact with it. It is polled rarely, and sends its status when that changes.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from lb.cluster.membership.calls import ReplicationProgress, StatusReport
from lb.registry.values import Member

IN_CONTACT_S: Final = 1.0  # A member that is watched is heard from at least twice in this time.
QUIET_POLL_INTERVAL_S: Final = 10.0


def loosely_watched(members: Mapping[int, Member], own_id: int) -> Iterator[Member]:
    """Yield the members that may be quiet to this one. The relation is symmetric."""
    own = members.get(own_id)
    is_voter = own is not None and own.voter
    return (each for each in members.values() if each.id != own_id and not (is_voter and each.voter))


def quiet_members(
    members: Mapping[int, Member], own_id: int, leader: int, progress: Mapping[str, ReplicationProgress]
) -> frozenset[int]:
    """Return the IDs of the members that are quiet. `progress` is from the leader's latest report."""
    if leader == own_id:
        return frozenset()
    in_contact = {
        name
        for name, each in progress.items()
        if each.last_contact_ms is not None and each.last_contact_ms <= IN_CONTACT_S * 1000
    }
    return frozenset(each.id for each in loosely_watched(members, own_id) if each.name in in_contact) - {
        leader
    }


def aged(report: StatusReport, seconds: float) -> StatusReport:
    """Return the report that a member would send `seconds` later if nothing had changed."""
    uptime_s = report.instance.uptime_s
    return replace(
        report,
        instance=replace(
            report.instance, uptime_s=None if uptime_s is None else round(uptime_s + seconds, 1)
        ),
        wall_time=report.wall_time + seconds,
        participating_s=report.participating_s and report.participating_s + seconds,
    )


def without_times(report: StatusReport) -> StatusReport:
    """Return the part of a report that stays the same while nothing happens."""
    return replace(
        report,
        instance=replace(report.instance, uptime_s=None),
        wall_time=0.0,
        participating_s=0.0,
        progress=dict.fromkeys(report.progress, ReplicationProgress()),
    )
