"""
Keeps a hostname's HTTP-01 challenges away from its backend while Accord repeats a refused order.

A route can pass challenges to a backend. If that backend responds to every token, as acme.sh does in its
stateless mode, the CA never sees Accord's response. The first attempt is not reserved, because a backend
that starts together with Accord places its own order at the same time.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from lb.certificates.order.order_process import ORDER_TIMEOUT_S
from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import Call, Done
from lb.config.sections.schema import Config
from lb.http.paths import names_acme_challenges
from lb.http.routes.host_patterns import patterns_that_cover

APPLY_TIMEOUT_S: Final = 3.0  # How long a member waits for its workers.
PEER_TIMEOUT_S: Final = APPLY_TIMEOUT_S + 2
RESERVED_MAX_S = PEER_TIMEOUT_S + ORDER_TIMEOUT_S  # In case the ordering member dies. Tests patch it.


class ReserveChallenges(Call[Done], method="reserve_challenges"):
    """Start or end the period in which a member responds to all challenges for a hostname itself."""

    hostname: str
    reserved: bool


def has_challenge_route(config: Config, name: str) -> bool:
    """Return whether a route may pass the hostname's challenges to a backend."""
    patterns = {name, *patterns_that_cover(name)}
    patterns |= {route.canonical_host for route in config.route.values() if name in route.host}
    return any(
        any(map(names_acme_challenges, route.path))
        for route in config.route.values()
        if not route.host or not patterns.isdisjoint(route.host)
    )


class ChallengeReservations:
    """
    The hostnames whose challenges are reserved for an order of this or another member.

    Args:
        on_change: Receives all reserved hostnames, for the next config snapshot.
        publish: Publishes that snapshot, and waits for the workers.
    """

    def __init__(
        self,
        cluster: ClusterMember,
        on_change: Callable[[tuple[str, ...]], None],
        publish: Callable[[], Awaitable[None]],
    ) -> None:
        self._cluster = cluster
        self._on_change = on_change
        self._publish = publish
        self._expiries: dict[str, asyncio.TimerHandle] = {}

    @asynccontextmanager
    async def reserved(self, name: str) -> AsyncIterator[None]:
        """Reserve the challenges on every reachable member, because the CA may contact any of them."""
        await self._tell_all(ReserveChallenges(name, reserved=True))
        try:
            yield
        finally:
            await self._tell_all(ReserveChallenges(name, reserved=False))

    async def apply(self, request: ReserveChallenges) -> Done:
        """Start or end a reservation on this instance, and wait until its workers know."""
        self._set(request.hostname, reserved=request.reserved)
        await self._publish()
        return Done()

    async def _tell_all(self, request: ReserveChallenges) -> None:
        await self._cluster.ask_all(request, self.apply(request), PEER_TIMEOUT_S)

    def _set(self, name: str, *, reserved: bool) -> None:
        if expiry := self._expiries.pop(name, None):
            expiry.cancel()
        if reserved:
            loop = asyncio.get_running_loop()
            self._expiries[name] = loop.call_later(RESERVED_MAX_S, lambda: self._set(name, reserved=False))
        self._on_change(tuple(self._expiries))
