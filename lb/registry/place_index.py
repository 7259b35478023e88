"""Decides which endpoints and backends are on a machine or in a zone that is out of service."""

from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from typing import Final

from lb.model import HTTPS, State
from lb.net.ip import pack_canonical_ip, parse_client_ip
from lb.registry.table import Row
from lb.registry.values import BackendEntry
from lb.support.fast_dataclass import dataclass, replace
from lb.support.host_port import split_host_port
from lb.support.memo import memoise

MACHINE: Final = "machine "  # The key of a place is one of these two, followed by an address or a name.
ZONE: Final = "zone "
UNIX: Final = "unix"  # The network of all Unix sockets.
KNOWN_ADDRESSES_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class Place(Row):
    """
    A machine or a zone that is out of service.

    Attributes:
        networks: CIDR networks, and possibly `UNIX`.
        names: The backend addresses that it has left without an endpoint in service. They stand in if
            there is no DNS answer: in the state machine, and while a name does not resolve.
        until: The wall-clock time at which it returns to service, or at which its pause ends.
        is_paused: It is in service until `until`.
    """

    networks: tuple[str, ...]
    names: tuple[str, ...] = ()
    until: float | None = None
    is_paused: bool = False

    @property
    def is_lasting(self) -> bool:
        """Whether it is out of service once its temporary change, if any, has ended."""
        return self.until is None or self.is_paused


class PlaceIndex:
    """Finds the key of the place that keeps an endpoint or a backend out of service, or else ""."""

    def __init__(self, rows: Mapping[str, Place]) -> None:
        self.rows = rows
        self._by_name: dict[str, str] = {}
        self._of_unix = ""
        self._by_prefix: dict[tuple[int, int], dict[int, str]] = {}  # By IP version and host bits.
        self._by_address: dict[str, str] = {}
        for key, row in rows.items():
            if not row.is_paused:
                self._by_name.update(dict.fromkeys(row.names, key))
                for network in row.networks:
                    self._add_network(network, key)

    def _add_network(self, text: str, key: str) -> None:
        if text == UNIX:
            self._of_unix = key
            return
        network = ip_network(text)
        bits = network.max_prefixlen - network.prefixlen
        self._by_prefix.setdefault((network.version, bits), {})[int(network.network_address) >> bits] = key

    def of_address(self, address: str) -> str:
        """Return the place of an endpoint, or of a backend that has a machine's name."""
        if not self.rows:
            return ""
        key = self._by_address.get(address)
        return (
            memoise(self._by_address, address, self._find(address), KNOWN_ADDRESSES_MAX)
            if key is None
            else key
        )

    def _find(self, address: str) -> str:
        if address.startswith("unix:"):
            return self._of_unix
        host = split_host_port(address.removeprefix(HTTPS))[0]
        try:
            packed = pack_canonical_ip(host) or parse_client_ip(host).packed
        except ValueError:
            key = MACHINE + host.removesuffix(".")
            return key if key in self.rows and not self.rows[key].is_paused else ""
        ip_version, number = 4 if len(packed) == 4 else 6, int.from_bytes(packed)
        for (version, bits), prefixes in self._by_prefix.items():
            if version == ip_version and number >> bits in prefixes:
                return prefixes[number >> bits]
        return ""

    def of_endpoints(self, address: str, endpoints: Sequence[str]) -> Mapping[str, str]:
        """Return the place of each of a backend's endpoints that is out of service."""
        if not self.rows:
            return {}
        if key := self.of_address(address):
            return dict.fromkeys(endpoints, key)
        if endpoints == (address,):
            return {}
        found = {each: key for each in endpoints if (key := self.of_address(each))}
        # The name of one machine often has both an IPv4 and an IPv6 address.
        if found and {_is_ipv6(each) for each in found}.isdisjoint(
            _is_ipv6(each) for each in endpoints if each not in found
        ):
            return dict.fromkeys(endpoints, next(iter(found.values()))) | found
        return found

    def of_backend(self, address: str, endpoints: Sequence[str] = ()) -> str:
        """Return a place of a backend that has no endpoint in service."""
        if not endpoints:
            return self._by_name.get(address) or self.of_address(address)
        if endpoints == (address,):
            return self.of_address(address)
        found = self.of_endpoints(address, endpoints)
        return found[endpoints[0]] if all(each in found for each in endpoints) else ""

    def is_in_service(self, backend: BackendEntry) -> bool:
        """Like `BackendEntry.is_active`, but no place may keep the backend out. The guards count these."""
        return backend.is_active and not (self.rows and self.of_backend(backend.address))

    def as_served(self, backend: BackendEntry, endpoints: Sequence[str]) -> BackendEntry:
        """Return a backend for display: as draining if its place is out of service. Never store that."""
        if not self.rows or backend.state is not State.ACTIVE:
            return backend
        if not (key := self.of_backend(backend.address, endpoints)):
            return backend
        row = self.rows[key]
        previous, ends = {**backend.revert_to, "state": State.ACTIVE.value}, backend.ends
        if row.until is None:
            del previous["state"]
        else:
            ends["state"] = row.until
        change = replace(row.changed, by=replace(row.changed.by, note=self.reason(key)))
        served = backend.with_overrides(previous, ends)
        return replace(served, state=State.DRAINING, set_by={**backend.set_by, "state": change})

    def reason(self, key: str) -> str:
        """Return why the endpoints in a place get no requests, with the operator's note."""
        note = self.rows[key].changed.by.note
        return f"{key} is out of service" + (f": {note}" if note else "")


def _is_ipv6(endpoint: str) -> bool:
    return endpoint.removeprefix(HTTPS).startswith("[")


NO_PLACES: Final = PlaceIndex({})
_latest = [NO_PLACES]


def index_of(rows: Mapping[str, Place]) -> PlaceIndex:
    """Return the index of these rows. The latest one is remembered, because rows seldom change."""
    if not rows:
        return NO_PLACES
    index = _latest[0]
    if index.rows is not rows:
        index = _latest[0] = PlaceIndex(rows)
    return index
