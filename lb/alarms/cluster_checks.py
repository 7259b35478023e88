"""Finds the problems that the cluster status reveals. This module does no I/O."""

from collections.abc import Iterator
from typing import Final

from lb.alarms.active import Finding
from lb.cluster.log.registry_store import DISK_HUNG
from lb.cluster.log.status import ClusterStatus
from lb.support.duration import format_short_duration

CLUSTER: Final = "cluster"  # The subject of an alarm about all members.
# The disk counts as slow if every recent cluster log write took this long. A few ms is normal.
SLOW_S: Final = 0.5
STATE_CAUSES: Final = {
    "forming": "it has not joined yet",
    "removed": "it was removed",
    "damaged": "its copy of the cluster log is damaged",
    "halted": "it has stopped applying the cluster's changes",
}
STATE_HEADLINES: Final = {
    "removed": "REMOVED FROM THE CLUSTER",
    "damaged": "WRITE-AHEAD LOG IS DAMAGED",
    "halted": "STOPPED APPLYING CLUSTER CHANGES",
    "forming": "not joined to the cluster",
}


def cluster_findings(cluster: ClusterStatus, own_name: str) -> Iterator[Finding]:
    """Yield the cluster's problems, as the member `own_name` sees them."""
    if not cluster.is_contacting or cluster.diagnosed:
        yield from _contact_findings(cluster, own_name)
    if cluster.conflict:
        yield Finding("cluster-conflict", CLUSTER, cluster.conflict)
    if cluster.clock_skew:
        yield Finding("clock-skew", CLUSTER, cluster.clock_skew)
    if cluster.disk_problem == DISK_HUNG:
        text = "the disk that holds instance.data_dir does not respond, so changes wait; check the disk"
        yield Finding("disk-slow", own_name, text)
    elif (least := min(cluster.sync_times)) >= SLOW_S:
        text = (
            f"each write to the cluster log takes over {least:.1f} s on this instance, which "
            "delays changes; check the disk, or choose another leader with `lb cluster "
            "transfer-leader`"
        )
        yield Finding("disk-slow", own_name, text)
    # The hash covers expanded sites and built-in plugins, so it is comparable only within one version.
    hashes = {(each.version, each.config_hash) for each in cluster.members if each.config_hash}
    if len(hashes) > len({version for version, _ in hashes}):
        text = "cluster members have different configs; see the CONFIG column of `lb cluster status`"
        yield Finding("configs-differ", CLUSTER, text)


def _contact_findings(cluster: ClusterStatus, own_name: str) -> Iterator[Finding]:
    if cluster.state != "ok" or not cluster.quorum:
        text = f"this instance is not part of a quorum: {cluster.detail or cluster.state}"
        notes = _describe_routing(cluster), "run `lb cluster status` to see what to do"
        yield Finding("no-quorum", own_name, text, _describe_lost_quorum(cluster, own_name), notes=notes)
    if cluster.state in ("ok", "no-quorum"):  # In the other states, it does not poll the members.
        yield from _member_findings(cluster)
        yield from _virtual_address_findings(cluster)


def _describe_routing(cluster: ClusterStatus) -> str:
    if cluster.state == "forming" and not cluster.revision:
        return "not in a cluster yet: routing with the backends in the config file"
    age = format_short_duration(cluster.age_s) if cluster.age_s >= 1 else "less than 1s"
    return (
        f"{STATE_HEADLINES.get(cluster.state, 'NO QUORUM')}: routing with the LAST KNOWN backends,"
        f" last confirmed {age} ago; writes are refused"
    )


def _describe_lost_quorum(cluster: ClusterStatus, own_name: str) -> str:
    if cluster.state in STATE_CAUSES:
        return STATE_CAUSES[cluster.state]
    if cluster.store and not cluster.is_cut_off:
        return "it cannot use the external store"
    if not cluster.unreachable:
        is_stopped = any(each.stopped for each in cluster.members)
        return "too many members are stopped" if is_stopped else "the members have no leader"
    cause = f"it cannot reach {' or '.join(cluster.unreachable)}"
    if held := [each.address for each in cluster.virtual_addresses if own_name in each.holders]:
        cause += f"; it holds {' and '.join(held)}, which an unreachable member may hold too"
    return cause


def _member_findings(cluster: ClusterStatus) -> Iterator[Finding]:
    for each in cluster.members:
        if each.stopped:
            text = f"member {each.name} was stopped; start it, or run `lb cluster remove {each.name}`"
            common = "these members were stopped; start them, or run `lb cluster remove` for each"
            yield Finding("member-stopped", each.name, text, common_text=common)
        elif not each.live and (each.is_unresponsive or each.last_contact_ms is None):
            text = f"member {each.name} does not respond; see `lb cluster status`"
            common = "these members do not respond; see `lb cluster status`"
            yield Finding("member-down", each.name, text, common_text=common)
    yield from missing_member_findings(cluster)


def missing_member_findings(cluster: ClusterStatus) -> Iterator[Finding]:
    """Yield a finding for each instance that is in `cluster.members`, but is not a member."""
    for name, advice in cluster.non_members.items():
        yield Finding("member-missing", name, f"{name}: {advice}", common_text=advice)


def _virtual_address_findings(cluster: ClusterStatus) -> Iterator[Finding]:
    for each in cluster.virtual_addresses:
        if not each.holders:
            detail = f"no answer from {', '.join(each.unknown)}" if each.unknown else ""
            problem = (
                f"no known holder ({detail}), so clients may not"
                if detail
                else "no holder, so clients cannot"
            )
            text = (
                f"the virtual address {each.address} has {problem} reach it; run `systemctl status"
                " keepalived` on each member, and compare its config with `lb cluster keepalived`"
            )
            yield Finding("address-no-holder", each.address, text, detail)
        elif len(each.holders) > 1:
            detail = f"held by {', '.join(each.holders[:-1])} and {each.holders[-1]}"
            text = (
                f"the virtual address {each.address} is {detail}, so connections may be reset; allow VRRP"
                " (IP protocol 112) between the members, and give them the same virtual_router_id;"
                " without multicast, set cluster.unicast_peers, and regenerate keepalived.conf"
            )
            yield Finding("address-several-holders", each.address, text, detail)
