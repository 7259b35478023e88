"""
The members' admins, as endpoints: where a site led to one, the world would stand before it.

Only a file may name one as a backend. What gets past this comes to the admin as a proxy's request,
and so needs a token there.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping
from operator import is_not
from typing import TYPE_CHECKING, Any, Final

from lb.config.addresses import BadAddressError, backend_address, listen_address
from lb.http1.ip import client_ip
from lb.ipc.reach import Ip, ip_of

if TYPE_CHECKING:
    from lb.config.schema import Config
    from lb.registry import Member

News = Mapping[str, Mapping[str, Any]]  # What each other member says of itself.
DISCARD: Final = 9  # Any port: nothing is sent.


def is_here(ip: Ip) -> bool:
    """Whether an address is this machine's: then it would be our own address to itself."""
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
    Whether an endpoint is an admin: one `in` this.

    `listening` are the addresses that members' admins listen on; `hosts` where members are.
    """

    def __init__(
        self,
        listening: Iterable[str] = (),
        hosts: Iterable[str] = (),
        here: Callable[[Ip], bool] = is_here,
    ) -> None:
        self._files: set[str] = set()
        self._places: dict[int, set[str]] = {}  # By port: addresses, "" for all of a machine.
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
    """Those of all members, as far as we have heard; another `current` once they have changed."""

    def __init__(self, look: Callable[[], tuple[Config, News, Mapping[int, Member]]]) -> None:
        self._look = look
        # What it was made of, as seen and as it came out, and the newest.
        self._made: tuple[tuple[object, ...], object, Admins] = (None, None, None), None, Admins()

    def own(self) -> list[str]:
        """Return what the other members are told."""
        admin = self._look()[0].admin
        return [admin.address, *([admin.probe_address] if admin.probe_address else [])]

    @property
    def current(self) -> Admins:
        seen = _, news, members = self._look()
        before, made_of, current = self._made
        if any(map(is_not, seen, before)):  # Each is replaced as a whole.
            said = [each for one in news.values() for each in one.get("admins", ())]
            listening = frozenset([*self.own(), *filter(_is_address, said)])
            named = {each.address for each in members.values()} - {""}  # Of one alone.
            hosts = frozenset(backend_address(each).host for each in named)
            if (listening, hosts) != made_of:
                made_of, current = (listening, hosts), Admins(listening, hosts)
            self._made = seen, made_of, current  # All at once: the admin's threads ask, too.
        return current


def _is_address(text: object) -> bool:
    try:
        return isinstance(text, str) and bool(str(listen_address(text)))
    except BadAddressError:
        return False
