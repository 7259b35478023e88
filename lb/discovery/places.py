"""Translates a machine or a zone into the networks that the registry stores for it."""

from collections.abc import Collection
from ipaddress import IPv4Address, ip_network
from typing import Final, NamedTuple

from lb.discovery.guards.endpoint_aliases import canonical_ips, host_and_port
from lb.ipc.snapshots.dial_policy import Ip
from lb.model import ZoneMap
from lb.net.listen_table import UNIX_PREFIX
from lb.registry.place_index import UNIX

LOCALHOST: Final = IPv4Address("127.0.0.1")
UNSPECIFIED: Final = "0.0.0.0/32"  # Linux connects to `LOCALHOST` instead.
OWN_MACHINE: Final = (UNIX, "127.0.0.0/8", UNSPECIFIED, "::/127")


class Networks(NamedTuple):
    """The networks of a place. Those in `local` lead there only from this instance."""

    shared: tuple[str, ...]
    local: tuple[str, ...] = ()


def endpoint_ip(endpoint: str) -> Ip | None:
    """Return the IP address that an endpoint leads to, or None for a Unix socket."""
    return None if endpoint.startswith(UNIX_PREFIX) else canonical_ips(host_and_port(endpoint)[0])[0]


def machine_networks(ips: Collection[Ip], *, is_local: bool) -> Networks:
    """Return the networks of a machine with these addresses. `is_local` means that this instance is on it."""
    shared = tuple(sorted(str(ip_network(each)) for each in ips))
    if is_local:
        return Networks(shared, OWN_MACHINE)
    return Networks(shared, (UNIX, UNSPECIFIED) if LOCALHOST in ips else ())


def zone_networks(zones: ZoneMap, name: str) -> Networks:
    """Return the networks of a zone, as in `ZoneMap.zone_of`."""
    shared = tuple(network for network, zone in zones.networks if zone == name)
    if zones.own != name:
        return Networks(shared)
    has_loopback = any(ip_network(network).is_loopback for network, _ in zones.networks)
    return Networks(shared, (UNIX,) if has_loopback else OWN_MACHINE)
