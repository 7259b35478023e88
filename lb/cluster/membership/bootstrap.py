"""
Cluster formation: decide whether this instance bootstraps a cluster or joins an existing one.

One rule covers simultaneous and staggered starts, and missing, replaced or wiped machines. An
instance without a log queries every address in its config file. If any of them belongs to a
cluster, the instance joins that cluster. Only after every listed member has reported that it has no
cluster does one of them bootstrap: the one with the newest last good registry, or else the one
whose name sorts first. This avoids creating a second cluster while a member of the first is
unreachable. An operator can stop the wait with `lb cluster bootstrap`.

`decide_join_or_bootstrap` implements the rule as a pure function. `Bootstrap` sends the queries and
stores the result. It stops once the instance is a member, and traffic never waits for it.
"""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from lb.cluster.conversion.election import Ballot, successor_id
from lb.cluster.log.feature_level import common_feature_level
from lb.cluster.log.registry_store import RefusedError
from lb.cluster.membership.calls import GetIdentity, IdentityReport, Join
from lb.cluster.membership.member_directory import MemberDirectory
from lb.cluster.membership.member_identity import MemberIdentity, MemberStage, new_cluster_id, new_member_id
from lb.cluster.membership.member_state import MemberState
from lb.cluster.transport.backoff import longest_retry_delay
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.handshake import NOT_ADMITTED, REMOVED_MEMBER
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.errors import AccordError, OperatorError
from lb.model import ElectionAlgorithm
from lb.registry.revision_bump import revision_above_any_issued
from lb.registry.state import Registry
from lb.registry.values import FEATURE_LEVEL, Actor, ChangeStamp, Member
from lb.support.fast_dataclass import dataclass
from lb.support.waiters import Waiters


@dataclass(frozen=True, slots=True)
class JoinCluster:
    """Decision: send a join request for `cluster` to the address `leader`."""

    cluster: str
    leader: str


@dataclass(frozen=True, slots=True)
class CreateCluster:
    """Decision: bootstrap a new cluster."""


@dataclass(frozen=True, slots=True)
class WaitForPeers:
    """
    Decision: retry later. `awaited` lists the awaited instances, and `reason` adds any detail.
    """

    awaited: tuple[str, ...] = ()
    reason: str = ""


Decision = JoinCluster | CreateCluster | WaitForPeers


def decide_join_or_bootstrap(
    own_name: str,
    listed: Mapping[str, str],
    others: tuple[str, ...],
    replies: Mapping[str, IdentityReport],
    revision: int = 0,
) -> Decision:
    """
    Decide whether to join, bootstrap or wait.

    Args:
        own_name: This instance's name.
        listed: The initial members' addresses by name (`cluster.members`), including `own_name`.
        others: Addresses of a running cluster (`cluster.join`).
        replies: Responses by address. Instances that did not respond are omitted.
        revision: The revision of this instance's last good registry.
    """
    cluster_ids = {reply.cluster for reply in replies.values() if reply.cluster}
    if len(cluster_ids) > 1:
        where = ", ".join(
            f"{reply.name} ({address}) is in cluster {reply.cluster}"
            for address, reply in sorted(replies.items())
            if reply.cluster
        )
        return WaitForPeers(
            reason=f"found two separate clusters: {where}; choose one to keep, then stop each member "
            "of the other, remove raft/ from its data_dir, and start it again"
        )
    if cluster_ids:
        cluster = cluster_ids.pop()
        leaders = sorted({each.leader_address for each in replies.values() if each.cluster == cluster} - {""})
        if leaders:
            return JoinCluster(cluster, leaders[0])
        reason = (
            "the cluster currently has no leader; run `lb cluster status` on one of its members for advice"
        )
        return WaitForPeers(("the cluster leader",), reason)
    if converted := sorted({reply.name for reply in replies.values() if reply.ballot}):
        return WaitForPeers(tuple(converted), "they are forming the cluster again after an upgrade")
    return _decide_bootstrap(own_name, listed, others, replies, revision)


def _decide_bootstrap(
    own_name: str,
    listed: Mapping[str, str],
    others: tuple[str, ...],
    replies: Mapping[str, IdentityReport],
    revision: int,
) -> Decision:
    """Decide whether to bootstrap, given that no responding instance belongs to a cluster."""
    if own_name not in listed:
        if listed:
            return WaitForPeers(
                tuple(listed),
                f'"{own_name}" is not listed in cluster.members, so it can only join an existing cluster',
            )
        return WaitForPeers(others, "none of these instances is in a cluster yet")
    missing = []
    for name, address in sorted(listed.items()):
        reply = replies.get(address)
        if name != own_name and reply is None:
            missing.append(name)
        elif name != own_name and reply is not None and reply.name != name:
            reason = f'expected "{name}" at {address}, but that instance is named "{reply.name}"'
            return WaitForPeers((name,), reason)
    if missing:
        return WaitForPeers(tuple(missing))
    # If all logs were lost, the member with the highest revision bootstraps. Ties go to the name
    # that sorts first.
    revisions = {name: replies[at].last_good.revision for name, at in listed.items() if name != own_name}
    first = min(listed, key=lambda name: (-(revisions | {own_name: revision})[name], name))
    if first == own_name:
        return CreateCluster()
    return WaitForPeers((first,), f'"{first}" is responsible for bootstrapping the cluster')


log = logging.getLogger(__name__)

QUERY_TIMEOUT_S = 2.0  # Timeout of one `GetIdentity` call.
QUERY_INTERVAL_S = 0.5  # Seconds between attempts. With many addresses, it grows after each one.
JOIN_TIMEOUT_S = 15.0  # A join may have to commit two membership changes.
JOINING = "a cluster already exists, and this instance is joining it"
DEFAULT_ELECTION: ElectionAlgorithm = "paxos"  # Default election algorithm of a new cluster.


class BootstrapHost(MemberState, Protocol):
    """The part of `ClusterMember` that `Bootstrap` uses."""

    bootstrap: Bootstrap  # The active bootstrap. One that has been replaced must stop.
    directory: MemberDirectory

    async def start_replica(self, identity: MemberIdentity, *, is_restart: bool = False) -> bool:
        """Open the embedded log and start a replica as `identity`."""


class Bootstrap:
    """Bootstraps or joins a cluster. Disaster recovery also uses it to bootstrap again."""

    def __init__(self, cluster: BootstrapHost) -> None:
        self.waiting = WaitForPeers()
        self.has_found_cluster = False  # A member has responded, or a join began before a restart.
        self.initial_peers: dict[int, tuple[str, str]] = {}  # The names and addresses in the reply to `Join`.
        self._retry_now = asyncio.Event()  # Set when an operator is waiting for the next attempt.
        self._forced = False  # An operator asked to bootstrap without the missing members.
        self._decisions = 0  # How many attempts have decided whether to bootstrap.
        self._waiters = Waiters()
        self._invited_by = ""  # The leader address received in an invitation.
        self._configured_replies = 0  # How many configured addresses responded to the last queries.
        self._query_errors: dict[str, str] = {}  # The error of each failed query, by address.
        self._other_versions: set[str] = set()  # The addresses whose last reply refused our protocol.
        self._cluster = cluster

    @property
    def ballot(self) -> Ballot | None:
        """This instance's part in forming a cluster from converted logs; see `ConvertedBootstrap`."""
        return None

    async def bootstrap(self, stored: Registry | None, level: int = 0) -> None:
        """
        Bootstrap a single-member cluster.

        Args:
            stored: The last good registry to start from, or None to start empty.
            level: For an empty start, the feature level that all expected members support, or 0 if
                none are expected. A higher level would prevent them from joining.
        """
        if stored is None:
            config = self._cluster.config()
            rule = (config.election if config else None) or DEFAULT_ELECTION
            await self.start_new_cluster(
                Registry(id=new_cluster_id(), feature_level=level or FEATURE_LEVEL, election=rule)
            )
        else:
            registry = registry_for_new_cluster(stored, self._cluster.wall())
            if ballot := self.ballot:
                registry = replace(registry, id=successor_id(ballot.cluster, registry.id))
            else:
                log.warning(
                    "the cluster log is missing: bootstrapping again from this instance's "
                    "saved copy of the registry (last-good.json)"
                )
            await self.start_new_cluster(registry)

    async def force_bootstrap(self, seconds: float) -> bool:
        """Bootstrap without waiting for missing members. Return False if the next attempt does not."""
        self._forced, before = True, self._decisions
        self._retry_now.set()
        try:
            await self._waiters.wait_until(lambda: self._decisions > before, seconds)
            return self._cluster.replica is not None
        finally:
            self._forced = False  # Do not bootstrap after the operator has seen the command fail.

    async def wait_for_first_decision(self, seconds: float) -> None:
        """Wait up to `seconds` until the other instances have been queried once."""
        await self._waiters.wait_until(lambda: self._decisions > 0, seconds)

    def warn_if_election_differs(self) -> None:
        """Warn if the configured election algorithm differs from the one the cluster uses."""
        config, registry = self._cluster.config(), self._cluster.registry
        configured = config.election if config else None
        if configured not in (None, registry.election) and registry.members:
            log.warning(
                'cluster.election is "%s" in the config file, but the cluster uses "%s": the '
                "algorithm changes once the config files of all members agree",
                configured,
                registry.election,
            )

    def accept_invitation(self, inviter: str, leader: str) -> None:
        """
        Add the address `leader` to those that are queried, at the request of the instance `inviter`.

        Raises:
            RefusedError: With certificates, the config file identifies the cluster, and does not
                list `inviter`. Any certificate could otherwise capture a waiting instance.
        """
        cluster, config = self._cluster, self._cluster.config()
        listed = set(config.members if config else ()) - {cluster.name}
        if cluster.uses_certificates and inviter not in listed and (listed or self._configured_replies):
            raise RefusedError(
                "conflict",
                f"{cluster.name} does not accept an invitation from {inviter}, because its config file "
                "names other instances",
                f"add {leader} to cluster.join on {cluster.name}, and restart it",
            )
        self._invited_by = leader
        self._retry_now.set()

    async def start_new_cluster(self, before: Registry) -> None:
        """Start a new cluster from the registry `before`, with this instance as its only member."""
        cluster, member = self._cluster, new_member_id()
        stamp = ChangeStamp(Actor(member=cluster.name, source="cluster"), before.revision, cluster.wall())
        own_member = Member(member, cluster.name, cluster.address, voter=True, changed=stamp)
        # After a conversion, a removed member may return without knowing of its removal.
        removed = before.removed_members if self.ballot else ()
        registry = replace(before, members={member: own_member}, vote_move=None, removed_members=removed)
        await cluster.start_replica(
            await asyncio.to_thread(cluster.files.create_bootstrap_log, before.id, registry, member)
        )
        if cluster.config() is not None:
            log.info("bootstrapped cluster %s", before.id)

    async def run(self) -> None:
        """Query the other instances repeatedly until this one can bootstrap or join."""
        cluster, delay = self._cluster, QUERY_INTERVAL_S
        while cluster.bootstrap is self and cluster.replica is None and cluster.halted is None:
            self._retry_now.clear()
            try:
                await self._attempt_join_or_bootstrap()
            except AccordError as error:
                self._record_wait_reason(WaitForPeers(reason=f"{error.message}; {error.hint}"))
                self._report_decision()
            if self._cluster.replica is None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(delay):
                        await self._retry_now.wait()
                delay = min(2 * delay, self._longest_delay())
        self.waiting = WaitForPeers()

    def _longest_delay(self) -> float:
        config = self._cluster.config()
        others = {*config.members.values(), *config.join} - {self._cluster.address} if config else ()
        return longest_retry_delay(len(others), QUERY_INTERVAL_S)

    async def _attempt_join_or_bootstrap(self) -> None:
        cluster, config = self._cluster, self._cluster.config()
        assert config is not None, "internal error: joining a cluster without [cluster]"
        replies = await self._query_all_instances(config)
        member_responded = any(reply.cluster for reply in replies.values())
        was_joining = cluster.identity is not None and cluster.identity.stage is MemberStage.JOINING
        # Members that miss a later query may only be slow, and still need this instance's vote.
        self.has_found_cluster = self.has_found_cluster or member_responded or was_joining
        self._require_not_superseded()
        decision = await self._decide(config, replies)
        members_are_unreachable = self.has_found_cluster and not member_responded and bool(self._query_errors)
        if self._forced and not member_responded and not members_are_unreachable:
            decision = self._decide_when_forced(replies)  # Never if a cluster exists, even a leaderless one.
        match decision:
            case CreateCluster():
                level = common_feature_level(reply.feature_level for reply in replies.values())
                await self.bootstrap(cluster.active.stored, level)
                self._report_decision()
            case JoinCluster():
                if self._forced:
                    self._record_wait_reason(WaitForPeers((decision.leader,), JOINING))
                self._report_decision()  # The join may take long, and a bootstrap is refused either way.
                await self._join(decision)
            case WaitForPeers():
                self._record_wait_reason(self._add_query_errors(decision, config, members_are_unreachable))
                self._report_decision()

    async def _decide(self, config: ClusterConfig, replies: Mapping[str, IdentityReport]) -> Decision:
        name, revision = self._cluster.name, self._cluster.registry.revision
        return decide_join_or_bootstrap(name, config.members, tuple(config.join), replies, revision)

    def _decide_when_forced(self, replies: Mapping[str, IdentityReport]) -> Decision:
        """Decide for an operator who does not want to wait for the instances that are missing."""
        if self._other_versions:  # They cannot tell this instance about their cluster.
            reason = (
                f"another version still runs at {', '.join(sorted(self._other_versions))}, and may have "
                "newer changes; run the same version there first"
            )
            return WaitForPeers(reason=reason)
        return self._require_no_newer_log(replies)

    def _require_no_newer_log(self, replies: Mapping[str, IdentityReport]) -> Decision:
        """Let a forced bootstrap go ahead, unless another instance has a better log to start from."""
        if converted := sorted({reply.name for reply in replies.values() if reply.ballot}):
            return WaitForPeers(reason=f"{converted[0]} has a log from before an upgrade, so run this there")
        return CreateCluster()

    def _names_by_address(self, config: ClusterConfig) -> dict[str, str]:
        """Return the other instances whose names are known."""
        return {address: name for name, address in config.members.items() if name != self._cluster.name}

    def _report_decision(self) -> None:
        """End the wait of `force_bootstrap`."""
        self._decisions += 1
        self._waiters.notify()

    def _add_query_errors(
        self, decision: WaitForPeers, config: ClusterConfig, members_are_unreachable: bool
    ) -> WaitForPeers:
        """Add the connection errors to a `WaitForPeers`: an instance may be running but unreachable."""
        reason = "; ".join(sorted(set(self._query_errors.values())))
        if not reason or not decision.awaited:
            return decision
        if members_are_unreachable:
            reason += (
                "; this instance has found an existing cluster, so fix the connection to its members; if "
                "all of them are permanently lost, remove member.json from its data_dir if it exists, "
                "restart it, and bootstrap a new cluster"
            )
        elif decision.reason:
            reason = f"{decision.reason} ({reason})"
        elif set(decision.awaited) <= set(config.members):
            reason += (
                "; start them or fix the connection to them; if one will never start, run `lb "
                "cluster bootstrap` to continue without it (first start only)"
            )
        return replace(decision, reason=reason)

    def _require_not_superseded(self) -> None:
        """Raise OperatorError if a reload has replaced this formation with a new one."""
        if self._cluster.bootstrap is not self:
            raise OperatorError("a reload changed the cluster settings while this instance was joining")

    def _record_wait_reason(self, decision: WaitForPeers) -> None:
        if decision != self.waiting:
            reason = f": {decision.reason}" if decision.reason else ""
            log.info(
                "forming a cluster: waiting for %s%s", ", ".join(decision.awaited) or "an operator", reason
            )
        self.waiting = decision

    async def _query_all_instances(self, config: ClusterConfig) -> dict[str, IdentityReport]:
        """Query all configured and invited addresses concurrently. Return responses by address."""
        names = self._names_by_address(config)
        configured = {*names, *config.join}
        addresses = configured | ({self._invited_by} if self._invited_by else set())
        replies: dict[str, IdentityReport] = {}
        self._query_errors.clear()

        async def query(address: str) -> None:
            reply = await self.query_instance(address)
            if reply is not None:
                replies[address] = reply

        await asyncio.gather(*(query(address) for address in sorted(addresses)))
        self._configured_replies = len(configured & replies.keys())
        if not self._cluster.uses_certificates:
            return replies
        if self._configured_replies and not names:
            # The invitation came from an unknown name, so the configured addresses take precedence.
            replies = {address: replies[address] for address in configured & replies.keys()}
        # An instance with another name than the listed one must not decide which cluster is joined.
        return {
            address: reply if names.get(address, reply.name) == reply.name else IdentityReport(reply.name)
            for address, reply in replies.items()
        }

    async def _join(self, decision: JoinCluster) -> None:
        """Send a join request with a new member ID to the leader, and start the replica."""
        cluster = self._cluster
        applicant = await asyncio.to_thread(self._load_or_create_join_identity)
        request = Join(applicant.member, cluster.address, self.ballot.own.member if self.ballot else 0)
        try:
            assert cluster.peers is not None
            reply = await cluster.peers.call(decision.leader, request, JOIN_TIMEOUT_S)
        except PeerRefused as error:
            if error.code == "removed" and self.ballot:
                cluster.on_removed()
            elif error.code == "removed":  # The ID is from an earlier attempt and was since removed.
                await asyncio.to_thread(self._load_or_create_join_identity, fresh=True)
            self._record_wait_reason(WaitForPeers((decision.leader,), f"{error.message}; {error.hint}"))
            return
        except (PeerUnreachable, PeerTimeout) as error:
            self._record_wait_reason(WaitForPeers((decision.leader,), error.message))
            return
        self._require_not_superseded()
        identity = replace(applicant, cluster=reply.cluster)
        cluster.directory.vouch(reply.cluster, reply.members)
        await cluster.start_replica(await asyncio.to_thread(cluster.files.create_empty_log, identity))
        others = [each for each in reply.members if each.id != identity.member]
        self.initial_peers = {each.id: (each.name, each.address) for each in others}
        cluster.peers.set_members(self.initial_peers)
        log.info("joined cluster %s", identity.cluster)

    def _load_or_create_join_identity(self, *, fresh: bool = False) -> MemberIdentity:
        """Return the stored identity for join requests. Create one if needed, or if `fresh`."""
        identity = None if fresh else self._cluster.files.read()
        if identity is None or identity.stage is not MemberStage.JOINING:
            identity = MemberIdentity("", new_member_id(), MemberStage.JOINING)
            self._cluster.files.write(identity)
        return identity

    async def query_instance(self, address: str) -> IdentityReport | None:
        """Identify the instance at an address. Return None if the call fails."""
        assert self._cluster.peers is not None
        self._other_versions.discard(address)
        try:
            return await self._cluster.peers.call(address, GetIdentity(), QUERY_TIMEOUT_S)
        except (PeerRefused, PeerUnreachable, PeerTimeout) as error:
            is_other_version = isinstance(error, PeerRefused) and error.code == "protocol"
            if is_other_version:
                self._other_versions.add(address)
            self._query_errors[address] = error.message + (f" ({error.hint})" if is_other_version else "")
            return None

    async def query_rejection_reason(self, address: str) -> PeerRefused | None:
        """Return why the instance at `address` does not admit this one, or None."""
        assert self._cluster.peers is not None
        try:
            await self._cluster.peers.call(address, GetIdentity(), QUERY_TIMEOUT_S)
        except PeerRefused as error:
            return error if error.code in (NOT_ADMITTED, REMOVED_MEMBER) else None
        except PeerUnreachable, PeerTimeout:
            pass
        return None


def registry_for_new_cluster(registry: Registry, at: float) -> Registry:
    """Give a registry a new cluster ID, and bump its revision so that none is reused."""
    revision = revision_above_any_issued(registry, at)
    return replace(registry, id=new_cluster_id(), revision=revision, migrated_to="")


def choose_peer_address(registered: str, configured: str, last: str, *, reached: bool) -> str:
    """
    Choose the address at which to connect to a member.

    Until the member is `reached`, attempts alternate between its address in the registry
    (`registered`) and in the config file (`configured`); `last` is the previous choice. Otherwise,
    members that all moved could never form the quorum needed to commit their new addresses.
    """
    if reached and last in (registered, configured):
        return last
    return configured if last == registered else registered
