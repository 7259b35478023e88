"""
Operations that must run on the leader, but can be requested on any member.

On the leader, each is a direct call. A follower forwards the method name and arguments to the
leader, and returns its result or raises its error.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import Concatenate, ParamSpec

from lb.cluster.leader_tasks import LeaderTasks
from lb.cluster.member import TRANSFER_TIMEOUT_S, ClusterMember
from lb.cluster.raft_replica import ELECTION_TIMEOUT_S
from lb.cluster.registry_store import NoQuorum, RefusedError, UnknownOutcome, raise_if_refused
from lb.cluster.replica import Replica
from lb.cluster.transport.peers import (
    CallRefused,
    PeerIdentity,
    PeerRefused,
    PeerTimeout,
    PeerUnreachable,
    RpcHandler,
)
from lb.errors import AccordError
from lb.raft.messages import NO_MEMBER
from lb.registry import Actor, BackendEntry, RenewLease, find_member, from_dict, to_dict
from lb.registry.locks import lock_lost_refusal
from lb.support.json_types import JsonDict

FORWARD_TIMEOUT_S = 4.5

P = ParamSpec("P")
Call = Callable[Concatenate["LeaderRpc", P], Awaitable[JsonDict]]

ON_LEADER: dict[str, Call[...]] = {}  # The methods decorated with `on_leader`, by name.


def on_leader(method: Call[P]) -> Call[P]:
    """
    Decorate a method so that it runs on the leader. Arguments must be positional.

    The wrapper raises NoQuorum if the call could not be sent, and UnknownOutcome if it was sent but
    no response arrived.
    """
    ON_LEADER[method.__name__] = method

    @wraps(method)
    async def wrapper(self: LeaderRpc, /, *args: P.args, **kwargs: P.kwargs) -> JsonDict:
        assert not kwargs, "internal error: only a log position can be sent to the leader"
        cluster = self._cluster
        if cluster.require_replica().is_leader:
            return await method(self, *args, **kwargs)
        if cluster.peers is None or cluster.leader in (NO_MEMBER, cluster.own_id):
            raise NoQuorum("the cluster currently has no leader", "try again in a moment")
        params = {"given": [to_dict(each) if isinstance(each, Actor) else each for each in args]}
        try:
            return await cluster.peers.call(cluster.leader, method.__name__, params, FORWARD_TIMEOUT_S)
        except PeerRefused as error:
            raise _decode_peer_error(error) from None
        except PeerTimeout as error:
            raise UnknownOutcome(f"the cluster leader did not respond: {error.message}") from None
        except PeerUnreachable as error:
            if error.sent:
                raise UnknownOutcome(f"lost the connection to the cluster leader: {error.message}") from None
            raise NoQuorum(f"cannot reach the cluster leader: {error.message}") from None

    return wrapper


class LeaderRpc:
    """The leader-only operations of one `ClusterMember`."""

    def __init__(self, cluster: ClusterMember) -> None:
        self._cluster = cluster

    @on_leader
    async def renew(self, upstream: str, key: str, by: Actor) -> JsonDict:
        """Renew a backend's lease. Return `{"ttl": seconds, "suspect": bool}`."""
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
        if backend is None:
            raise not_found
        if not await leader_tasks.renew_lease(upstream, key):
            now = self._cluster.wall()
            command = RenewLease(upstream=upstream, by=by, at=now, key=key)
            raise_if_refused(await replica.propose(command))
        elif leased_backend() is None:  # The backend's removal was applied during the renewal.
            raise not_found
        return {"ttl": backend.ttl, "suspect": False}

    @on_leader
    async def renew_lock(self, name: str, token: int) -> JsonDict:
        """Renew a lock for its full TTL. Raise RefusedError `lock-lost` if it is no longer held."""
        replica, leader_tasks = self.require_leader()
        if await leader_tasks.renew_lock(name, token):
            return {}
        reason = lock_lost_refusal(name, token, replica.registry.locks.get(name))
        raise RefusedError(reason.code.value, reason.detail, reason.hint)

    @on_leader
    async def remove(self, name: str, force: bool, by: Actor) -> JsonDict:
        """Remove a member. With `force`, do so even if the voters left up are not a quorum."""
        replica, leader_tasks = self.require_leader()
        # A new leader must commit an entry in its own term before it changes the membership.
        await self._cluster.wait_until(lambda: replica.is_ready_leader, ELECTION_TIMEOUT_S)
        await leader_tasks.remove_member(name, by, force=force)
        return {"revision": replica.registry.revision}

    @on_leader
    async def transfer(self, to: str | None, by: Actor) -> JsonDict:
        """
        Transfer leadership to `to`, or by default to the most up-to-date other voter.

        Returns `{"leader": name}`.
        """
        replica, leader_tasks = self.require_leader()
        target = find_member(replica.registry, to) if to else leader_tasks.pick_successor()
        if target is None:
            raise RefusedError(
                "not-found",
                f"member {to} does not exist"
                if to
                else "no other voting member is up to take over as the cluster leader",
            )
        if target.id == replica.id:
            return {"leader": target.name}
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
            return {"leader": target.name}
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

    def leader_rpc_handlers(self) -> Mapping[str, RpcHandler]:
        """Return the RPC handlers for forwarded calls, by method name."""

        def method(call: Call[...]) -> RpcHandler:
            async def run(_: PeerIdentity, params: JsonDict) -> JsonDict:
                args = (
                    from_dict(Actor, each) if isinstance(each, dict) else each for each in params["given"]
                )
                return await call(self, *args)

            return with_rpc_errors(run)

        return {name: method(call) for name, call in ON_LEADER.items()}


# --- Passing errors between members ---------------------------------------------------------------


def with_rpc_errors(method: RpcHandler) -> RpcHandler:
    """Wrap an RPC handler so that its errors reach the caller as `CallRefused` with a code."""

    async def call(claim: PeerIdentity, params: JsonDict) -> JsonDict:
        try:
            return await method(claim, params)
        except (KeyError, TypeError, ValueError) as error:
            raise CallRefused(
                "bad-request", f"malformed request from another cluster member: {error!r}", ""
            ) from None
        except AccordError as error:
            code = getattr(error, "code", "conflict")
            raise CallRefused(code, error.message, error.hint) from None

    return call


def _decode_peer_error(refused: PeerRefused) -> AccordError:
    """Convert a peer's error response back to the exception that the peer raised."""
    for kind in (NoQuorum, UnknownOutcome):
        if refused.code == kind.code:
            return kind(refused.message, refused.hint)
    return RefusedError(refused.code, refused.message, refused.hint)
