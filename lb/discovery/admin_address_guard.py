"""
Recognises the members' admin API endpoints, which a route would expose to the public.

Only a config file may use such an endpoint as a backend. A request that gets past this check still
reaches the admin API as a proxied request, and therefore needs a token.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import is_not
from typing import TYPE_CHECKING, Final

from lb.config.addresses import BadAddressError, parse_backend_address, parse_listen_address
from lb.ipc.dial_policy import Ip, endpoint_ip
from lb.model import HTTPS
from lb.net.ip import parse_client_ip
from lb.support.host_port import split_host_port

if TYPE_CHECKING:
    from lb.config.schema import Config
    from lb.registry import Member

ReportedAddresses = Mapping[str, Sequence[str]]  # The other members' admin addresses, by member name.
DISCARD_PORT: Final = 9  # Any port works, since nothing is sent.


def is_local_ip(ip: Ip) -> bool:
    """Return whether an IP is local, that is, whether it is the source address for itself."""
    if ip.is_loopback or ip.is_unspecified:
        return True
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect((str(ip), DISCARD_PORT))
        except OSError:
            return False
        return str(parse_client_ip(sock.getsockname()[0])) == str(ip)


class AdminEndpoints:
    """
    A set of admin API endpoints, tested with `endpoint in admins`.

    `listening` holds the listen addresses of the members' admin APIs, and `hosts` the members'
    hosts.
    """

    def __init__(
        self,
        listening: Iterable[str] = (),
        hosts: Iterable[str] = (),
        is_local: Callable[[Ip], bool] = is_local_ip,
    ) -> None:
        self._socket_paths: set[str] = set()
        self._hosts_by_port: dict[int, set[str]] = {}  # Hosts by port; "" is the wildcard address.
        self._hosts = frozenset(hosts)
        self._is_local = is_local
        for text in listening:
            address = parse_listen_address(text)
            if address.path:
                self._socket_paths.add(os.path.realpath(address.path))
            else:
                host = "" if address.is_wildcard else address.host
                self._hosts_by_port.setdefault(address.port, set()).add(host)

    def __contains__(self, endpoint: object) -> bool:
        assert isinstance(endpoint, str)
        ip = endpoint_ip(endpoint)
        if ip is None:
            path = endpoint.removeprefix("unix:")
            return os.path.realpath(path) in self._socket_paths
        hosts = self._hosts_by_port.get(int(split_host_port(endpoint.removeprefix(HTTPS))[1]))
        if hosts is None:
            return False
        if str(ip) in hosts:
            return True
        if "" in hosts:
            return str(ip) in self._hosts or self._is_local(ip)
        return ip.is_unspecified and any(parse_client_ip(host).is_loopback for host in hosts)


class AdminEndpointTracker:
    """Tracks all members' known admin endpoints. `current` is a new object after a change."""

    def __init__(
        self, get_inputs: Callable[[], tuple[Config, ReportedAddresses, Mapping[int, Member]]]
    ) -> None:
        self._get_inputs = get_inputs
        # Cache: the raw inputs, the addresses derived from them, and the resulting
        # `AdminEndpoints`.
        self._cache: tuple[tuple[object, ...], object, AdminEndpoints] = (
            (None, None, None),
            None,
            AdminEndpoints(),
        )

    def own_admin_addresses(self) -> list[str]:
        """Return this instance's admin addresses, as reported to the other members."""
        admin = self._get_inputs()[0].admin
        return [admin.address, *([admin.probe_address] if admin.probe_address else [])]

    @property
    def current(self) -> AdminEndpoints:
        inputs = _, by_member, members = self._get_inputs()
        before, cache_key, current = self._cache
        if any(map(is_not, inputs, before)):  # The inputs are replaced, never mutated.
            reported = [each for addresses in by_member.values() for each in addresses]
            listening = frozenset([*self.own_admin_addresses(), *filter(_is_valid_listen_address, reported)])
            named = {each.address for each in members.values()} - {""}  # "" if standalone.
            hosts = frozenset(parse_backend_address(each).host for each in named)
            if (listening, hosts) != cache_key:
                cache_key, current = (listening, hosts), AdminEndpoints(listening, hosts)
            self._cache = inputs, cache_key, current  # One assignment: admin threads also read it.
        return current


def _is_valid_listen_address(text: str) -> bool:
    try:
        return bool(str(parse_listen_address(text)))
    except BadAddressError:
        return False
