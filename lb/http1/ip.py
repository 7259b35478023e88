"""
The one spelling of an IP address: compressed, in lower case, IPv4 never within IPv6.

Whoever compares addresses by their text, or counts by it, meets each in this form: clients,
those whom proxies name, trusted networks, and backends.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final

UNIX: Final = "unix:"  # Who comes by a socket file has no address.
_MAPPED: Final = "::ffff:"  # How a socket for both families begins the name of an IPv4 client.
_MAPPED_BITS: Final = 96


def unmapped(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the IPv4 address that is within an IPv6 one, if one is."""
    inner = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return address if inner is None else inner


def unmapped_network(network: IPv4Network | IPv6Network) -> IPv4Network | IPv6Network:
    """Return a network of IPv4 within IPv6 as the one of IPv4 that it is."""
    first = unmapped(network.network_address)
    if first is network.network_address or network.prefixlen < _MAPPED_BITS:
        return network
    return IPv4Network((int(first), network.prefixlen - _MAPPED_BITS))


def client_ip(text: str) -> IPv4Address | IPv6Address:
    """Read somebody's address; which of our links it is on is nothing to others. ValueError."""
    text = text.partition("%")[0]
    return unmapped(IPv6Address(text)) if ":" in text else IPv4Address(text)


def network_of(address: str) -> str:
    """Return what counts as one client: an IPv4 address, or the 64 bits that an IPv6 host gets."""
    if ":" not in address or address == UNIX:
        return address
    ip = client_ip(address)
    return str(IPv6Address(int(ip) >> 64 << 64) if ip.version == 6 else ip)


def of_socket(name: str) -> str:
    """Return the address that a socket gives for the other end: as `client_ip`, for less."""
    if "%" in name:
        name = name.partition("%")[0]
    return name.removeprefix(_MAPPED) if "." in name else name
