"""
Diagnose an absent member: it is either down, or running but unable to work with this one.

A running member may still vote, so it must not be declared lost. It is therefore probed at its
address over a separate connection, regardless of the state of the persistent peer connection.
"""

from collections.abc import Iterable, Mapping
from dataclasses import field, replace

from lb.cluster.membership.calls import GetIdentity, IdentityReport, RegistryVersion
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.handshake import NOT_ADMITTED, REMOVED_MEMBER
from lb.cluster.transport.peers import MALFORMED_REPLY, PeerTransport
from lb.registry.values import Member
from lb.support.fast_dataclass import dataclass
from lb.support.grouped_messages import labelled_lines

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
        is_running: Something has responded at the member's address.
    """

    reason: str
    can_vote: bool = True
    stuck: bool = False
    is_running: bool = True
    last_seen: RegistryVersion = field(default_factory=RegistryVersion)  # The member's newest registry.


async def probe_member(
    peers: PeerTransport, member: Member, local: ClusterIdAndStore
) -> MemberDiagnosis | None:
    """Probe a member's address. Return None if the member appears to be down."""
    try:
        report = await peers.call(member.address, GetIdentity(), PROBE_TIMEOUT_S)
    except PeerRefused as error:
        hint = f" ({error.hint})" if error.hint else ""
        problem = "is running, but" if error.code == MALFORMED_REPLY else "rejects this instance:"
        return MemberDiagnosis(
            f"the member {problem} {error.message}{hint}",
            can_vote=error.code not in (NOT_ADMITTED, REMOVED_MEMBER),
        )
    except PeerUnreachable as error:
        if error.dns_failed:
            reason = f"the member may be running, but {error.message}; {DNS_HINT}"
            return MemberDiagnosis(reason, is_running=False)
        return (
            MemberDiagnosis(f"the member is running, but {error.message}; {TLS_HINT}")
            if error.tls_untrusted
            else None
        )
    except PeerTimeout:
        return None
    if report.name != member.name:
        return None
    diagnosis = diagnose_from_report(report, local)
    if not diagnosis.reason and report.cluster != local.cluster:
        reason = (
            f"the member belongs to a different cluster, {report.cluster}"
            if report.cluster
            else "the instance has not joined the cluster; run `lb cluster status` on it for details"
        )
        diagnosis = MemberDiagnosis(reason, can_vote=False)
    return replace(diagnosis, last_seen=report.last_good)


def diagnose_from_report(report: IdentityReport, local: ClusterIdAndStore) -> MemberDiagnosis:
    """Diagnose a member of this cluster from its own report."""
    if report.store and report.store != local.store:
        return MemberDiagnosis(
            f"the registry was migrated to {report.store}: set cluster.store to that value on "
            "this instance too, and run `lb reload`"
        )
    if report.halted:
        reason = (
            f"the member is not participating ({report.halted}); run `lb cluster status` on it for details"
        )
        return MemberDiagnosis(reason, can_vote=False, stuck=True)
    return MemberDiagnosis("")


def format_diagnoses(diagnoses: Mapping[str, MemberDiagnosis]) -> str:
    """Format diagnoses as "names: reason", listing members with the same reason together."""
    reasons = [(name, each.reason) for name, each in sorted(diagnoses.items()) if each.reason]
    return "; ".join(labelled_lines(reasons))


def explain_no_quorum(diagnoses: Mapping[str, MemberDiagnosis], voters: Iterable[str]) -> str:
    """Explain a missing leader from the diagnoses. `voters` names all the other voters."""
    text = format_diagnoses(diagnoses)
    if diagnoses and all(diagnosis.stuck for diagnosis in diagnoses.values()):
        text += f"; if this cannot be fixed, run `lb cluster recover --lost {','.join(sorted(voters))}`"
    return text
