"""
Operations that must run on the leader, but can be requested on any member.

On the leader, each is a direct call. A follower forwards the request to the leader, and returns its
reply or raises its error.
"""

from typing import cast

from lb.cluster.log.registry_store import NoQuorum, RefusedError, UnknownOutcome, raise_if_refused
from lb.cluster.log.replica import ELECTION_TIMEOUT_S, Replica
from lb.cluster.member import TRANSFER_TIMEOUT_S, ClusterMember
from lb.cluster.membership import calls
from lb.cluster.membership.leader_tasks import LeaderTasks
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.peers import MALFORMED_REPLY
from lb.cluster.transport.rpc import Call, Done
from lb.errors import AccordError
from lb.raft.messages import NO_MEMBER
from lb.registry.commands import RenewLease
from lb.registry.locks import lock_lost_refusal
from lb.registry.members import find_member
from lb.registry.values import BackendEntry

FORWARD_TIMEOUT_S = 4.5


class LeaderRpc:
    """The leader-only operations of one `ClusterMember`."""

    def __init__(self, cluster: ClusterMember) -> None:
        self._cluster = cluster
        # A member that no longer leads rejects these calls, so a request is never forwarded twice.
        self._leader_handlers = [
            calls.RenewBackendLease.handled_by(self._renew),
            calls.RenewLock.handled_by(self._renew_lock),
            calls.RemoveMember.handled_by(self._remove),
            calls.TransferLeadership.handled_by(self._transfer),
        ]

    async def call_leader[R](self, request: Call[R]) -> R:
        """
        Run a request on the leader, and return its reply.

        Raises:
            NoQuorum: The request could not be sent.
            UnknownOutcome: The request was sent, but no valid reply arrived.
            RefusedError: The leader rejected the request.
        """
        cluster = self._cluster
        if cluster.require_replica().is_leader:
            handler = next(each for each in self._leader_handlers if each.call is type(request))
            return cast(R, await handler.run(request, None))
        if cluster.peers is None or cluster.leader in (NO_MEMBER, cluster.own_id):
            raise NoQuorum("the cluster currently has no leader", "try again in a moment")
        try:
            return await cluster.peers.call(cluster.leader, request, FORWARD_TIMEOUT_S)
        except PeerRefused as error:
            raise _decode_peer_error(error) from None
        except PeerTimeout as error:
            raise UnknownOutcome(f"the cluster leader did not respond: {error.message}") from None
        except PeerUnreachable as error:
            if error.sent:
                raise UnknownOutcome(f"lost the connection to the cluster leader: {error.message}") from None
            raise NoQuorum(f"cannot reach the cluster leader: {error.message}") from None

    async def _renew(self, request: calls.RenewBackendLease) -> calls.RenewedLease:
        """Renew a backend's lease. Raise RefusedError `not-found` if it has none."""
        upstream, key = request.upstream, request.key
        replica, leader_tasks = self.require_leader()

        def leased_backend() -> BackendEntry | None:
            entry = replica.registry.upstreams.get(upstream)
            backend = entry.backends.get(key) if entry else None
            return backend if backend and backend.ttl is not None else None

        backend = leased_backend()
        if backend is None:
            # A follower may have acknowledged it before the leader applied it.
            await replica.read_barrier()
            backend = leased_backend()
        not_found = RefusedError(
            "not-found",
            f"{upstream} has no leased backend {key} (a backend registered with a ttl)",
            "register the backend again",
        )
        if backend is None or backend.ttl is None:
            raise not_found
        if not await leader_tasks.renew_lease(upstream, key):
            now = self._cluster.wall()
            command = RenewLease(upstream=upstream, by=request.by, at=now, key=key)
            raise_if_refused(await replica.propose(command))
        elif leased_backend() is None:  # The backend's removal was applied during the renewal.
            raise not_found
        return calls.RenewedLease(backend.ttl)

    async def _renew_lock(self, request: calls.RenewLock) -> Done:
        """Renew a lock for its full TTL. Raise RefusedError `lock-lost` if it is no longer held."""
        replica, leader_tasks = self.require_leader()
        if await leader_tasks.renew_lock(request.name, request.token):
            return Done()
        reason = lock_lost_refusal(request.name, request.token, replica.registry.locks.get(request.name))
        raise RefusedError(reason.code.value, reason.detail, reason.hint)

    async def _remove(self, request: calls.RemoveMember) -> calls.RegistryVersion:
        """Remove a member, and return the resulting version of the registry."""
        replica, leader_tasks = self.require_leader()
        # A new leader must commit an entry in its own term before it changes the membership.
        await self._cluster.wait_until(lambda: replica.is_ready_leader, ELECTION_TIMEOUT_S)
        await leader_tasks.remove_member(request.name, request.by, force=request.force)
        return calls.RegistryVersion(replica.registry.id, replica.registry.revision)

    async def _transfer(self, request: calls.TransferLeadership) -> calls.NewLeader:
        """Transfer leadership, and wait until the new leader has taken over."""
        to = request.to
        replica, leader_tasks = self.require_leader()
        target = find_member(replica.registry, to) if to else leader_tasks.pick_successor()
        if target is None:
            no_successor = "no other voting member is up to take over as the cluster leader"
            raise RefusedError("not-found", f"member {to} does not exist" if to else no_successor)
        if target.id == replica.id:
            return calls.NewLeader(target.name)
        if target.id not in replica.status().conf.voters:
            raise RefusedError(
                "conflict", f"{target.name} is a learner (a non-voting member) and cannot become the leader"
            )
        if not leader_tasks.is_up(target.id):
            raise RefusedError(
                "conflict",
                f"{target.name} is unresponsive and cannot become the leader",
                "run `lb cluster status` to see which members are up",
            )
        replica.transfer_leadership(target.id)
        timeout = TRANSFER_TIMEOUT_S + ELECTION_TIMEOUT_S
        if await self._cluster.wait_until(lambda: self._cluster.leader == target.id, timeout):
            return calls.NewLeader(target.name)
        raise NoQuorum(
            f"{target.name} did not become the leader in time", "run `lb cluster status` for details"
        )

    def require_leader(self) -> tuple[Replica, LeaderTasks]:
        """Return the replica and its leader tasks. Raise NoQuorum unless this is the leader."""
        replica, leader_tasks = self._cluster.replica, self._cluster.leader_tasks
        if replica is None or leader_tasks is None or not replica.is_leader:
            raise NoQuorum(
                f"{self._cluster.name} is not the cluster leader", "send the request to the leader"
            )
        return replica, leader_tasks


def _decode_peer_error(refused: PeerRefused) -> AccordError:
    """Convert a peer's error response back to the exception that the peer raised."""
    if refused.code == MALFORMED_REPLY:
        return UnknownOutcome(refused.message, refused.hint)
    for kind in (NoQuorum, UnknownOutcome):
        if refused.code == kind.code:
            return kind(refused.message, refused.hint)
    return RefusedError(refused.code, refused.message, refused.hint)
