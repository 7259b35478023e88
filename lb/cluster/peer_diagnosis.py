"""
Diagnose an absent member: it is either down, or running but unable to work with this one.

A running member may still vote, so it must not be declared lost. It is therefore probed at its
address over a separate connection, regardless of the state of the persistent peer connection.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from lb.cluster.transport.peers import PeerRefused, PeerTimeout, PeerTransport, PeerUnreachable
from lb.registry import Member

PROBE_TIMEOUT_S = 2.0
TLS_HINT = (
    "check the system clocks, and renew any expired certificate with `lb cluster cert NAME "
    "--ca-dir DIR --renew`"
)
DNS_HINT = "fix DNS resolution, or add the member's address to /etc/hosts"


@dataclass(frozen=True, slots=True)
class ClusterIdAndStore:
    """This instance's cluster ID and, if it uses an external store, the store's URL."""

    cluster: str
    store: str | None


@dataclass(frozen=True, slots=True)
class MemberDiagnosis:
    """
    The diagnosis of a member that is, or may be, running.

    Attributes:
        reason: Why the member is not working with this one. Empty if no problem was found.
        can_vote: The member may still form a quorum with other members.
        stuck: The member will not participate again until an operator intervenes.
    """

    reason: str
    can_vote: bool = True
    stuck: bool = False
    last_seen: tuple[str, int] = ("", 0)  # Cluster ID and latest revision that the member has seen.


async def probe_member(
    peers: PeerTransport, member: Member, local: ClusterIdAndStore
) -> MemberDiagnosis | None:
    """Probe a member's address. Return None if the member appears to be down."""
    try:
        report = await peers.call(member.address, "who", {}, PROBE_TIMEOUT_S)
    except PeerRefused as error:
        hint = f" ({error.hint})" if error.hint else ""
        return MemberDiagnosis(
            f"the member rejects this instance: {error.message}{hint}", can_vote=error.code != "not-admitted"
        )
    except PeerUnreachable as error:
        if error.dns_failed:
            return MemberDiagnosis(f"the member may be running, but {error.message}; {DNS_HINT}")
        return (
            MemberDiagnosis(f"the member is running, but {error.message}; {TLS_HINT}")
            if error.tls_untrusted
            else None
        )
    except PeerTimeout:
        return None
    if report["name"] != member.name:
        return None
    last_seen: list[Any] = report.get("knows") or ["", 0]
    return replace(diagnose_from_report(report, local), last_seen=(last_seen[0], last_seen[1]))


def diagnose_from_report(report: Mapping[str, Any], local: ClusterIdAndStore) -> MemberDiagnosis:
    """Derive a diagnosis from the status that a member reports about itself."""
    if report.get("store") and report["store"] != local.store:
        return MemberDiagnosis(
            f"the cluster state was migrated to {report['store']}: set cluster.store to "
            "that value on "
            "this instance too, and run `lb reload`"
        )
    if problem := report.get("trouble"):
        reason = f"the member is not participating ({problem}); run `lb cluster status` on it for details"
        return MemberDiagnosis(reason, can_vote=False, stuck=True)
    if report.get("group", local.cluster) != local.cluster:
        if report["group"]:
            return MemberDiagnosis(
                f"the member belongs to a different cluster, {report['group']}", can_vote=False
            )
        return MemberDiagnosis(
            "the instance has not joined the cluster; run `lb cluster status` on it for details", False
        )
    return MemberDiagnosis("")


def format_diagnoses(diagnoses: Mapping[str, MemberDiagnosis]) -> str:
    """Format diagnoses as "names: reason", listing members with the same reason together."""
    names: dict[str, list[str]] = {}
    for name, diagnosis in sorted(diagnoses.items()):
        if diagnosis.reason:
            names.setdefault(diagnosis.reason, []).append(name)
    return "; ".join(f"{', '.join(each)}: {reason}" for reason, each in names.items())


def explain_no_quorum(diagnoses: Mapping[str, MemberDiagnosis], voters: Iterable[str]) -> str:
    """Explain a missing leader from the diagnoses. `voters` names all the other voters."""
    text = format_diagnoses(diagnoses)
    if diagnoses and all(diagnosis.stuck for diagnosis in diagnoses.values()):
        text += f"; if this cannot be fixed, run `lb cluster recover --lost {','.join(sorted(voters))}`"
    return text
