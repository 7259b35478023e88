"""
Lowers the severity of the problems that no client suffers from, so that real outages stand out.

This module does no I/O. Notifications make the same distinctions, from the members' replies (`impact`).
"""

from collections.abc import Callable, Container, Sequence

from lb.alarms.active import Finding
from lb.alarms.outbox import DOWN
from lb.cluster.log.status import ClusterStatus
from lb.telemetry.alarm_kinds import INFO, WARNING


def lower_severities(
    findings: Sequence[Finding],
    cluster: ClusterStatus,
    own_name: str,
    in_maintenance: Container[str],
    has_clients: Callable[[str], bool],
) -> list[Finding]:
    """
    Return `findings`, with a lower severity for planned work and for an outage that only a standby has.

    Args:
        in_maintenance: The upstreams whose sites are all in maintenance mode.
        has_clients: Returns whether this member's requests to an upstream are failing, or may be.
    """
    is_holder = any(own_name in each.holders for each in cluster.virtual_addresses)
    may_be_spared = not is_holder and any(each.name == DOWN for each in findings)
    spared = _working_elsewhere(cluster) if may_be_spared else set()
    result = []
    for each in findings:
        if each.upstream in in_maintenance:
            result.append(each._replace(text=f"{each.text} (during maintenance)", lowered_to=INFO))
        elif each.name == DOWN and each.subject in spared and not has_clients(each.subject):
            text = f"{each.text} (only here, where no requests fail)"
            result.append(each._replace(text=text, lowered_to=WARNING))
        else:
            result.append(each)
    return result


def _working_elsewhere(cluster: ClusterStatus) -> set[str]:
    """Return the upstreams that another member can use, and that are down on no holder of an address."""
    live = {each.name for each in cluster.members if each.live}
    holders = {name for each in cluster.virtual_addresses for name in each.holders}
    working: set[str] = set()
    down_for_clients: set[str] = set()
    for member, (configured, down) in cluster.upstream_reports.items():
        if member in live:
            working |= set(configured).difference(down)
            down_for_clients.update(down if member in holders else ())
    return working - down_for_clients
