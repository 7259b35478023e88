"""The data types of the cluster status, as seen from this instance."""

from collections.abc import Mapping
from dataclasses import field
from itertools import combinations
from typing import Literal

from lb.support.fast_dataclass import dataclass

UNRESPONSIVE_MS = 3_000  # Three election timeouts.
NO_SYNCS = 0.0, 0.0, 0.0  # Durations of the latest log syncs in seconds, newest last.

Role = Literal["leader", "follower", "candidate", "learner", "forming", "removed", "damaged"]
ClusterState = Literal["ok", "forming", "no-quorum", "removed", "damaged", "halted"]


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """
    The status of one member. A field is None if this instance does not know its value.

    `match` is the member's match index, and `lag` is how far that trails the commit index. `listed` tells
    whether its own `cluster.members` lists it.
    """

    name: str
    address: str
    role: Literal["voter", "learner"]
    id: int
    match: int | None = None
    lag: int | None = None
    last_contact_ms: int | None = None
    version: str = ""
    uptime_s: float | None = None
    config_hash: str = ""
    live: bool = False
    stopped: bool = False  # The member was stopped cleanly, and has not been seen since.
    alarms: Mapping[str, str] = field(default_factory=dict)  # Problems that the member reports.
    zone: str = ""
    listed: bool | None = None

    @property
    def is_unresponsive(self) -> bool:
        """Whether the member has been out of contact long enough to count as unavailable."""
        return self.last_contact_ms is not None and self.last_contact_ms > UNRESPONSIVE_MS

    @property
    def is_absent(self) -> bool:
        """Whether the member is unresponsive, or has announced its stop, which needs no timeout."""
        return self.stopped or self.is_unresponsive


@dataclass(frozen=True, slots=True)
class VirtualAddressStatus:
    """The names of the members that hold a virtual address, and of those that have not said if they do."""

    address: str
    holders: tuple[str, ...]
    unknown: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """
    The cluster status, as seen from this instance.

    Attributes:
        leader: The leader's name, or empty if there is none.
        waiting_for: The instances that cluster formation is waiting for.
        detail: Any problems, with advice.
        diagnosed: There is no quorum, and `detail` has the cause, such as peers that reject this instance.
        age_s: Seconds since the registry was last known to be current.
        store: The external store's URL, or empty for the embedded log.
        downgrade_window_s: Seconds left in which an upgrade can be rolled back.
        conflict: The part of `detail` about instances with another identity, store or registry.
        clock_skew: The part of `detail` about the members' clocks.
        degradation: The rest of `detail`, if there is a quorum.
        disk_problem: This member's `Replica.disk_problem`.
        is_contacting: This instance has just started, and has not yet heard from all other members.
        alarm_subjects: `InstanceReport.alarm_subjects` of each other member.
        alarm_starts: `InstanceReport.alarm_starts` of each other member.
        upstream_reports: The `upstreams` and `down_upstreams` of each other member that reports both.
        backend_streaks: The sum of the other members' `InstanceReport.backend_streaks`.
        broken_links: The names of each two working voters that cannot reach each other, in sorted order.
    """

    id: str
    role: Role
    leader: str
    term: int
    revision: int
    commit: int
    applied: int
    quorum: bool
    state: ClusterState
    waiting_for: tuple[str, ...] = ()
    members: tuple[MemberStatus, ...] = ()
    detail: str = ""
    diagnosed: bool = False
    age_s: float = 0.0
    leader_changes: int = 0
    sync_times: tuple[float, ...] = NO_SYNCS
    store: str = ""
    downgrade_window_s: float = 0.0
    conflict: str = ""
    clock_skew: str = ""
    degradation: str = ""
    disk_problem: str = ""
    alarm_subjects: Mapping[str, Mapping[str, Mapping[str, str]]] = field(default_factory=dict)
    alarm_starts: Mapping[str, Mapping[str, Mapping[str, float]]] = field(default_factory=dict)
    upstream_reports: Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]] = field(default_factory=dict)
    backend_streaks: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    standalone: bool = False  # The config has no `[cluster]`.
    # Members that are running but not participating: name -> reason.
    stuck: Mapping[str, str] = field(default_factory=dict)
    # Instances that are in the config file but are not members: name -> advice.
    non_members: Mapping[str, str] = field(default_factory=dict)
    virtual_addresses: tuple[VirtualAddressStatus, ...] = ()
    is_contacting: bool = False
    broken_links: tuple[tuple[str, str], ...] = ()

    @property
    def unreachable(self) -> list[str]:
        """The names of the members that do not respond, although they were not stopped."""
        return [each.name for each in self.members if not each.live and not each.stopped]

    @property
    def is_cut_off(self) -> bool:
        """Whether this instance has no quorum, and cannot reach half of the members or more."""
        has_lost_quorum = self.state == "no-quorum" and not self.is_contacting
        return has_lost_quorum and 2 * len(self.unreachable) >= len(self.members) > 1

    @property
    def failure_tolerance(self) -> int:
        """How many more voters can fail. Absent and stuck voters count as failed already."""
        healthy = [each.name for each in self._healthy_voters()]
        tolerance = max(0, len(healthy) - self._quorum_size())
        while (
            tolerance
            and self.broken_links
            and not all(map(self._can_elect_leader, combinations(healthy, len(healthy) - tolerance)))
        ):
            tolerance -= 1
        return tolerance

    def _can_elect_leader(self, voters: tuple[str, ...]) -> bool:
        """Whether one of these voters reaches a quorum of them. Members do not relay messages."""
        return any(
            sum((min(one, other), max(one, other)) not in self.broken_links for other in voters)
            >= self._quorum_size()
            for one in voters
        )

    def placement_warnings(self) -> list[str]:
        """Describe the zones, and the unlisted members, whose loss would end the quorum."""
        if self.state != "ok" or self.store or len(self.members) <= 1:
            return []
        voters, healthy = self._voters(), self._healthy_voters()
        warnings = []
        for zone in sorted({each.zone for each in healthy} - {""}):
            if sum(each.zone != zone for each in healthy) < self._quorum_size():
                names = ", ".join(each.name for each in healthy if each.zone == zone)
                remedy = "the voters need three zones, and a minority in each"
                if len(healthy) < len(voters):
                    remedy = "restore the unavailable voters"
                warnings.append(f"the loss of zone {zone} ({names}) would end the quorum; {remedy}")
        without_zone = [each.name for each in voters if not each.zone]
        if without_zone and any(each.zone for each in self.members):
            warnings.append(
                f"{', '.join(without_zone)}: voting without a zone, so the loss of one zone may end the"
                " quorum; add the member's network to [zones], or set instance.zone"
            )
        unlisted = [each.name for each in voters if each.listed is False]
        if len(unlisted) >= self._quorum_size():
            warnings.append(
                f"{', '.join(unlisted)}: not listed in cluster.members, but holding a majority of the votes,"
                " so deleting these machines would end the quorum; add a permanent member to its own"
                ' cluster.members, and let temporary members join with cluster.role = "learner"'
            )
        return warnings

    def _voters(self) -> list[MemberStatus]:
        return [each for each in self.members if each.role == "voter"]

    def _healthy_voters(self) -> list[MemberStatus]:
        return [each for each in self._voters() if not each.is_absent and each.name not in self.stuck]

    def _quorum_size(self) -> int:
        return len(self._voters()) // 2 + 1
