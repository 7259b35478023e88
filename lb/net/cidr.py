"""Sets of IP networks, used for trusted proxies, client blocks and plugin allow-lists."""

# Compiled: it runs for requests with address rules.

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final

from lb.net.ip import UNIX, client_network, parse_client_ip, unmap_ipv4_network
from lb.support.memo import memoise
from lb.support.mypyc import mypyc_attr

CLIENTS_CACHED_MAX: Final = 4096  # Memoised lookups per set.
# Memoised parsed networks: a large set is rebuilt on every change.
NETWORKS_CACHED_MAX: Final = 32_768


@mypyc_attr(allow_interpreted_subclasses=True)  # Plugins may subclass, copy and pickle it.
class Networks:
    """
    A set of IP networks. To test whether a client is in one, call `req.is_client_in(networks)`.

    The set can also contain "unix", which matches clients that connect through a Unix socket. IPv4-mapped
    IPv6 addresses are treated as IPv4.
    """

    __slots__ = ("_has_unix", "_memo", "_prefixes")

    def __init__(self, networks: Iterable[str | IPv4Network | IPv6Network]) -> None:
        entries = {str(each) for each in networks}
        self._has_unix = "unix" in entries  # `_unix` is reserved by the C compiler.
        # Network prefixes, keyed by IP version and number of host bits. A lookup costs one set test
        # per prefix length, regardless of the number of networks.
        self._prefixes: dict[tuple[int, int], set[int]] = {}
        for entry in entries - {"unix"}:
            length, prefix = _parse_network(entry)
            self._prefixes.setdefault(length, set()).add(prefix)
        self._memo: dict[str, bool] = {}

    def __bool__(self) -> bool:
        """Return whether the set is non-empty."""
        return self._has_unix or bool(self._prefixes)

    def __contains__(self, client: str) -> bool:
        """Return whether a client's address is in one of the networks."""
        known = self._memo.get(client)
        if known is None:
            known = memoise(self._memo, client, self._match_client(client), CLIENTS_CACHED_MAX)
        return known

    def _match_client(self, client: str) -> bool:
        if client.startswith(UNIX):
            return self._has_unix
        try:
            return self.has_address(parse_client_ip(client))
        except ValueError:
            return False

    def has_address(self, address: IPv4Address | IPv6Address) -> bool:
        """Return whether a parsed IP address is in one of the networks."""
        return self._has_packed(address.packed)

    def _has_single_address(self, client: str) -> bool:
        """Whether a client's IP address is listed by itself, and not only as a part of a range."""
        address = parse_client_ip(client)
        return int(address) in self._prefixes.get((address.version, 0), ())

    def _has_packed(self, packed: bytes) -> bool:
        number, family = int.from_bytes(packed, "big"), 4 if len(packed) == 4 else 6
        return any(
            version == family and number >> host_bits in prefixes
            for (version, host_bits), prefixes in self._prefixes.items()
        )


class ClientNetworks(Networks):
    """
    Networks that also contain each client whose address embeds one of their IPv4 addresses, as with NAT64.

    Use this class to block or to find clients, and never to grant access.
    """

    __slots__ = ()

    def has_address(self, address: IPv4Address | IPv6Address) -> bool:
        """Return whether a parsed IP address, or the IPv4 address that it counts as, is in a network."""
        if super().has_address(address):
            return True
        if isinstance(address, IPv4Address):
            return False
        key = client_network(str(address))
        return ":" not in key and super().has_address(IPv4Address(key))


def is_network(text: str) -> bool:
    """Whether `text` is an IP address or a CIDR network that `Networks` accepts."""
    try:
        _parse_network(text)
    except ValueError:
        return False
    return True


@lru_cache(maxsize=NETWORKS_CACHED_MAX)
def _parse_network(entry: str) -> tuple[tuple[int, int], int]:
    """Parse a network into ((IP version, number of host bits), prefix as an integer)."""
    network = unmap_ipv4_network(ip_network(entry, strict=False))
    host_bits = network.max_prefixlen - network.prefixlen
    return (network.version, host_bits), int(network.network_address) >> host_bits
