"""
Recognises the endpoints of the members themselves, which only a config file may use as backends.

A route to an admin API would expose it to the public, and TCP listeners that relay to each other would
loop. This check compares addresses, so it has a second line of defence. A request that gets past it
reaches the admin API as a proxied request, and therefore needs a token. For a relayed connection, the
worker checks the connection itself (see `lb.proxy.own_sockets`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import is_not
from typing import TYPE_CHECKING

from lb.config.values.addresses import BadAddressError, parse_backend_address, parse_listen_address
from lb.discovery.endpoint_aliases import real_socket_path
from lb.ipc.dial_policy import Ip, endpoint_ip
from lb.model import HTTPS, TCP
from lb.net.ip import parse_client_ip
from lb.net.listen_table import UNIX_PREFIX, is_local_host
from lb.support.host_port import join_host_port, split_host_port

if TYPE_CHECKING:
    from lb.config.sections.schema import Config
    from lb.registry.values import Member

ReportedAddresses = Mapping[str, Sequence[str]]  # The other members' listen addresses, by member name.


def is_local_ip(ip: Ip) -> bool:
    """Return whether an IP address belongs to this machine."""
    return is_local_host(str(ip))


class AdminEndpoints:
    """
    A set of admin API endpoints, tested with `endpoint in admins`.

    `listening` holds the listen addresses of the members' admin APIs, and `hosts` the members'
    hosts. `relays` holds the `ip:port` endpoints at which other members relay connections, which
    the set also contains. `control_addresses` is the value for the workers' config.
    """

    def __init__(
        self,
        listening: Iterable[str] = (),
        hosts: Iterable[str] = (),
        is_local: Callable[[Ip], bool] = is_local_ip,
        *,
        relays: Iterable[str] = (),
        control_addresses: Iterable[str] = (),
    ) -> None:
        self.control_addresses = tuple(sorted(control_addresses))
        self._relays = frozenset(relays)
        self._socket_paths: set[str] = set()
        self._hosts_by_port: dict[int, set[str]] = {}  # Hosts by port; "" is the wildcard address.
        self._hosts = frozenset(hosts)
        self._is_local = is_local
        for text in listening:
            address = parse_listen_address(text)
            if address.path:
                self._socket_paths.add(real_socket_path(address.path))
            else:
                host = "" if address.is_wildcard else address.host
                self._hosts_by_port.setdefault(address.port, set()).add(host)

    def __contains__(self, endpoint: object) -> bool:
        assert isinstance(endpoint, str)
        if endpoint.startswith(UNIX_PREFIX):
            return real_socket_path(endpoint.removeprefix(UNIX_PREFIX)) in self._socket_paths
        if endpoint.removeprefix(HTTPS) in self._relays:
            return True
        hosts = self._hosts_by_port.get(int(split_host_port(endpoint.removeprefix(HTTPS))[1]))
        if hosts is None or (ip := endpoint_ip(endpoint)) is None:  # Parsing is slow, so it comes last.
            return False
        if str(ip) in hosts:
            return True
        if "" in hosts:
            return str(ip) in self._hosts or self._is_local(ip)
        return ip.is_unspecified and any(parse_client_ip(host).is_loopback for host in hosts)


class AdminEndpointTracker:
    """
    Tracks all members' known admin endpoints. `current` is a new object after a change.

    `get_inputs` returns the config, the reported admin and relay addresses, and the members.
    """

    def __init__(
        self,
        get_inputs: Callable[[], tuple[Config, ReportedAddresses, ReportedAddresses, Mapping[int, Member]]],
    ) -> None:
        self._get_inputs = get_inputs
        self._relay_addresses: tuple[Config | None, tuple[str, ...]] = None, ()  # Cached for this config.
        # Cache: the raw inputs, the addresses derived from them, and the resulting
        # `AdminEndpoints`.
        self._cache: tuple[tuple[object, ...], object, AdminEndpoints] = (None,) * 4, None, AdminEndpoints()

    def own_admin_addresses(self) -> list[str]:
        """Return this instance's admin addresses, as reported to the other members."""
        admin = self._get_inputs()[0].admin
        return [admin.address, *([admin.probe_address] if admin.probe_address else [])]

    def own_relay_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the listeners that relay connections, as reported to the other members."""
        config = self._get_inputs()[0]
        if self._relay_addresses[0] is not config:
            self._relay_addresses = config, tuple(_relay_addresses(config))
        return self._relay_addresses[1]

    @property
    def current(self) -> AdminEndpoints:
        inputs = config, by_member, relays_by_member, members = self._get_inputs()
        before, cache_key, current = self._cache
        if any(map(is_not, inputs, before)):  # The inputs are replaced, never mutated.
            reported = [each for addresses in by_member.values() for each in addresses]
            listening = frozenset([*self.own_admin_addresses(), *filter(_is_valid_listen_address, reported)])
            named = {each.address for each in members.values()} - {""}  # "" if standalone.
            hosts = frozenset(parse_backend_address(each).host for each in named)
            relays = frozenset(member_endpoints(relays_by_member, members.values()))
            control = frozenset(_control_addresses(config, listening, named))
            if (listening, hosts, relays, control) != cache_key:
                cache_key = listening, hosts, relays, control
                current = AdminEndpoints(listening, hosts, relays=relays, control_addresses=control)
            self._cache = inputs, cache_key, current  # One assignment: admin threads also read it.
        return current


def _control_addresses(config: Config, admins: Iterable[str], members: Iterable[str]) -> Iterator[str]:
    """Yield the addresses that may trust a connection only because it comes from this machine."""
    if config.admin.trusts_local_callers:
        yield config.admin.address
    yield from (each for each in admins if each.startswith(UNIX_PREFIX))  # Members may share a machine.
    if config.cluster is not None and config.cluster.security == "none":
        yield config.cluster.address
        yield from filter(_is_valid_listen_address, members)


def _relay_addresses(config: Config) -> Iterator[str]:
    passthrough = {name for route in config.route.values() if route.passthrough for name in route.listener}
    for name, listener in config.listener.items():
        if listener.protocol == TCP or name in passthrough:
            yield from listener.address


def member_endpoints(reported: ReportedAddresses, members: Iterable[Member]) -> Iterator[str]:
    """Yield the endpoints at which this instance would reach the listeners that other members report."""
    for member in members:
        for text in filter(_is_valid_listen_address, reported.get(member.name, ())):
            address = parse_listen_address(text)
            if address.is_wildcard:
                yield join_host_port(split_host_port(member.address)[0], address.port)
            elif not address.is_local or _is_loopback_address(member.address):
                yield str(address)


def _is_loopback_address(text: str) -> bool:
    return _is_valid_listen_address(text) and parse_listen_address(text).is_local


def _is_valid_listen_address(text: str) -> bool:
    try:
        return bool(str(parse_listen_address(text)))
    except BadAddressError:
        return False
