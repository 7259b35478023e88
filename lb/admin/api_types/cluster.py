"""Responses about the cluster: its status, membership, recovery and config rollouts."""

from typing import Annotated, Literal, NotRequired, TypedDict, get_args

from lb.admin.api_types.json_schema import SchemaKeywords
from lb.admin.api_types.registry import (
    Actor,
    ChangeStamp,
    Committed,
    Confirmation,
    Revision,
    RolloutRef,
    UnixTime,
)
from lb.cluster.log.status import ClusterState, Role


class ClusterSummary(Revision):
    """The cluster as this instance sees it. `leader` is empty if there is no leader."""

    id: str
    role: Role
    leader: str
    term: int
    quorum: bool
    state: Annotated[str, SchemaKeywords(enum=list(get_args(ClusterState)))]
    detail: str
    age_s: Annotated[float, "Seconds since the registry was last known to be current."]
    waiting_for: list[str]
    standalone: NotRequired[Annotated[bool, "Whether this instance runs alone, without `[cluster]`."]]
    contacting: NotRequired[Annotated[bool, "Whether it has just started, and still awaits other members."]]


class Member(TypedDict):
    """A member. `match` is its last log index, `lag` is in entries, and unknown values are null."""

    name: str
    address: str
    role: Literal["voter", "learner"]
    id: int
    match: int | None
    lag: int | None
    last_contact_ms: int | None
    version: str
    uptime_s: float | None
    config_hash: str
    live: bool
    stopped: NotRequired[Annotated[bool, "Whether it was stopped cleanly, and has not been seen since."]]
    alarms: dict[str, str]
    zone: Annotated[str, "Its zone, or empty if it has none."]
    listed: Annotated[bool | None, "Whether its own `cluster.members` lists it."]


class VirtualAddress(TypedDict):
    """An address in `cluster.virtual_addresses`. Exactly one member should hold it."""

    address: str
    holders: list[str]
    unknown: Annotated[list[str], "The members that have not said whether they hold the address."]


class ClusterDetails(ClusterSummary):
    """The cluster and its members."""

    commit: int
    applied: int
    failure_tolerance: int
    store: Annotated[str, "The URL of the external store, or empty for the embedded log."]
    downgrade_window_s: int
    diagnosed: Annotated[bool, "Whether there is no quorum, and `detail` gives the cause."]
    placement_warnings: Annotated[list[str], "The zones and unlisted members that the quorum depends on."]
    members: list[Member]
    non_members: dict[str, str]
    virtual_addresses: NotRequired[list[VirtualAddress]]


class Cluster(ClusterDetails):
    """The cluster and its members, as the instance `name` sees them."""

    name: str


class AddedMember(Committed):
    """The result of adding a member. The state is `member` if it had already joined."""

    member: str
    state: Literal["member", "joining"]


class Leader(Confirmation):
    """The name of the new leader."""

    leader: str


class NewCluster(Revision):
    """The ID of a new cluster. `alive` lists members that were declared lost but still run."""

    cluster: str
    alive: NotRequired[dict[str, str]]


class Migration(Committed):
    """The result of a migration. `destination_revision` is the revision in the destination store."""

    to: str
    destination_revision: NotRequired[int]


class OkToStop(TypedDict):
    """Whether the `remaining` voters are at least the number `needed` for a quorum."""

    ok: bool
    reason: str
    voters: int
    needed: int
    remaining: int


class Backup(Revision):
    """A backup of the registry. Its other fields are internal; keep them for a restore."""

    format: int
    id: str


class CertificateFiles(TypedDict):
    """Certificates with their keys, by path in the data directory. A backup's last page is empty."""

    files: dict[str, str]


class RestoredCertificates(TypedDict):
    """The outcome for each file. `kept` means that the instance has the same or a better certificate."""

    outcomes: dict[str, Literal["restored", "kept", "expired", "invalid"]]


class Vote(TypedDict):
    """A member's vote on a rollout, or null if it has not voted yet."""

    vote: Literal["yes", "no"] | None
    reason: NotRequired[str]


class MemberRollout(TypedDict, total=False):
    """The rollout that a member runs, or 0 for its own file. An unreachable member has `error`."""

    rollout: int
    problem: str
    error: str


class Rollout(RolloutRef, Confirmation):
    """A config rollout. `skipped_sections` lists the per-instance sections that were not rolled out."""

    reason: str
    by: Actor
    at: UnixTime
    revision: int | None
    ended: ChangeStamp | None
    votes: dict[str, Vote]
    confirm_by: NotRequired[UnixTime]
    changed: NotRequired[str]
    active: NotRequired[int | None]
    members: NotRequired[dict[str, MemberRollout]]
    warnings: NotRequired[list[str]]
    skipped_sections: NotRequired[list[str]]


class Rollouts(Confirmation):
    """Recent rollouts, newest first. `active` and `voting` are rollout IDs."""

    active: int | None
    voting: int | None
    members: dict[str, MemberRollout]
    rollouts: list[Rollout]
