"""
Poll the other members for their status, and act on the problems that it reveals.

A regular round runs every `POLL_INTERVAL_S`. A change of the membership or a new connection causes an
early round, which asks only the members that have not been asked yet, and opens no connections. Twenty
members that start together would otherwise all ask each other after every join.

Absent instances are probed in a separate task. The probe of a dead machine lasts until its timeout, and
would otherwise delay every round, and with it the news of the next failure.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from math import inf
from typing import Protocol

from lb.cluster.log.feature_level import common_feature_level
from lb.cluster.log.registry_store import (
    PROPOSAL_ERRORS,
    NoQuorum,
    RefusedError,
    UnknownOutcome,
    WriteNotStored,
)
from lb.cluster.log.replica import Replica
from lb.cluster.membership.bootstrap import Bootstrap
from lb.cluster.membership.broken_links import BrokenLinks
from lb.cluster.membership.calls import (
    CheckLinks,
    GetIdentity,
    GetStatus,
    ReachedMembers,
    RegistryVersion,
    ReportStatus,
    StatusReport,
)
from lb.cluster.membership.divergence import DivergenceCheck
from lb.cluster.membership.member_state import MemberState
from lb.cluster.membership.peer_diagnosis import (
    ClusterIdAndStore,
    MemberDiagnosis,
    diagnose_from_report,
    probe_member,
)
from lb.cluster.membership.voter_changes import MemberReport
from lb.cluster.membership.watching import (
    IN_CONTACT_S,
    QUIET_POLL_INTERVAL_S,
    aged,
    loosely_watched,
    quiet_members,
    without_times,
)
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.handshake import REMOVED_MEMBER
from lb.cluster.transport.rpc import Call
from lb.raft.messages import NO_MEMBER
from lb.registry.commands import Command, MoveMember, RaiseFeatureLevel, Reply, SetElection
from lb.registry.revision_bump import BumpRevision
from lb.registry.values import Actor, Member
from lb.support.aligned_timers import aligned_delay
from lb.support.grouped_messages import sentences

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 2.0  # Seconds between regular rounds.
STANDALONE_POLL_INTERVAL_S = 10.0  # Seconds between the checks of an instance that has no cluster.
FAST_POLL_INTERVAL_S = 0.2  # The least seconds before an early round.
# Smallest clock skew reported, in seconds. A response may be up to `POLL_INTERVAL_S` old.
CLOCK_SKEW_MIN_S = 10.0
FIRST_CONTACT_S = 10.0  # How long a new controller may need to hear from all other members.
LEVEL_TIMEOUT_S = 3.0  # How long to wait for upgraded members to report their feature level.
LEVEL_POLL_S = 0.1
LINK_TIMEOUT_S = 1.0  # How long a learner waits for a voter's reply when it checks its links.
REMOVED_ADVICE = (
    "the instance was removed from the cluster but is still running with an outdated backend list; "
    "stop it, and to rejoin, remove raft/ from its data_dir and start it again"
)
ABSENT_ADVICE = "the instance has not joined the cluster; start it, or remove it from cluster.members"


class MonitorHost(MemberState, Protocol):
    """The part of `ClusterMember` that `MemberMonitor` uses."""

    bootstrap: Bootstrap

    @property
    def own_id(self) -> int:
        """This member's ID, or `NO_MEMBER`."""

    @property
    def location(self) -> ClusterIdAndStore:
        """The cluster ID and store URL, for comparison with those that other members report."""

    def require_replica(self) -> Replica:
        """Return the replica. Raise NoQuorum if this instance is not participating."""

    async def propose(self, command: Command) -> Reply:
        """Commit a command; see `RegistryStore.propose`."""

    def update_peer_connections(self) -> bool:
        """Maintain connections to all other members. Return False if no members are known yet."""

    @property
    def leader(self) -> int:
        """The leader's ID, or `NO_MEMBER`."""


class MemberMonitor:
    """The latest status of the other members, which `run` refreshes periodically."""

    def __init__(self, cluster: MonitorHost) -> None:
        self.reports: dict[str, StatusReport] = {}  # From the members that responded, by name.
        self.admin_addresses: dict[str, tuple[str, ...]] = {}  # From `reports`, and replaced with it.
        self.relay_addresses: dict[str, tuple[str, ...]] = {}  # Likewise.
        self.listener_addresses: dict[str, tuple[str, ...]] = {}  # Replaced only when it changes.
        self.divergence = DivergenceCheck()
        self.broken_links = BrokenLinks()
        self.mismatch = ""  # Describes a divergence in which no registry has a majority.
        self.clock_skew = ""  # Describes any wall-clock skew between members.
        # Members that are running but not working with this one.
        self.diagnoses: dict[str, MemberDiagnosis] = {}
        self.foreign_instance = ""  # Describes a configured instance that belongs to another cluster.
        # Configured names that are not members, with advice.
        self.non_members: Mapping[str, str] = {}
        self.members_changed = asyncio.Event()  # Set when the members may have changed.
        # Returns this member's report, with the state of the given virtual addresses.
        self.own_status: Callable[[Collection[str]], StatusReport] | None = None
        self._last_own_status: StatusReport | None = None  # The latest of those reports, without its times.
        self._has_news = False  # That report has changed since it was last sent to the quiet members.
        self._wanted_addresses: dict[int, tuple[str, ...]] = {}  # The virtual addresses in each one's config.
        self._asked_at: dict[int, float] = {}  # When each member was last asked on its present connection.
        self._aged_at: dict[str, float] = {}  # The loop time to which the times in each report refer.
        self._quiet: frozenset[int] = frozenset()
        self._quiet_leader = NO_MEMBER  # The leader that watches the members in `_quiet`.
        self._probes_due = asyncio.Event()
        self._cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._contacting_until = self._loop.time() + FIRST_CONTACT_S

    @property
    def is_contacting(self) -> bool:
        """Whether it is too early to conclude anything from a missing report."""
        return self._loop.time() < self._contacting_until

    async def run(self) -> None:
        """Poll the other members and run all checks, until cancelled."""
        cluster = self._cluster
        polled_at, regular_at = -inf, self._loop.time() + POLL_INTERVAL_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(regular_at):
                    await self.members_changed.wait()
            if self._loop.time() < polled_at + FAST_POLL_INTERVAL_S:
                await asyncio.sleep(FAST_POLL_INTERVAL_S)  # Coalesce joins that happen in quick succession.
            polled_at = self._loop.time()
            is_regular = polled_at >= regular_at or not self.members_changed.is_set()
            self.members_changed.clear()
            await asyncio.gather(
                self._poll(self._due_members(is_regular=is_regular)), self._send_news(is_regular=is_regular)
            )
            await self._update_stops()
            self.clock_skew = describe_clock_skew(self.reports, cluster.wall())
            self.broken_links.observe(cluster.name, self.voter_names(), self.reports, self._loop.time())
            self._detect_own_removal()
            cluster.update_peer_connections()
            await self.halt_if_diverged()
            await self.bump_revision_if_behind()
            await self.update_election_algorithm()
            await self._update_own_address()
            self._update_diagnoses({})
            self._forget_joined_instances()
            if is_regular:
                self._probes_due.set()
                regular_at = self._loop.time() + self._poll_delay()

    async def run_probes(self) -> None:
        """Probe the absent instances after each regular round, until cancelled."""
        while True:
            await self._probes_due.wait()
            self._probes_due.clear()
            await asyncio.gather(self._probe_absent_members(), self._probe_configured_non_members())

    def _poll_delay(self) -> float:
        if self._cluster.config() is None:
            return aligned_delay(self._loop.time(), STANDALONE_POLL_INTERVAL_S)
        return POLL_INTERVAL_S

    def on_connected(self, member: int) -> None:
        """Ask a member soon, because it may have restarted, or have changed while it was disconnected."""
        self._asked_at.pop(member, None)
        self.members_changed.set()

    def quiet_members(self) -> frozenset[int]:
        """Return the IDs of the members that this one leaves to the leader; see `watching`."""
        cluster = self._cluster
        if not self._quiet or cluster.leader != self._quiet_leader or cluster.peers is None:
            return frozenset()
        leader = cluster.peers.connected_peer(cluster.leader)
        is_in_contact = leader is not None and self._loop.time() - leader.last_contact <= IN_CONTACT_S
        return self._quiet if is_in_contact else frozenset()

    def voter_names(self) -> set[str]:
        """Return the names of the voters. There are none with an external store, or without a replica."""
        replica = self._cluster.replica
        members = self._cluster.registry.members.values() if replica and replica.has_embedded_log else ()
        return {each.name for each in members if each.voter}

    def _other_members(self) -> list[Member]:
        return [each for each in self._cluster.registry.members.values() if each.id != self._cluster.own_id]

    def _due_members(self, *, is_regular: bool) -> list[Member]:
        peers, quiet, now = self._cluster.peers, self.quiet_members(), self._loop.time()
        addresses = set(self._status_request().virtual_addresses)

        def is_due(member: Member) -> bool:
            if member.id not in self._asked_at or peers is None or member.id not in peers.send_connections:
                return True
            report = self.reports.get(member.name)
            is_current = (
                report is not None
                and now - self._asked_at[member.id] < QUIET_POLL_INTERVAL_S
                and addresses <= report.virtual_addresses.keys()
            )
            return is_regular and not (member.id in quiet and is_current)

        return list(filter(is_due, self._other_members()))

    async def _call[R](self, member: Member, request: Call[R], seconds: float = POLL_INTERVAL_S) -> R | None:
        """Return a member's reply, or None if the call fails."""
        if (peers := self._cluster.peers) is not None:
            with suppress(PeerRefused, PeerUnreachable, PeerTimeout):
                return await peers.call(member.id, request, seconds)
        return None

    async def ask_for_links(self, learner: Member, voters: frozenset[int]) -> frozenset[int] | None:
        """Return those of `voters` that `learner` can reach now, or None if it does not respond."""
        reply = await self._call(learner, CheckLinks(tuple(voters)), 2 * LINK_TIMEOUT_S)
        return None if reply is None else frozenset(reply.reached)

    async def check_links(self, request: CheckLinks) -> ReachedMembers:
        """Call the voters in `request`. An open connection is no evidence, because it may be silent."""
        voters = [each for each in self._other_members() if each.id in request.voters]
        replies = await asyncio.gather(*(self._call(each, GetIdentity(), LINK_TIMEOUT_S) for each in voters))
        return ReachedMembers(
            tuple(each.id for each, reply in zip(voters, replies, strict=True) if reply is not None)
        )

    def _status_request(self) -> GetStatus:
        config = self._cluster.config()
        return GetStatus(tuple(config.virtual_addresses) if config else ())

    def answer_status(self, member: int, request: GetStatus) -> StatusReport:
        """Return this member's report. Later reports also cover the virtual addresses in `request`."""
        if request.virtual_addresses:
            self._wanted_addresses[member] = request.virtual_addresses
        return self._report_own_status()

    def _report_own_status(self) -> StatusReport:
        """Make a report and remember it, so that even a brief change is followed by the news of its end."""
        assert self.own_status is not None, "internal error: this member cannot report its status"
        members = self._cluster.registry.members
        addresses = set(self._status_request().virtual_addresses).union(*self._wanted_addresses.values())
        self._wanted_addresses = {id_: each for id_, each in self._wanted_addresses.items() if id_ in members}
        report = self.own_status(addresses)
        if any(loosely_watched(members, self._cluster.own_id)):
            before, self._last_own_status = self._last_own_status, without_times(report)
            self._has_news |= before != self._last_own_status
        return report

    async def _send_news(self, *, is_regular: bool) -> None:
        """Send this member's status, if it has changed, to the members that may poll it only rarely."""
        cluster = self._cluster
        members = list(loosely_watched(cluster.registry.members, cluster.own_id))
        if not is_regular or not members or self.own_status is None:
            return
        report = self._report_own_status()
        has_news, self._has_news = self._has_news, False
        if has_news and cluster.leader != cluster.own_id:  # Every member polls the leader.
            await asyncio.gather(*(self._call(each, ReportStatus(report)) for each in members))

    def on_status_change(self, member: int, report: StatusReport) -> None:
        """Accept the report that a member has sent without being asked."""
        sender = self._cluster.registry.members.get(member)
        if sender is None or sender.name not in self.reports:
            return  # The next round asks it.
        self._aged_at[sender.name] = self._loop.time()
        self._set_reports(self.reports | {sender.name: report})

    async def poll_members(self) -> None:
        """Refresh `reports` from all other members."""
        await self._poll(self._other_members())

    async def _poll(self, asked: Collection[Member]) -> None:
        """Replace the reports of the members in `asked`, and bring the times in the others up to date."""
        cluster, request = self._cluster, self._status_request()

        async def ask(member: Member) -> None:
            self._asked_at[member.id] = self._loop.time()
            report = await self._call(member, request)
            # This does not wait for the other replies, which would overwrite any news in the meantime.
            self.reports = {name: each for name, each in self.reports.items() if name != member.name}
            if report is not None:
                self.reports[member.name], self._aged_at[member.name] = report, self._loop.time()

        if cluster.replica is not None:
            await asyncio.gather(*map(ask, asked))
        members, now = cluster.registry.members, self._loop.time()
        names = [each.name for each in self._other_members()] if cluster.replica else []
        reports = {
            name: aged(self.reports[name], now - self._aged_at.get(name, now))
            for name in names
            if name in self.reports
        }
        self._aged_at = dict.fromkeys(reports, now)
        self._asked_at = {member: at for member, at in self._asked_at.items() if member in members}
        self._set_reports(reports)
        leader = members.get(cluster.leader)
        progress = reports[leader.name].progress if leader and leader.name in reports else {}
        self._quiet = quiet_members(members, cluster.own_id, cluster.leader, progress)
        self._quiet_leader = cluster.leader

    def _set_reports(self, reports: dict[str, StatusReport]) -> None:
        self.reports = reports
        self.admin_addresses = {name: each.instance.admin_addresses for name, each in self.reports.items()}
        self.relay_addresses = {name: each.instance.relay_addresses for name, each in self.reports.items()}
        # A member that does not respond may still serve clients, so its last report is kept.
        names = {each.name for each in self._cluster.active.registry.members.values()}
        if self.reports and names <= {*self.reports, self._cluster.name}:
            self._contacting_until = 0.0
        listeners = {name: each for name, each in self.listener_addresses.items() if name in names}
        listeners |= {name: each.instance.listener_addresses for name, each in self.reports.items()}
        if listeners != self.listener_addresses:
            self.listener_addresses = listeners

    async def _update_stops(self) -> None:
        """Learn of the stops and returns that this member has missed, and save them."""
        cluster = self._cluster
        for report in self.reports.values():
            cluster.stops.merge(report.stops)
        for member, peer in cluster.peers.connected.items() if cluster.peers else ():
            cluster.stops.on_contact(member, peer.boot_id)
        cluster.stops.retain(cluster.registry.members.keys() - {cluster.own_id})
        await cluster.stops.save()

    async def halt_if_diverged(self) -> None:
        """
        Halt this member if its registry differs from the majority's, or its log lost entries.

        The halt is recorded on disk, because a restart would not repair the log or the snapshots.
        """
        cluster, replica = self._cluster, self._cluster.replica
        if replica is not None and cluster.halted is None:
            await self.divergence.hash_registry_if_idle(replica.status().applied, replica.registry)
        members = cluster.active.registry.members.values()
        ours = self.divergence.log
        hashes = {name: each.registry_hashes for name, each in self.reports.items() if each.log_id == ours}
        voters = {each.name for each in members if each.voter}
        found = self.divergence.compare_hashes(cluster.name, hashes, voters)
        self.mismatch = found.describe_mismatch(cluster.name)
        if replica is None or cluster.replica is not replica or cluster.halted is not None:
            return
        reason = replica.log_loss_description
        if found.outvoted:
            names = ", ".join(found.others)
            reason = (
                f"this member's registry differs from that of most voters ({names}) at revision "
                f"{found.outvoted}: a disk was restored to an older state, or this is a bug that "
                "you should report"
            )
        if not reason:
            return
        hint = (
            "run `lb backup FILE` on this instance to save its data; then stop it, remove "
            "raft/ from its data_dir, and start it again"
        )
        assert cluster.identity is not None, "internal error: this instance has no member ID"
        replica.halt(reason, hint)
        cluster.identity = await asyncio.to_thread(
            cluster.files.record_halt, cluster.identity, f"{reason}; {hint}"
        )

    async def bump_revision_if_behind(self) -> None:
        """
        On the leader, bump the revision if a member has seen a higher one than the log holds.

        This happens after a disk, machine or store is restored to an older state. Without the bump,
        revisions issued since then would be reused. It also happens if this version refuses an entry that
        an earlier one applied. Members would then route by their last good registry, and ignore new writes.
        """
        cluster, replica = self._cluster, self._cluster.replica
        if replica is None or not replica.is_ready_leader:
            return
        if self._highest_reported_revision() <= replica.registry.revision:
            return
        with suppress(*PROPOSAL_ERRORS):  # The next round tries again.
            await replica.read_barrier()  # Another member may just have applied entries sooner.
            if (known := self._highest_reported_revision()) > replica.registry.revision:
                log.error(
                    "the cluster may have lost changes: a member has seen revision %d of "
                    "the registry, which is missing from the cluster log",
                    known,
                )
                by = Actor(member=cluster.name, source="cluster")
                await cluster.propose(BumpRevision(by=by, at=cluster.wall(), highest_known=known))

    def _highest_reported_revision(self) -> int:
        """Return the highest revision of this cluster that this or another member routes by."""
        own = self._cluster.registry
        seen = [RegistryVersion(own.id, own.revision)]
        seen += [each.identity.last_good for each in self.reports.values()]
        seen += [diagnosis.last_seen for diagnosis in self.diagnoses.values()]
        return max(each.revision for each in seen if each.cluster == own.id)

    async def update_election_algorithm(self) -> None:
        """On the leader, switch the election algorithm once all members' config files agree."""
        cluster, replica, config = self._cluster, self._cluster.replica, self._cluster.config()
        rule = config.election if config else None
        if rule is None or replica is None or not replica.has_embedded_log or not replica.is_ready_leader:
            return
        others = {each.name for each in replica.registry.members.values()} - {cluster.name}
        agreeing = {name for name, report in self.reports.items() if report.election == rule}
        if rule != replica.registry.election and others <= agreeing:
            by = Actor(member=cluster.name, source="cluster")
            with suppress(*PROPOSAL_ERRORS):  # The next round tries again.
                await cluster.propose(SetElection(by=by, at=cluster.wall(), algorithm=rule))

    async def _update_own_address(self) -> None:
        """Update this member's address in the registry if the configured address differs."""
        cluster = self._cluster
        own = cluster.active.registry.members.get(cluster.own_id)
        if cluster.replica is None or own is None or own.address == cluster.address:
            return
        by = Actor(member=cluster.name, source="cluster")
        move = MoveMember(by=by, at=cluster.wall(), member=own.id, address=cluster.address)
        with suppress(NoQuorum, WriteNotStored, UnknownOutcome):  # The next round tries again.
            await cluster.replica.propose(move)

    async def _probe_absent_members(self) -> None:
        cluster, peers = self._cluster, self._cluster.peers
        if cluster.replica is None or peers is None:
            return
        absent = [
            each
            for each in self._other_members()
            if each.id not in peers.send_connections
            # If a member is slow to complete one handshake, a second one would only slow it down more.
            and (each.name in self.diagnoses or not peers.is_in_handshake(each.id))
        ]
        if absent:
            found = await asyncio.gather(*(probe_member(peers, each, cluster.location) for each in absent))
            self._update_diagnoses({each.name: result for each, result in zip(absent, found, strict=True)})

    def _update_diagnoses(self, probed: Mapping[str, MemberDiagnosis | None]) -> None:
        """Refresh `diagnoses`. An absent member that is not in `probed` keeps its last diagnosis."""
        cluster, peers = self._cluster, self._cluster.peers
        if cluster.replica is None or peers is None:
            return
        ours, refusals = cluster.location, peers.refusals

        def diagnose(member: Member) -> MemberDiagnosis | None:
            if member.id in peers.send_connections:
                if member.name not in self.reports:
                    return None
                diagnosis = diagnose_from_report(self.reports[member.name].identity, ours)
                return None if diagnosis.stuck else diagnosis  # `ClusterStatus.stuck` reports it instead.
            if (refusal := refusals.get(member.id)) and refusal.code == "duplicate-member":
                return MemberDiagnosis(f"{refusal.message} ({refusal.hint})")
            return probed.get(member.name, self.diagnoses.get(member.name))

        self.diagnoses = {
            member.name: diagnosis
            for member in self._other_members()
            if (diagnosis := diagnose(member)) is not None and diagnosis.reason
        }

    def _configured_non_members(self) -> dict[str, str]:
        """Return the addresses in `cluster.members` that belong to no member, by name."""
        cluster, config = self._cluster, self._cluster.config()
        known = {each.address for each in cluster.active.registry.members.values()} | {cluster.address}
        listed = sorted(config.members.items()) if config else ()
        return {name: address for name, address in listed if address not in known}

    def _forget_joined_instances(self) -> None:
        outside = self._configured_non_members()
        self.non_members = {name: advice for name, advice in self.non_members.items() if name in outside}

    async def _probe_configured_non_members(self) -> None:
        """Check whether configured instances are outside this cluster, or in a different one."""
        cluster, outside = self._cluster, self._configured_non_members()
        if cluster.config() is None or cluster.replica is None:
            return
        refusals = await asyncio.gather(*map(cluster.bootstrap.query_rejection_reason, outside.values()))
        before, self.foreign_instance = self.foreign_instance, ""
        names = {each.name for each in cluster.active.registry.members.values()}
        non_members: dict[str, str] = {}
        for name, refusal in zip(outside, refusals, strict=True):
            if refusal and refusal.code != REMOVED_MEMBER:
                self.foreign_instance = refusal.message
            elif name not in names:
                non_members[name] = REMOVED_ADVICE if refusal else ABSENT_ADVICE
        self.non_members = non_members
        if self.foreign_instance and self.foreign_instance != before:
            log.warning("%s", self.foreign_instance)

    def _detect_own_removal(self) -> None:
        """Detect from peers' rejections that this member was removed while it was disconnected."""
        cluster = self._cluster
        assert cluster.peers is not None
        if any(reason.code == REMOVED_MEMBER for reason in cluster.peers.refusals.values()):
            cluster.on_removed()

    async def raise_feature_level_or_refuse(self, level: int, by: Actor) -> None:
        """
        Raise the feature level to at least `level` now, which ends the rollback window.

        Raises:
            RefusedError: `needs-upgrade` if a member does not report support for `level`.
        """
        cluster = self._cluster
        # The local registry may be stale after a join or an outage.
        await cluster.require_replica().read_barrier()
        deadline = self._loop.time() + LEVEL_TIMEOUT_S
        while (replica := cluster.require_replica()).registry.feature_level < level:
            known = common_feature_level(self._feature_levels().values())
            if known >= level:
                await self.poll_members()  # A member may have been downgraded since its last report.
                known = common_feature_level(self._feature_levels().values())
            if known >= level:
                await replica.propose(RaiseFeatureLevel(by=by, at=cluster.wall(), level=known))
                return
            if self._loop.time() > deadline:
                old = [name for name, supported in self._feature_levels().items() if supported < level]
                named = f": {', '.join(sorted(old))}" if old else ""
                raise RefusedError(
                    "needs-upgrade",
                    f"some members do not support this kind of change yet{named}",
                    "upgrade all members; start those that are down, or remove them",
                )
            await asyncio.sleep(LEVEL_POLL_S)  # `run` keeps polling in the background.

    def are_all_voter_disks_full(self) -> bool:
        """Return whether every voter has a disk problem, so that no leader could accept a write."""
        cluster = self._cluster
        full = {name for name, report in self.reports.items() if report.disk_problem}
        if cluster.replica is not None and cluster.replica.disk_problem:
            full.add(cluster.name)
        voters = {each.name for each in cluster.registry.members.values() if each.voter}
        return bool(voters) and voters <= full

    def _feature_levels(self) -> dict[str, int]:
        """Return the feature level that each other member last reported, or 0 if it did not."""
        others = {each.name for each in self._cluster.require_replica().registry.members.values()}
        others.discard(self._cluster.name)
        return {
            name: self.reports[name].identity.feature_level if name in self.reports else 0 for name in others
        }

    def member_reports(self) -> Mapping[str, MemberReport]:
        return {
            name: MemberReport(
                each.voter,
                each.identity.feature_level,
                bool(each.disk_problem),
                each.participating_s,
                zone=each.zone,
                listed=each.listed,
            )
            for name, each in self.reports.items()
        }


def describe_clock_skew(reports: Mapping[str, StatusReport], wall: float) -> str:
    """Describe wall-clock skew, which affects the `until` times shown. Empty if there is none."""
    skews = {name: report.wall_time - wall for name, report in reports.items()}
    parts = sentences(
        (name, f"is {abs(seconds):.0f} s {'ahead' if seconds > 0 else 'behind'}")
        for name, seconds in sorted(skews.items())
        if abs(seconds) >= CLOCK_SKEW_MIN_S
    )
    if not parts:
        return ""
    return f"member clocks differ from this instance's clock: {', '.join(parts)}; synchronise them with NTP"
