"""Decides which backends are on a machine or in a zone, from their addresses and resolved endpoints."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from ipaddress import IPv4Address

from lb.discovery.guards.endpoint_aliases import canonical_ips, host_and_port
from lb.ipc.snapshots.backend_endpoints import backend_hostname, is_service_address
from lb.ipc.snapshots.dial_policy import Ip
from lb.model import ZoneMap
from lb.net.listen_table import UNIX_PREFIX

LOCALHOST = IPv4Address("127.0.0.1")


class Presence(Enum):
    """How a backend relates to a place."""

    OUTSIDE = auto()
    INSIDE = auto()
    PARTLY = auto()  # It also has endpoints elsewhere, and one state covers them all.
    UNKNOWN = auto()  # Its name has no addresses at present.
    PER_INSTANCE = auto()  # Each member of a cluster reaches another server under its address.


@dataclass(frozen=True)
class Machine:
    """
    A machine, by its IP addresses and, if the operator gave one, its host name.

    `is_local` means that this instance runs on it.
    """

    ips: frozenset[Ip]
    name: str = ""
    is_local: bool = False

    def has(self, endpoint: str) -> bool:
        """Whether the endpoint has one of the machine's addresses."""
        return endpoint_ip(endpoint) in self.ips

    def has_through_instance(self, endpoint: str) -> bool:
        """Whether the endpoint is a Unix socket or a loopback address of this instance on the machine."""
        ip = endpoint_ip(endpoint)
        if ip is None:
            return self.is_local or LOCALHOST in self.ips
        return self.is_local and ip.is_loopback

    def is_named_by(self, address: str) -> bool:
        """Whether a backend's address has the machine's name, which then need not resolve."""
        return bool(self.name) and not is_service_address(address) and backend_hostname(address) == self.name


@dataclass(frozen=True)
class Zone:
    """One of the config's zones."""

    name: str
    zones: ZoneMap = field(repr=False)

    def has(self, endpoint: str) -> bool:
        """Whether the endpoint is in one of the zone's networks."""
        return ZoneMap(self.zones.networks).zone_of(endpoint) == self.name

    def has_through_instance(self, endpoint: str) -> bool:
        """Whether the endpoint is in the zone, if only because this instance is."""
        return self.zones.zone_of(endpoint) == self.name

    def is_named_by(self, _address: str) -> bool:
        """No address names a zone."""
        return False


Place = Machine | Zone


def endpoint_ip(endpoint: str) -> Ip | None:
    """Return the IP address that an endpoint leads to, or None for a Unix socket."""
    return None if endpoint.startswith(UNIX_PREFIX) else canonical_ips(host_and_port(endpoint)[0])[0]


def find_presence(place: Place, address: str, endpoints: Sequence[str], *, is_cluster: bool) -> Presence:
    """Return how the backend with this address and these endpoints relates to `place`."""
    if place.is_named_by(address):
        return Presence.INSIDE
    if not endpoints:
        return Presence.UNKNOWN
    inside = set(filter(place.has, endpoints))
    if not inside:
        inside = set(filter(place.has_through_instance, endpoints))
        if not inside:
            return Presence.OUTSIDE
        if is_cluster:
            return Presence.PER_INSTANCE
    # The name of one machine often has both an IPv4 and an IPv6 address.
    is_spread = _ip_versions(inside) & _ip_versions(set(endpoints) - inside)
    return Presence.PARTLY if is_spread else Presence.INSIDE


def _ip_versions(endpoints: Iterable[str]) -> set[int]:
    return {ip.version for ip in map(endpoint_ip, endpoints) if ip is not None}
