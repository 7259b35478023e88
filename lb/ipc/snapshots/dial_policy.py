"""
Restricts the addresses of backends that are registered through the API, to prevent SSRF.

The proxy can often reach more of the network than the API's caller can. The check applies to
resolved addresses, so it is repeated for each DNS response. Backends in a config file come from the
operator and are not restricted.

Apart from loopback, this machine's own addresses are not restricted here. The API accepts a backend with
a forbidden address, because an error would tell the caller what a name resolves to.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final

from lb.model import HTTPS
from lb.net.ip import parse_client_ip
from lb.support.host_port import split_host_port
from lb.support.reclaim import shrinking_cache

Ip = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

UNIX: Final = "unix"  # Stands for Unix sockets in a list of networks.
CACHE_SIZE: Final = 32_768

# Local, link-local and multicast addresses, whose services often trust any client, and cloud
# metadata services.
RESTRICTED_NETWORKS: Final[tuple[Network, ...]] = tuple(
    ip_network(each)
    for each in (
        "0.0.0.0/8",
        "127.0.0.0/8",
        "169.254.0.0/16",
        "224.0.0.0/3",
        "100.100.100.200",  # Alibaba
        "168.63.129.16",  # Azure
        "192.0.0.192",  # Oracle
        "::/127",
        "fe80::/10",
        "ff00::/8",
        "fd00:ec2::/64",  # AWS
        "fd20:ce::254",  # Google
    )
)
# IPv6 prefixes that embed an IPv4 address, and the number of bits that follow that address.
_EMBEDDED: Final = tuple(
    (IPv6Network(network), shift)
    for network, shift in (
        ("::/96", 0),
        ("::ffff:0:0:0/96", 0),  # SIIT
        ("64:ff9b::/96", 0),  # NAT64
        ("64:ff9b:1::/48", 0),
        ("2002::/16", 80),  # 6to4
    )
)


def endpoint_ip(endpoint: str) -> Ip | None:
    """Return an endpoint's IP address, or None for a Unix socket."""
    if endpoint.startswith("unix:"):
        return None
    return parse_client_ip(split_host_port(endpoint.removeprefix(HTTPS))[0])


@shrinking_cache(CACHE_SIZE)
def is_endpoint_allowed(endpoint: str, networks: tuple[str, ...]) -> bool:
    """
    Whether an endpoint is in one of `networks`, or outside of `RESTRICTED_NETWORKS` if that is
    empty.
    """
    ip = endpoint_ip(endpoint)
    if ip is None:
        return UNIX in networks
    if networks:
        return _is_in_networks(ip, (ip_network(each) for each in networks if each != UNIX))
    return not any(_is_in_networks(each, RESTRICTED_NETWORKS) for each in (ip, *embedded_ipv4(ip)))


def _is_in_networks(ip: Ip, networks: Iterable[Network]) -> bool:
    return any(ip.version == each.version and ip in each for each in networks)


def embedded_ipv4(ip: Ip) -> Iterator[IPv4Address]:
    """Yield the IPv4 addresses that gateways or tunnels may translate an IPv6 address to."""
    if isinstance(ip, IPv4Address):
        return
    number = int(ip)
    for network, shift in _EMBEDDED:
        if ip in network:
            yield IPv4Address(number >> shift & 0xFFFFFFFF)
    if ip.teredo is not None:
        yield from ip.teredo
    if number >> 32 & 0xFCFFFFFF == 0x5EFE:  # ISATAP
        yield IPv4Address(number & 0xFFFFFFFF)
