"""Finds the endpoint for a request whose plugin prefers one endpoint or a whole backend."""

import random
from collections.abc import Collection, Sequence

from lb.balance import Balancer, make_balancer
from lb.proxy.backends.endpoint import LiveEndpoint


class PreferredEndpointIndex:
    """The endpoints that a plugin may prefer. It is rebuilt when they or their weights change."""

    def __init__(self, endpoints: Sequence[LiveEndpoint], policy: str, rng: random.Random) -> None:
        self.endpoints = endpoints
        self.names = tuple(live.name for live in endpoints)
        # Only the upstream's main balancer learns when requests start and end, so a policy that
        # counts requests cannot be used here.
        self._policy = "hash" if policy == "hash" else "round_robin"
        self._rng = rng
        self._balancers: dict[str, Balancer[LiveEndpoint]] = {}  # At most one per backend.
        self._after_return: dict[int, Balancer[LiveEndpoint]] = {}  # See `owner_after_return`.
        self._by_name: dict[str, list[LiveEndpoint]] = {}
        for live in endpoints:
            self._by_name.setdefault(live.key, []).append(live)
            if live.name != live.key:
                self._by_name[live.name] = [live]

    def pick(
        self, name: str, skipped: Collection[LiveEndpoint], key: bytes, now: float
    ) -> LiveEndpoint | None:
        """
        Return the endpoint called `name`, or one endpoint of the backend with that key.

        Returns None if there is none outside `skipped`. `key` is the request's hash key.
        """
        matches = self._by_name.get(name)
        if matches is None:
            return None
        if len(matches) == 1:
            return None if matches[0] in skipped else matches[0]
        if not all(live.weight for live in matches):  # Balancers take no endpoint of weight 0.
            remaining = [live for live in matches if live not in skipped]
            return self._rng.choice(remaining) if remaining else None
        balancer = self._balancers.get(name)
        if balancer is None:
            balancer = self._balancers[name] = make_balancer(self._policy, matches, self._rng)
        return balancer.pick(skipped, key, now)

    def owner_after_return(
        self, ejected: Sequence[LiveEndpoint], version: int, key: bytes
    ) -> LiveEndpoint | None:
        """Return the endpoint of a version that would own a hash key if the `ejected` ones returned."""
        balancer = self._after_return.get(version)
        if balancer is None:
            endpoints = {*self.endpoints, *(live for live in ejected if live.can_serve)}
            peers = [live for live in endpoints if live.version == version]
            balancer = self._after_return[version] = make_balancer("hash", peers, self._rng)
        return balancer.pick((), key)
