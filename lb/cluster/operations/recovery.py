"""
Disaster recovery: continue after quorum is lost or state is restored from an older copy.

Recovery from one instance's state is refused while other voters could still commit entries.
Whenever the registry may have lost writes, its revision is bumped: see `lb.registry.revision_bump`.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from lb.cluster.log.registry_store import RefusedError
from lb.cluster.member import ClusterMember
from lb.cluster.membership.bootstrap import registry_for_new_cluster
from lb.cluster.membership.calls import StatusReport
from lb.cluster.membership.peer_diagnosis import format_diagnoses, probe_member
from lb.errors import AccordError, error_reason
from lb.registry.state import Registry
from lb.registry.values import Actor


async def force_new_cluster(cluster: ClusterMember, lost: tuple[str, ...], by: Actor) -> dict[str, Any]:
    """
    Start a new single-member cluster from the local registry, like etcd's --force-new-cluster.

    Workers keep serving traffic throughout. `lost` must name all the other voters, and any learners
    that `unconfirmed_learners` returns.

    Raises:
        RefusedError: This instance is not participating, `lost` is wrong, another voter may still
            be able to vote, another survivor has newer data, or the old log cannot be moved aside.
    """
    replica = cluster.replica
    if replica is None or cluster.halted is not None or cluster.identity is None:
        raise RefusedError("conflict", "this instance is not participating in a cluster")
    registry = replica.registry
    if cluster.registry.id == registry.id:
        registry = cluster.registry  # The replica may not know yet that its last entries committed.
    others = {each.name: each for each in registry.members.values() if each.name != cluster.name}
    voters = {name for name, each in others.items() if each.voter}
    if not voters <= set(lost) <= others.keys():
        raise RefusedError(
            "conflict",
            "--lost must list all other voting members of the cluster: "
            f"{', '.join(sorted(voters)) or 'none'}",
        )
    peers, location = cluster.peers, cluster.location
    if lost and peers is None:
        raise RefusedError(
            "conflict",
            "this instance cannot check whether the other voting members are lost, so nothing was changed: "
            f"{cluster.transport_error or 'it is running without a [cluster] section'}",
            "correct the [cluster] section or its certificates, restart this instance, and try again",
        )
    probes = [probe_member(peers, others[name], location) for name in lost] if peers else []
    diagnoses = await asyncio.gather(*probes)
    running = {
        name: diagnosis for name, diagnosis in zip(lost, diagnoses, strict=True) if diagnosis is not None
    }
    if voting := {name: diagnosis for name, diagnosis in running.items() if diagnosis.can_vote}:
        names = f"{', '.join(sorted(voting))} {'is' if len(voting) == 1 else 'are'}"
        raise RefusedError(
            "conflict",
            f"{names} not lost: {format_diagnoses(voting) or 'still responding and able to vote'}",
            "fix the connection between the members; if there is still no quorum, stop all "
            "members but one, recover that one, then remove raft/ from the data_dir of the others "
            "and start them to rejoin",
        )
    await _refuse_if_voters_changed(cluster, registry, lost)
    _refuse_if_behind(registry, cluster.monitor.reports, lost)
    if cluster.replica is not replica:
        hint = "run `lb cluster status` to see the result"
        raise RefusedError("conflict", "another request has just recovered the cluster", hint)
    identity = cluster.identity
    await cluster.stop_replica()
    backup_path = ""
    try:
        backup_path = await asyncio.to_thread(cluster.files.move_log_aside, "lost")
        await cluster.bootstrap.start_new_cluster(registry_for_new_cluster(registry, cluster.wall()))
    except (AccordError, OSError) as error:
        if backup_path:
            await asyncio.to_thread(cluster.files.restore_moved_log, backup_path, identity)
        await cluster.start_replica(identity)
        if isinstance(error, OSError):
            reason = f"cannot move {cluster.files.log_path} aside: {error_reason(error)}"
            raise RefusedError("conflict", reason, "check the disk that holds instance.data_dir") from error
        raise
    alive = {name: diagnosis.reason for name, diagnosis in running.items()}
    result = {"cluster": cluster.registry.id, "revision": cluster.registry.revision}
    return result | ({"alive": alive} if alive else {})


async def _refuse_if_voters_changed(cluster: ClusterMember, registry: Registry, lost: Sequence[str]) -> None:
    """Refuse if learners may have been promoted meanwhile, and so could keep the old cluster running."""
    voters = {each.name for each in registry.members.values() if each.voter}
    if len(voters) == len(registry.members) or voters <= {cluster.name}:
        return  # There is no learner, or no promotion can have happened without this member.
    await cluster.monitor.poll_members()
    if promoted := unknown_voters(registry, cluster.monitor.reports):
        raise RefusedError(
            "conflict",
            "this instance has missed a change of the cluster's voters, so nothing was changed: "
            f"it does not know that {', '.join(promoted)} can vote",
            "run this command on the member with the highest `applied` in `lb cluster status -o json`",
        )
    if silent := unconfirmed_learners(registry, {cluster.name, *cluster.monitor.reports, *lost}):
        raise RefusedError(
            "conflict",
            f"the learners {', '.join(silent)} do not respond, and may have replaced the lost voters and "
            "still have a quorum, so nothing was changed",
            "run `lb cluster status` on them; if they are permanently lost too, repeat this command with "
            f"--lost {','.join([*lost, *silent])}",
        )


def _refuse_if_behind(registry: Registry, reports: Mapping[str, StatusReport], lost: Sequence[str]) -> None:
    """Refuse to discard changes that a surviving member has, and from which it could recover instead."""
    revisions = {
        name: report.identity.last_good.revision
        for name, report in reports.items()
        if name not in lost and report.identity.cluster == registry.id and not report.identity.halted
    }
    newest = max(sorted(revisions), key=revisions.__getitem__, default=None)
    if newest is not None and revisions[newest] > registry.revision:
        raise RefusedError(
            "conflict",
            f"{newest} has changes that this instance lacks (revision {revisions[newest]} instead of "
            f"{registry.revision}), so nothing was changed",
            f"stop this instance and recover on {newest}, or stop {newest} to discard its changes",
        )


def unconfirmed_learners(registry: Registry, accounted_for: Collection[str]) -> list[str]:
    """
    Return the names of the learners that could have become a quorum without this member's knowledge.

    Args:
        accounted_for: The names of the members that respond, or that the operator has declared lost.
    """
    silent = sorted(
        each.name
        for each in registry.members.values()
        if not each.voter and each.role != "learner" and each.name not in accounted_for
    )
    # Moves keep the number of voters, so one learner can have become a quorum only in place of a sole voter.
    has_sole_voter = sum(each.voter for each in registry.members.values()) == 1
    return silent if len(silent) > 1 or has_sole_voter else []


def unknown_voters(registry: Registry, reports: Mapping[str, StatusReport]) -> list[str]:
    """
    Return the names of the members that are learners in `registry`, but have since been promoted.

    A member that is behind `registry` may also believe that it votes, but it has missed its demotion.
    """
    learners = {each.name for each in registry.members.values() if not each.voter}
    return sorted(
        name
        for name, report in reports.items()
        if name in learners and report.has_vote and report.identity.last_good.revision > registry.revision
    )
