"""
The canonical text form of IP addresses: compressed, lower case, and never IPv4-mapped.

Client addresses, forwarded addresses, trusted networks and backends all use this form, so addresses
can be compared and counted as strings.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final

UNIX: Final = "unix:"  # The placeholder address of a Unix socket client.
_MAPPED: Final = "::ffff:"  # The prefix of an IPv4 peer's address on a dual-stack socket.
_MAPPED_BITS: Final = 96
_UNIQUE_LOCAL: Final = IPv6Network("fc00::/7")  # RFC 4193


def unmap_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Convert an IPv4-mapped IPv6 address to IPv4. Return other addresses unchanged."""
    inner = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return address if inner is None else inner


def unmap_ipv4_network(network: IPv4Network | IPv6Network) -> IPv4Network | IPv6Network:
    """Convert an IPv4-mapped IPv6 network to IPv4. Return other networks unchanged."""
    first = unmap_ipv4(network.network_address)
    if first is network.network_address or network.prefixlen < _MAPPED_BITS:
        return network
    return IPv4Network((int(first), network.prefixlen - _MAPPED_BITS))


def parse_client_ip(text: str) -> IPv4Address | IPv6Address:
    """
    Parse an address and drop its zone, which is only meaningful locally. May raise ValueError.
    """
    text = text.partition("%")[0]
    return unmap_ipv4(IPv6Address(text)) if ":" in text else IPv4Address(text)


def client_network(address: str) -> str:
    """Return the key that identifies one client: its IPv4 address, or its IPv6 /64 prefix."""
    if ":" not in address or address == UNIX:
        return address
    ip = parse_client_ip(address)
    return str(IPv6Address(int(ip) >> 64 << 64) if ip.version == 6 else ip)


def subscriber_network(address: str) -> str:
    """
    Like `client_network`, but return a public IPv6 address's /48, all of which one subscriber may have.

    A private IPv6 address is returned whole, because the hosts of a private network often share a /64.
    """
    if ":" not in address or address == UNIX:
        return address
    ip = parse_client_ip(address)
    return str(IPv6Address(int(ip) >> 80 << 80) if ip.version == 6 and ip not in _UNIQUE_LOCAL else ip)


def normalise_peer_ip(name: str) -> str:
    """Canonicalise a socket's peer address. This is a cheaper equivalent of `parse_client_ip`."""
    if "%" in name:
        name = name.partition("%")[0]
    return name.removeprefix(_MAPPED) if "." in name else name
