"""Sets of IP networks, used for trusted proxies, client blocks and plugin allow-lists."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final

from lb.net.ip import UNIX, client_ip, unmapped_network

CLIENTS_KEPT_MAX: Final = 4096  # Memoised lookups per set.
# Memoised parsed networks: a large set is rebuilt on every change.
NETWORKS_KEPT_MAX: Final = 16_384


class Networks:
    """
    A set of IP networks. Test a client with `req.client in networks`.

    The entry `unix` matches Unix socket clients. IPv4-mapped IPv6 addresses are treated as IPv4.
    """

    def __init__(self, networks: Iterable[str]) -> None:
        words = set(networks)
        self._has_unix = "unix" in words  # `_unix` is reserved by the C compiler.
        # Network prefixes, keyed by IP version and number of host bits. A lookup costs one set test
        # per prefix length, regardless of the number of networks.
        self._heads: dict[tuple[int, int], set[int]] = {}
        for word in words - {"unix"}:
            length, head = _head_of(word)
            self._heads.setdefault(length, set()).add(head)
        self._known: dict[str, bool] = {}

    def __bool__(self) -> bool:
        """Return whether the set is non-empty."""
        return self._has_unix or bool(self._heads)

    def __contains__(self, client: str) -> bool:
        """Return whether a client's address is in one of the networks."""
        known = self._known.get(client)
        if known is None:
            if len(self._known) >= CLIENTS_KEPT_MAX:
                self._known.clear()
            known = self._known[client] = self._judge(client)
        return known

    def _judge(self, client: str) -> bool:
        if client.startswith(UNIX):
            return self._has_unix
        try:
            return self.has_address(client_ip(client))
        except ValueError:
            return False

    def has_address(self, address: IPv4Address | IPv6Address) -> bool:
        """Return whether a parsed IP address is in one of the networks."""
        number, family = int(address), address.version
        return any(
            version == family and number >> free in heads
            for (version, free), heads in self._heads.items()
        )


@lru_cache(maxsize=NETWORKS_KEPT_MAX)
def _head_of(word: str) -> tuple[tuple[int, int], int]:
    """Parse a network into ((IP version, number of host bits), prefix as an integer)."""
    network = unmapped_network(ip_network(word, strict=False))
    free = network.max_prefixlen - network.prefixlen
    return (network.version, free), int(network.network_address) >> free
