"""The parts of `ClusterMember` that bootstrapping, the monitor and the admin API use."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from lb.cluster.log.last_known_good import ActiveRegistry
from lb.cluster.log.replica import Replica
from lb.cluster.membership.confirmation import StopRecords, Unconfirmed
from lb.cluster.membership.member_identity import IdentityAndLogFiles, MemberIdentity
from lb.cluster.transport.peers import PeerTransport
from lb.cluster.transport.rpc import Call, Replies
from lb.config.sections.schema import Cluster
from lb.registry.state import Registry
from lb.registry.values import Actor
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class HaltReason:
    """Why this instance is not participating: a `status.ClusterState`, and details with advice."""

    state: str
    detail: str


class LocalMember(Protocol):
    """What the admin API may do with this instance's member. `ClusterMember` documents the methods."""

    async def ask_all[R](self, request: Call[R], own: Awaitable[R], seconds: float = ...) -> Replies[R]:
        """Ask every member, including this instance, whose reply is `own`."""

    async def ask_others[R](self, request: Call[R], seconds: float) -> Replies[R]:
        """Ask every other member."""

    def unconfirmed(self, answers: Mapping[str, bool] | None = None) -> Unconfirmed:
        """Return the members that have not confirmed a change."""

    async def make_durable(self, revision: int, seconds: float = ...) -> bool:
        """Ensure that an applied `revision` survives a restart without a quorum."""

    async def require_feature_level(self, level: int, by: Actor) -> None:
        """Raise the feature level if it is below `level`."""

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait for a condition on the registry or the leader, and return whether it became true."""


class MemberState(Protocol):
    """The current state of this instance's cluster membership."""

    name: str
    config: Callable[[], Cluster | None]  # Returns None for a standalone instance.
    wall: Callable[[], float]  # Returns Unix time, in seconds.
    files: IdentityAndLogFiles
    active: ActiveRegistry
    stops: StopRecords
    identity: MemberIdentity | None
    replica: Replica | None
    peers: PeerTransport | None
    halted: HaltReason | None

    @property
    def registry(self) -> Registry:
        """The newest registry that is safe to route traffic by."""

    @property
    def address(self) -> str:
        """This instance's peer address. Empty for a standalone instance."""

    @property
    def uses_certificates(self) -> bool:
        """Whether peers prove their names, which they do only with `cluster.tls`."""

    def on_removed(self) -> None:
        """Report that this member was removed from the cluster, and stop its replica."""
