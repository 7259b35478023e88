"""
Cluster status, operator commands and peer RPC handlers, available on every instance.

Operations that must run on the leader are in `leader_rpc`.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Literal, cast

from lb.cluster.log.registry_store import (
    DISK_FULL,
    DISK_HUNG,
    DISK_NEARLY_FULL,
    NoQuorum,
    RefusedError,
    UnknownOutcome,
    raise_if_refused,
)
from lb.cluster.log.status import NO_SYNCS, ClusterState, ClusterStatus, MemberStatus, VirtualAddressStatus
from lb.cluster.log.status import Role as RoleName
from lb.cluster.member import ClusterMember
from lb.cluster.membership import calls
from lb.cluster.membership.broken_links import unreached_voters
from lb.cluster.membership.member_identity import MemberStage
from lb.cluster.membership.member_state import LocalMember
from lb.cluster.membership.peer_diagnosis import MemberDiagnosis, explain_no_quorum, format_diagnoses
from lb.cluster.membership.virtual_addresses import find_holders, find_local_addresses
from lb.cluster.operations import recovery
from lb.cluster.operations.host_restorer import HostRestorer
from lb.cluster.operations.leader_rpc import LeaderRpc
from lb.cluster.operations.migration import migrate_registry
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.handshake import PeerIdentity
from lb.cluster.transport.rpc import Done, RpcHandler
from lb.config.values.value_types import NAME
from lb.raft.messages import Role, Status
from lb.registry.members import find_member
from lb.registry.migration import registry_moved_reply
from lb.registry.revision_bump import BumpRevision
from lb.registry.serialize import to_dict
from lb.registry.values import FEATURE_LEVEL, Actor, Member
from lb.support.grouped_messages import sentences
from lb.support.json_types import JsonDict

BOOTSTRAP_TIMEOUT_S = 16.0  # Covers a query to all peers, whose DNS lookups may take 12 s.

Progress = dict[str, calls.ReplicationProgress]  # By member name.

ROLES: Mapping[Role, RoleName] = {
    Role.LEADER: "leader",
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "candidate",
    Role.CANDIDATE: "candidate",
}


class ClusterOperations(LeaderRpc):
    """
    The operations of one `ClusterMember`. They raise the AccordError types defined in `registry_store`.
    """

    def __init__(self, cluster: ClusterMember) -> None:
        super().__init__(cluster)
        self.member: LocalMember = cluster
        self._loop = asyncio.get_running_loop()
        self._current_at = -math.inf
        cluster.monitor.own_status = self._status_report
        self.host_restorer = HostRestorer(cluster, Path(cluster.files.log_path).parent)

    # --- Status -------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """The latest term that this member has seen, or 0 without a replica."""
        replica = self._cluster.replica
        return replica.term if replica else 0

    def status(self) -> ClusterStatus:
        """Return this instance's view of the cluster. Call only on the event loop's thread."""
        cluster, replica = self._cluster, self._cluster.replica
        registry, reports = cluster.registry, cluster.monitor.reports
        state, detail = self._state_and_detail()
        leader = registry.members.get(cluster.leader)
        status = replica.status() if replica else None
        cluster_status = ClusterStatus(
            id=registry.id,
            role=self._role(),
            leader=leader.name if leader else "",
            term=self.term,
            revision=registry.revision,
            commit=status.commit if status else 0,
            applied=status.applied if status else 0,
            quorum=self._has_quorum(),
            state=state,
            waiting_for=cluster.bootstrap.waiting.awaited,
            members=self._member_statuses(),
            detail=detail,
            diagnosed=state == "no-quorum" and bool(self._cause_of_no_quorum()),
            age_s=self._registry_age_s(),
            leader_changes=cluster.leader_logger.changes,
            sync_times=replica.sync_times if replica else NO_SYNCS,
            store=cluster.store_url or "",
            downgrade_window_s=tasks.downgrade_window_left_s() if (tasks := cluster.leader_tasks) else 0.0,
            conflict=self._describe_conflicts(),
            clock_skew=cluster.monitor.clock_skew,
            disk_problem=self._disk_problem(),
            alarm_subjects={name: each.instance.alarm_subjects for name, each in reports.items()},
            alarm_starts={name: each.instance.alarm_starts for name, each in reports.items()},
            upstream_reports={
                name: (each.instance.upstreams, each.instance.down_upstreams)
                for name, each in reports.items()
                if each.instance.down_upstreams is not None
            },
            backend_streaks=self._backend_streaks(),
            standalone=cluster.config() is None and len(registry.members) <= 1,
            stuck=self._stuck_member_reasons(),
            non_members=cluster.monitor.non_members,
            broken_links=cluster.monitor.broken_links.found,
            virtual_addresses=self._virtual_addresses(),
            is_contacting=cluster.monitor.is_contacting
            and len(registry.members) > 1
            and state in ("ok", "no-quorum"),
        )
        lost = ""
        if state in ("ok", "no-quorum"):
            automatic = {each.name for each in registry.members.values() if each.role == "auto"}
            lost = _describe_unavailable_members(cluster_status, cluster.monitor.diagnoses, automatic)
        roles = _describe_unwanted_votes(registry.members.values()) if state == "ok" else ""
        degradation = (lost, roles, self._disk_full_warning()) if state == "ok" else ()
        return replace(
            cluster_status,
            detail="; ".join(filter(None, (lost, roles, detail))),
            degradation="; ".join(filter(None, degradation)),
        )

    def _virtual_addresses(self) -> tuple[VirtualAddressStatus, ...]:
        cluster, config = self._cluster, self._cluster.config()
        if config is None or not config.virtual_addresses:
            return ()
        names = [each.name for each in cluster.registry.members.values()] or list(config.members)
        answers: dict[str, dict[str, bool]] = {name: {} for name in names}
        answers |= {name: each.virtual_addresses for name, each in cluster.monitor.reports.items()}
        answers[cluster.name] = find_local_addresses(config.virtual_addresses)
        return tuple(find_holders(address, answers) for address in config.virtual_addresses)

    def _state_and_detail(self) -> tuple[ClusterState, str]:
        cluster = self._cluster
        if cluster.halted is not None:
            return cast(ClusterState, cluster.halted.state), cluster.halted.detail
        if cluster.replica is None:
            return "forming", cluster.transport_error or cluster.bootstrap.waiting.reason
        if cluster.replica.store_error:
            return "no-quorum", cluster.replica.store_error
        if not self._has_quorum():
            detail = self._cause_of_no_quorum()
            return "no-quorum", f"no cluster leader is reachable{detail and f': {detail}'}"
        details = self._describe_conflicts(), self._disk_full_warning(), cluster.monitor.clock_skew
        return "ok", "; ".join(filter(None, details))

    def _describe_conflicts(self) -> str:
        cluster = self._cluster
        copies = cluster.peers.duplicates.describe_recent() if cluster.peers else ""
        others, moved = cluster.monitor, ""
        if cluster.registry.migrated_to and (refusal := registry_moved_reply(cluster.registry).refusal):
            moved = f"{refusal.detail}, so this instance rejects changes: {refusal.hint}"
        return "; ".join(filter(None, (moved, others.mismatch, others.foreign_instance, copies)))

    def _backend_streaks(self) -> dict[str, Counter[str]]:
        sums: dict[str, Counter[str]] = {}
        for report in self._cluster.monitor.reports.values():
            for symptom, lengths in report.instance.backend_streaks.items():
                sums.setdefault(symptom, Counter()).update(lengths)
        return sums

    def _cause_of_no_quorum(self) -> str:
        """Return the cause and its remedy, or an empty string if the other members are merely silent."""
        cluster, monitor = self._cluster, self._cluster.monitor
        voters = {each.name for each in cluster.registry.members.values() if each.voter}
        return (
            cluster.transport_error
            or monitor.foreign_instance
            or explain_no_quorum(monitor.diagnoses, voters - {cluster.name})
            or (cluster.replica.log_conflict if cluster.replica else "")
            or monitor.mismatch
        )

    def _role(self) -> RoleName:
        cluster, replica = self._cluster, self._cluster.replica
        if cluster.halted is not None:
            return "removed" if cluster.halted.state == "removed" else "damaged"
        if replica is None:
            return "forming"
        status = replica.status()
        is_learner = status.role is Role.FOLLOWER and replica.id not in status.conf.voters
        return "learner" if is_learner else ROLES[status.role]

    def _has_quorum(self) -> bool:
        replica = self._cluster.replica
        return replica is not None and replica.has_quorum

    def _stuck_member_reasons(self) -> dict[str, str]:
        """Return the reasons, by name, of members that have stopped or cannot write to disk."""
        return {name: reason for name, *each in self._problems() if (reason := _unavailable_reason(*each))}

    def _disk_full_warning(self) -> str:
        """Warn about members whose disk is nearly full, which has no other early symptom."""
        names = ", ".join(name for name, _, disk in self._problems() if disk == DISK_NEARLY_FULL)
        reason = (
            "the disk of instance.data_dir is nearly full; free some space, or changes will soon be rejected"
        )
        return f"{names}: {reason}" if names else ""

    def _problems(self) -> list[tuple[str, str, str]]:
        """Return the name, halted state and disk problem of each member that reports, sorted by name."""
        cluster, reports = self._cluster, self._cluster.monitor.reports
        found = {name: (each.identity.halted, each.disk_problem) for name, each in reports.items()}
        found[cluster.name] = cluster.halted.state if cluster.halted else "", self._disk_problem()
        return [(name, *found[name]) for name in sorted(found)]

    def _disk_problem(self) -> str:
        return self._cluster.replica.disk_problem if self._cluster.replica else ""

    def _registry_age_s(self) -> float:
        """Return the seconds since the registry in use was last known to be current."""
        if self._cluster.replica is not None:
            self._current_at = max(self._current_at, self._cluster.replica.last_known_current_at)
        return round(self._loop.time() - max(self._current_at, self._cluster.active.stored_at), 3)

    def _member_statuses(self) -> tuple[MemberStatus, ...]:
        replica = self._cluster.replica
        members = sorted(self._cluster.registry.members.values(), key=lambda each: each.name)
        if replica is None:
            return tuple(map(_base_member_status, members))
        status = replica.status()
        progress = self.replication_progress() if replica.is_leader else self._progress_from_leader()
        stopped = self._cluster.stopped_members()
        return tuple(self._member_status(each, status, progress, stopped) for each in members)

    def _member_status(
        self, member: Member, status: Status, progress: Progress, stopped: set[str]
    ) -> MemberStatus:
        report = self._cluster.monitor.reports.get(member.name)
        if member.id == status.id:
            instance, known = self._cluster.own_report(), calls.ReplicationProgress(status.stable, 0)
            zone = self._cluster.zone()
        else:
            instance = report.instance if report else calls.InstanceReport()
            known = progress.get(member.name, calls.ReplicationProgress())
            zone = report.zone if report else member.zone  # An external store records no zones.
        is_stopped = member.name in stopped  # Its last report may still be there.
        # Use the more recent of the leader's contact with the member and this instance's.
        contacts = known.last_contact_ms, self._last_contact_ms(member.id)
        return replace(
            _base_member_status(member),
            match=known.match,
            lag=None if known.match is None else max(status.commit - known.match, 0),
            last_contact_ms=min((ago for ago in contacts if ago is not None), default=None),
            version=instance.version,
            uptime_s=instance.uptime_s,
            config_hash=instance.config_hash,
            live=member.id == status.id or (report is not None and not is_stopped),
            stopped=is_stopped,
            alarms=instance.alarms,
            zone=zone,
        )

    def _last_contact_ms(self, member: int) -> int | None:
        """Return the milliseconds since contact with a member. Followers exchange only pings."""
        replica, peers = self._cluster.replica, self._cluster.peers
        peer = peers.connected_peer(member) if peers is not None else None
        contacts = [] if peer is None else [peer.last_contact]
        if replica is not None and member in replica.last_contact:
            contacts.append(replica.last_contact[member])
        elif replica is not None and replica.is_leader:
            contacts.append(replica.role_changed_at)
        return round((self._loop.time() - max(contacts)) * 1000) if contacts else None

    def replication_progress(self) -> Progress:
        """Return each member's match index and milliseconds since contact. Empty on a follower."""
        replica = self._cluster.replica
        if replica is None or not replica.is_leader:
            return {}
        status = replica.status()
        found: Progress = {}
        for id_, peer in status.peers.items():
            member = self._cluster.registry.members.get(id_)
            if member is not None:
                # A new leader starts at 0, which says nothing about a member that has not responded since.
                is_known = replica.has_embedded_log and (peer.match > 0 or peer.recent_active)
                match = peer.match if is_known else None
                found[member.name] = calls.ReplicationProgress(match, self._last_contact_ms(id_))
        found[self._cluster.name] = calls.ReplicationProgress(status.stable, 0)
        return found

    def _progress_from_leader(self) -> Progress:
        return next((each.progress for each in self._cluster.monitor.reports.values() if each.progress), {})

    # --- Operator commands --------------------------------------------------------------------

    async def read_barrier(self) -> None:
        """Wait until the local registry includes all writes committed before this call."""
        await self._cluster.require_replica().read_barrier()

    async def add_member(self, name: str, address: str, by: Actor) -> JsonDict:
        """Invite a waiting instance, which then sends its own join request to the leader."""
        cluster = self._cluster
        self._require_embedded_log("add")
        cluster.require_replica()
        known = find_member(cluster.registry, name)
        if known is not None and known.address == address:
            return {"revision": cluster.registry.revision, "member": name, "state": "member"}
        if known is not None:
            raise RefusedError(
                "name-taken",
                f"the cluster already has a member {name} at {known.address}",
                "remove that member first, or give the new instance a different instance.name",
            )
        leader = cluster.registry.members.get(cluster.leader)
        if cluster.peers is None or leader is None:
            raise NoQuorum("the cluster currently has no leader", "try again in a moment")
        try:
            report = await cluster.peers.call(address, calls.Invite(leader.address), BOOTSTRAP_TIMEOUT_S)
        except (PeerUnreachable, PeerTimeout) as error:
            raise RefusedError(
                "not-found",
                f"no instance that can join is responding at {address}: {error.message}",
                f'start an instance at that address with instance.name = "{name}" and cluster.join = '
                f'["{leader.address}"]',
            ) from None
        except PeerRefused as error:
            raise RefusedError(error.code, error.message, error.hint) from None
        if report.name != name:
            raise RefusedError("conflict", f'the instance at {address} has a different name, "{report.name}"')
        return {"revision": cluster.registry.revision, "member": name, "state": "joining"}

    async def remove_member(self, name: str, by: Actor, *, force: bool) -> JsonDict:
        """
        Remove a member. A leader first transfers leadership, as it cannot report its own removal.
        """
        if self.status().leader == name and len(self._cluster.registry.members) > 1:
            await self.call_leader(calls.TransferLeadership(None, by))
            # The removal can be forwarded only once this instance knows the new leader.
            await self._cluster.wait_until(lambda: self.status().leader not in ("", name), 1.0)
        try:
            return {"revision": (await self.call_leader(calls.RemoveMember(name, force, by))).revision}
        except UnknownOutcome:
            cluster = self._cluster
            if name == cluster.name and await cluster.wait_until(lambda: cluster.halted is not None, 1.0):
                # This member was removed, and was disconnected before the response arrived.
                return {"revision": cluster.registry.revision}
            raise

    async def bootstrap(self, by: Actor) -> JsonDict:
        """Bootstrap the cluster without waiting for all listed members to respond."""
        cluster = self._cluster
        self._require_embedded_log("bootstrap")
        if cluster.replica is not None or cluster.halted is not None:
            raise RefusedError("conflict", "this instance already belongs to a cluster")
        if cluster.transport_error:
            raise RefusedError("conflict", f"cannot bootstrap the cluster: {cluster.transport_error}")
        if not await cluster.bootstrap.force_bootstrap(BOOTSTRAP_TIMEOUT_S):
            waiting = cluster.bootstrap.waiting
            reason = waiting.reason or f"waiting for {', '.join(waiting.awaited)}"
            raise RefusedError("conflict", f"cannot bootstrap the cluster: {reason}")
        return {"cluster": cluster.registry.id, "revision": cluster.registry.revision}

    async def recover(self, lost: tuple[str, ...], by: Actor) -> JsonDict:
        """Start a new single-member cluster from the local registry; see `recovery`."""
        self._require_embedded_log("recover")
        # Shield recovery from the caller's cancellation: stopping halfway would leave no cluster.
        task = self._loop.create_task(recovery.force_new_cluster(self._cluster, lost, by))
        self._cluster.recovery = task
        return await asyncio.shield(task)

    async def bump_revision(self, by: Actor, idempotency_key: str) -> JsonDict:
        """Bump the revision, after a restore from an older state that no member could detect."""
        command = BumpRevision(by=by, at=self._cluster.wall(), idempotency_key=idempotency_key)
        reply = await self._cluster.propose(command)
        raise_if_refused(reply)
        return {"revision": reply.revision}

    async def migrate(self, to: str, by: Actor, password: str = "") -> JsonDict:
        """Migrate the registry to another location; see `migration.migrate_registry`."""
        return await migrate_registry(self._cluster, to, by, password)

    def _require_embedded_log(self, command: str) -> None:
        """Reject `command` if the cluster uses an external store."""
        if self._cluster.store_url is not None:
            raise RefusedError(
                "unsupported-with-store",
                f"`lb cluster {command}` requires the built-in cluster log, but this cluster uses an "
                "external store",
                "see docs/reference/cluster.md#external-stores for what to do instead",
            )

    def backup(self) -> JsonDict:
        return to_dict(self._cluster.registry)

    # --- Peer RPCs ----------------------------------------------------------------------------

    def rpc_handlers(self) -> list[RpcHandler]:
        """Return the handlers for the calls in `calls`."""
        return [
            calls.GetIdentity.handled_by(self._handle_identity),
            RpcHandler(calls.GetStatus, self._handle_status),
            calls.GetMembers.handled_by(self._handle_members),
            RpcHandler(calls.ReportStatus, self._handle_status_change),
            RpcHandler(calls.AnnounceStop, self._handle_stop),
            calls.CheckLinks.handled_by(self._cluster.monitor.check_links),
            RpcHandler(calls.Invite, self._handle_invite),
            RpcHandler(calls.Join, self._handle_join),
            *self._leader_handlers,
        ]

    async def _handle_identity(self, _: calls.GetIdentity) -> calls.IdentityReport:
        return self._identity_report()

    async def _handle_members(self, _: calls.GetMembers) -> calls.KnownMembers:
        names, replica = self._cluster.directory.names(), self._cluster.replica
        members = tuple(calls.MemberContact(member, name, "") for member, name in names.items())
        return calls.KnownMembers(members, participating=replica is not None and replica.running)

    async def _handle_status(self, request: calls.GetStatus, claim: PeerIdentity) -> calls.StatusReport:
        return self._cluster.monitor.answer_status(claim.member, request)

    async def _handle_status_change(self, request: calls.ReportStatus, claim: PeerIdentity) -> Done:
        self._cluster.monitor.on_status_change(claim.member, request.report)
        return Done()

    def _status_report(self, virtual_addresses: Collection[str]) -> calls.StatusReport:
        cluster, config, replica = self._cluster, self._cluster.config(), self._cluster.replica
        own = cluster.own_member_report()
        return calls.StatusReport(
            identity=self._identity_report(),
            instance=cluster.own_report(),
            wall_time=cluster.wall(),
            voter=own.voter,
            zone=own.zone,
            listed=own.listed,
            election=config.election if config else None,
            disk_problem=self._disk_problem(),
            participating_s=cluster.leader_tasks.up_s if cluster.leader_tasks else 0.0,
            progress=self.replication_progress(),
            log_id=cluster.monitor.divergence.log,
            registry_hashes=cluster.monitor.divergence.export_hashes(),
            stops=dict(cluster.stops.records),
            virtual_addresses=find_local_addresses(virtual_addresses),
            unreached_voters=unreached_voters(
                cluster.name, cluster.monitor.voter_names(), cluster.monitor.reports
            ),
            has_vote=replica is not None and replica.running and replica.id in replica.status().conf.voters,
        )

    async def _handle_stop(self, _: calls.AnnounceStop, claim: PeerIdentity) -> Done:
        if (peers := self._cluster.peers) and (peer := peers.connected.get(claim.member)):
            self._cluster.stops.on_stop(claim.member, peer.boot_id)
        return Done()

    def _identity_report(self) -> calls.IdentityReport:
        cluster, replica = self._cluster, self._cluster.replica
        leader = cluster.registry.members.get(cluster.leader)
        leader_address = leader.address if leader else ""
        identity = cluster.identity  # Reported even if the member is not participating.
        return calls.IdentityReport(
            name=cluster.name,
            cluster=identity.cluster
            if identity and identity.stage is MemberStage.MEMBER and not cluster.has_migrated_from_store
            else "",
            leader_address=cluster.address if replica and replica.is_leader else leader_address,
            last_good=calls.RegistryVersion(cluster.registry.id, cluster.registry.revision),
            feature_level=FEATURE_LEVEL,
            halted=cluster.halted.state if cluster.halted else "",
            store=(cluster.store_url or "") if replica and not replica.has_embedded_log else "",
            ballot=cluster.bootstrap.ballot,
        )

    async def _handle_join(self, request: calls.Join, claim: PeerIdentity) -> calls.Joined:
        self._require_embedded_log("add")
        replica, leader_tasks = self.require_leader()
        name, now = claim.name, replica.registry
        if not NAME.fullmatch(name):  # For example, the wildcard in a certificate.
            raise RefusedError("bad-request", f'"{name}" is not a valid name for a cluster member')
        if request.former_member in now.removed_members:
            raise RefusedError("removed", f"{name} was removed from the cluster before its upgrade")
        if claim.feature_level < now.feature_level:
            raise RefusedError(
                "needs-upgrade",
                f"{name} supports feature level {claim.feature_level}, but this cluster requires "
                f"level {now.feature_level}",
                f"upgrade {name} to the version that the other members run",
            )
        by = Actor(member=name, source="cluster")
        changed = replace(next(iter(now.members.values())).changed, by=by)
        await leader_tasks.add_learner(
            Member(request.member, name, request.address, voter=False, changed=changed), by
        )
        members = replica.registry.members.values()
        contacts = tuple(calls.MemberContact(each.id, each.name, each.address) for each in members)
        return calls.Joined(replica.registry.id, contacts)

    async def _handle_invite(self, request: calls.Invite, claim: PeerIdentity) -> calls.IdentityReport:
        cluster = self._cluster
        if cluster.replica is not None or cluster.halted is not None:
            raise RefusedError("conflict", f"{cluster.name} already belongs to a cluster")
        cluster.bootstrap.accept_invitation(claim.name, request.leader_address)
        return self._identity_report()


def _base_member_status(member: Member) -> MemberStatus:
    """Return a member's status with only the fields that the registry supplies."""
    role: Literal["voter", "learner"] = "voter" if member.voter else "learner"
    listed = member.listed if member.role else None
    return MemberStatus(member.name, member.address, role, member.id, zone=member.zone, listed=listed)


def _unavailable_reason(halted: str, disk_problem: str) -> str:
    """Return why a running member is unavailable according to its report, or an empty string."""
    if halted:
        return f"is not participating ({halted}); run `lb cluster status` on it for details"
    if disk_problem == DISK_HUNG:
        return "cannot apply changes until the disk of its instance.data_dir responds again"
    if disk_problem == DISK_FULL:
        return "cannot apply changes until the disk of its instance.data_dir has free space"
    return ""


def _describe_unwanted_votes(members: Iterable[Member]) -> str:
    """Describe the voters whose role has been changed to "learner", which does not demote them."""
    names = sorted(each.name for each in members if each.voter and each.role == "learner")
    if not names:
        return ""
    return (
        f'{", ".join(names)}: still voting despite cluster.role = "learner", so no learner takes the vote '
        f"after a failure; set the role back, or run `lb cluster remove {names[0]}` and let the instance "
        "join again with an empty data directory"
    )


def _describe_unavailable_members(
    status: ClusterStatus, diagnoses: Mapping[str, MemberDiagnosis], automatic: Container[str] = ()
) -> str:
    """
    Describe the unavailable members, the remaining failure tolerance, the other effects and the remedy.

    `automatic` names the members with the role "auto", between which the leader moves votes.
    """
    found = []
    if status.quorum:  # Without a quorum, `lb cluster status` gives fuller advice.
        found.append(format_diagnoses(diagnoses))
        absent = [each for each in status.members if each.is_absent and each.name not in diagnoses]
        for role, is_stopped in product(("voter", "learner"), (False, True)):
            if names := [each.name for each in absent if (each.role, each.stopped) == (role, is_stopped)]:
                state, remedy = ("stopped", "start") if is_stopped else ("unresponsive", "restart")
                if role == "voter":
                    state += f", and {_describe_tolerance(status, names, automatic)}"
                if not is_stopped:
                    state += "; meanwhile, deploys and commands with --wait exit with status 11"
                found.append(
                    f"{', '.join(names)}: {state}; {remedy} the member or, if it is permanently gone, run "
                    f"`lb cluster remove {names[0]}`"
                )
    if links := ", and ".join(f"between {one} and {other}" for one, other in status.broken_links):
        found.append(
            f"the connection fails {links}, so {_describe_tolerance(status, (), automatic)};"
            " allow connections between the cluster addresses of all members"
        )
    found += sentences((name, reason) for name, reason in status.stuck.items() if name not in diagnoses)
    return "; ".join(filter(None, found))


def _describe_tolerance(status: ClusterStatus, absent: Iterable[str], automatic: Container[str]) -> str:
    """Describe how many more voters can fail while the voters `absent` are unavailable."""
    more = f"only {status.failure_tolerance} more" if status.failure_tolerance else "no more"
    learners = [each.name for each in status.members if each.role == "learner" and not each.is_absent]
    has_spare = any(name in automatic and name not in status.stuck for name in learners)
    is_replaceable = has_spare and any(name in automatic for name in absent)
    until = " until a learner takes the vote, after about a minute" if is_replaceable else ""
    return f"the cluster can lose {more} of its voters{until}"
