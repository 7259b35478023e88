"""
Operations that must run on the leader, but can be requested on any member.

On the leader, each is a direct call. A follower forwards the method name and arguments to the
leader, and returns its result or raises its error.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import wraps
from typing import Any, Concatenate, ParamSpec

from lb.cluster.journal_replica import AnyReplica
from lb.cluster.leader_tasks import LeaderTasks
from lb.cluster.member import TRANSFER_SECONDS_MAX, Group
from lb.cluster.proposals import (
    NoQuorum,
    RefusedError,
    UnknownOutcome,
    refuse,
)
from lb.cluster.raft_replica import ELECTION_SECONDS
from lb.cluster.transport.peers import (
    CallRefused,
    Claim,
    Method,
    PeerRefused,
    PeerTimeout,
    PeerUnreachable,
)
from lb.errors import AccordError
from lb.raft.messages import NOBODY
from lb.registry import BackendEntry, By, RenewLease, from_plain, member_named, to_plain
from lb.registry.locks import lost

ASK_SECONDS_MAX = 4.5

Plain = dict[str, Any]
P = ParamSpec("P")
Call = Callable[Concatenate["LeaderCalls", P], Awaitable[Plain]]

ON_LEADER: dict[str, Call[...]] = {}  # The methods decorated with `on_leader`, by name.


def on_leader(method: Call[P]) -> Call[P]:
    """
    Decorate a method so that it runs on the leader. Arguments must be positional.

    The wrapper raises NoQuorum if the call could not be sent, and UnknownOutcome if it was sent but
    no response arrived.
    """
    ON_LEADER[method.__name__] = method

    @wraps(method)
    async def anywhere(self: LeaderCalls, /, *given: P.args, **named: P.kwargs) -> Plain:
        assert not named, "internal error: only a log position can be sent to the leader"
        group = self._group
        if group.member().leads:
            return await method(self, *given, **named)
        if group.peers is None or group.leader in (NOBODY, group.own_id):
            raise NoQuorum("the cluster currently has no leader", "try again in a moment")
        params = {"given": [to_plain(each) if isinstance(each, By) else each for each in given]}
        try:
            return await group.peers.call(group.leader, method.__name__, params, ASK_SECONDS_MAX)
        except PeerRefused as error:
            raise _raised_there(error) from None
        except PeerTimeout as error:
            raise UnknownOutcome(f"the cluster leader did not respond: {error.message}") from None
        except PeerUnreachable as error:
            if error.sent:
                raise UnknownOutcome(
                    f"lost the connection to the cluster leader: {error.message}"
                ) from None
            raise NoQuorum(f"cannot reach the cluster leader: {error.message}") from None

    return anywhere


class LeaderCalls:
    """The leader-only operations of one `Group`."""

    def __init__(self, group: Group) -> None:
        self._group = group

    @on_leader
    async def renew(self, upstream: str, key: str, by: By) -> Plain:
        """Renew a backend's lease. Return `{"ttl": seconds, "suspect": bool}`."""
        replica, leader_tasks = self.leading()

        def leased() -> BackendEntry | None:
            entry = replica.registry.upstreams.get(upstream)
            backend = entry.backends.get(key) if entry else None
            return backend if backend and backend.ttl is not None else None

        backend = leased()
        if backend is None:
            # A follower may have acknowledged it before the leader applied it.
            await replica.confirm()
            backend = leased()
        gone = RefusedError(
            "not-found",
            f"{upstream} has no leased backend {key} (a backend registered with a ttl)",
            "register the backend again",
        )
        if backend is None:
            raise gone
        if not await leader_tasks.renew(upstream, key):
            now = self._group.wall()
            command = RenewLease(upstream=upstream, by=by, at=now, key=key)
            refuse(await replica.propose(command))
        elif leased() is None:  # The backend's removal was applied during the renewal.
            raise gone
        return {"ttl": backend.ttl, "suspect": False}

    @on_leader
    async def renew_lock(self, name: str, token: int) -> Plain:
        """Renew a lock for its full TTL. Raise RefusedError `lock-lost` if it is no longer held."""
        replica, leader_tasks = self.leading()
        if await leader_tasks.renew_lock(name, token):
            return {}
        why = lost(name, token, replica.registry.locks.get(name))
        raise RefusedError(why.code.value, why.detail, why.hint)

    @on_leader
    async def remove(self, name: str, force: bool, by: By) -> Plain:
        """Remove a member. With `force`, do so even if the voters left up are not a quorum."""
        replica, leader_tasks = self.leading()
        # A new leader must commit an entry in its own term before it changes the membership.
        await self._group.until(lambda: replica.up_to_date, ELECTION_SECONDS)
        await leader_tasks.remove(name, by, force=force)
        return {"revision": replica.registry.revision}

    @on_leader
    async def transfer(self, to: str | None, by: By) -> Plain:
        """
        Transfer leadership to `to`, or by default to the most up-to-date other voter.

        Returns `{"leader": name}`.
        """
        replica, leader_tasks = self.leading()
        wanted = member_named(replica.registry, to) if to else leader_tasks.successor()
        if wanted is None:
            raise RefusedError(
                "not-found",
                f"member {to} does not exist"
                if to
                else "no other voting member is up to take over as the cluster leader",
            )
        if wanted.id == replica.id:
            return {"leader": wanted.name}
        if wanted.id not in replica.status().conf.voters:
            raise RefusedError(
                "conflict",
                f"{wanted.name} is a learner (a non-voting member) and cannot become the leader",
            )
        if not leader_tasks.is_up(wanted.id):
            raise RefusedError(
                "conflict",
                f"{wanted.name} is unresponsive and cannot become the leader",
                "run `lb cluster status` to see which members are up",
            )
        replica.transfer(wanted.id)
        patience = TRANSFER_SECONDS_MAX + ELECTION_SECONDS
        if await self._group.until(lambda: self._group.leader == wanted.id, patience):
            return {"leader": wanted.name}
        raise NoQuorum(
            f"{wanted.name} did not become the leader in time",
            "run `lb cluster status` for details",
        )

    def leading(self) -> tuple[AnyReplica, LeaderTasks]:
        """Return the replica and its leader tasks. Raise NoQuorum unless this is the leader."""
        replica, leader_tasks = self._group.replica, self._group.leader_tasks
        if replica is None or leader_tasks is None or not replica.leads:
            raise NoQuorum(
                f"{self._group.name} is not the cluster leader", "send the request to the leader"
            )
        return replica, leader_tasks

    def for_leader(self) -> Mapping[str, Method]:
        """Return the RPC handlers for forwarded calls, by method name."""

        def method(call: Call[...]) -> Method:
            async def run(_: Claim, params: Plain) -> Plain:
                given = (
                    from_plain(By, each) if isinstance(each, dict) else each
                    for each in params["given"]
                )
                return await call(self, *given)

            return refusing(run)

        return {name: method(call) for name, call in ON_LEADER.items()}


# --- Passing errors between members ---------------------------------------------------------------


def refusing(method: Method) -> Method:
    """Wrap an RPC handler so that its errors reach the caller as `CallRefused` with a code."""

    async def call(claim: Claim, params: Plain) -> Plain:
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


def _raised_there(refused: PeerRefused) -> AccordError:
    """Convert a peer's error response back to the exception that the peer raised."""
    for kind in (NoQuorum, UnknownOutcome):
        if refused.code == kind.code:
            return kind(refused.message, refused.hint)
    return RefusedError(refused.code, refused.message, refused.hint)
