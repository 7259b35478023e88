"""
Recognises the members' admin API endpoints, which a route would expose to the public.

Only a config file may use such an endpoint as a backend. A request that gets past this check still
reaches the admin API as a proxied request, and therefore needs a token.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping
from operator import is_not
from typing import TYPE_CHECKING, Any, Final

from lb.config.addresses import BadAddressError, backend_address, listen_address
from lb.ipc.dial_policy import Ip, ip_of
from lb.net.ip import client_ip

if TYPE_CHECKING:
    from lb.config.schema import Config
    from lb.registry import Member

News = Mapping[str, Mapping[str, Any]]  # The latest status that each other member reported.
DISCARD: Final = 9  # Any port works, since nothing is sent.


def is_here(ip: Ip) -> bool:
    """Return whether an IP is local, that is, whether it is the source address for itself."""
    if ip.is_loopback or ip.is_unspecified:
        return True
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect((str(ip), DISCARD))
        except OSError:
            return False
        return str(client_ip(sock.getsockname()[0])) == str(ip)


class Admins:
    """
    A set of admin API endpoints, tested with `endpoint in admins`.

    `listening` holds the listen addresses of the members' admin APIs, and `hosts` the members'
    hosts.
    """

    def __init__(
        self,
        listening: Iterable[str] = (),
        hosts: Iterable[str] = (),
        here: Callable[[Ip], bool] = is_here,
    ) -> None:
        self._files: set[str] = set()
        self._places: dict[int, set[str]] = {}  # Hosts by port; "" is the wildcard address.
        self._hosts = frozenset(hosts)
        self._here = here
        for text in listening:
            address = listen_address(text)
            if address.path:
                self._files.add(os.path.realpath(address.path))
            else:
                host = "" if address.is_everywhere else address.host
                self._places.setdefault(address.port, set()).add(host)

    def __contains__(self, endpoint: object) -> bool:
        assert isinstance(endpoint, str)
        ip = ip_of(endpoint)
        if ip is None:
            path = endpoint.removeprefix("unix:")
            return os.path.realpath(path) in self._files
        hosts = self._places.get(int(endpoint.rpartition(":")[2]))
        if hosts is None:
            return False
        if str(ip) in hosts:
            return True
        if "" in hosts:
            return str(ip) in self._hosts or self._here(ip)
        return ip.is_unspecified and any(client_ip(host).is_loopback for host in hosts)


class KnownAdmins:
    """Tracks all members' known admin endpoints. `current` is a new object after a change."""

    def __init__(self, look: Callable[[], tuple[Config, News, Mapping[int, Member]]]) -> None:
        self._look = look
        # Cache: the raw inputs, the addresses derived from them, and the resulting `Admins`.
        self._made: tuple[tuple[object, ...], object, Admins] = (None, None, None), None, Admins()

    def own(self) -> list[str]:
        """Return this instance's admin addresses, as reported to the other members."""
        admin = self._look()[0].admin
        return [admin.address, *([admin.probe_address] if admin.probe_address else [])]

    @property
    def current(self) -> Admins:
        seen = _, news, members = self._look()
        before, made_of, current = self._made
        if any(map(is_not, seen, before)):  # The inputs are replaced, never mutated.
            said = [each for one in news.values() for each in one.get("admins", ())]
            listening = frozenset([*self.own(), *filter(_is_address, said)])
            named = {each.address for each in members.values()} - {""}  # "" if standalone.
            hosts = frozenset(backend_address(each).host for each in named)
            if (listening, hosts) != made_of:
                made_of, current = (listening, hosts), Admins(listening, hosts)
            self._made = seen, made_of, current  # One assignment: admin threads also read it.
        return current


def _is_address(text: object) -> bool:
    try:
        return isinstance(text, str) and bool(str(listen_address(text)))
    except BadAddressError:
        return False
