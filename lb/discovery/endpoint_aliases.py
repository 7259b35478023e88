"""
Gives the different spellings of one endpoint a common alias, so that endpoints can be compared.

Two endpoints may lead to the same server if they have an alias in common. Accord cannot know which
addresses another program listens on, so all addresses of this machine share one alias for each port.
"""

from __future__ import annotations

import errno
import os
from collections import OrderedDict
from collections.abc import Callable
from ipaddress import ip_address
from itertools import islice
from typing import Final, Generic, TypeVar

from lb.ipc.dial_policy import embedded_ipv4
from lb.model import HTTPS
from lb.net.ip import parse_client_ip
from lb.net.listen_table import UNIX_PREFIX, is_local_host
from lb.support.host_port import split_host_port
from lb.support.reclaim import SPARE_ENTRIES_MAX

RECHECKS_MAX: Final = 100  # The hosts, and the socket paths, that one call of `recheck` examines.
THIS_MACHINE: Final = "local"
_LOOPBACKS: Final = {4: ip_address("127.0.0.1"), 6: ip_address("::1")}

Aliases = tuple[str, ...]
T = TypeVar("T")


def port_alias(host: str, port: int | str) -> str:
    """Return the alias of a port on a canonical IP address or on `THIS_MACHINE`."""
    return f"{host} {port}"


def host_and_port(endpoint: str) -> tuple[str, str]:
    """Split a TCP endpoint or a backend address with a host name. The port has no leading zeros."""
    host, port = split_host_port(endpoint.removeprefix(HTTPS))
    return host, port.lstrip("0")


def real_socket_path(path: str) -> str:
    """Return a path without symbolic links, or unchanged if one is unreadable. A token may have chosen it."""
    try:
        return os.path.realpath(path)
    except OSError:
        return path


def socket_aliases(path: str) -> Aliases:
    """Return a Unix socket's real path and, for hard links and bind mounts, its inode if it exists."""
    real = UNIX_PREFIX + real_socket_path(path)
    try:
        status = os.stat(path)
    except OSError:
        return (real,)
    return real, f"inode {status.st_dev} {status.st_ino}"


def may_be_local(host: str) -> bool:
    """Whether an IP address belongs to this machine, or that cannot be determined."""
    try:
        return is_local_host(host)
    except OSError as error:
        return error.errno != errno.EAFNOSUPPORT


class _Observations(Generic[T]):
    """The remembered results of a function that examines this machine."""

    def __init__(self, observe: Callable[[str], T]) -> None:
        self._observe = observe
        self.results: OrderedDict[str, T] = OrderedDict()  # The oldest comes first.

    def get(self, subject: str) -> T:
        if subject not in self.results:
            self.results[subject] = self._observe(subject)
        return self.results[subject]

    def repeat_oldest(self) -> bool:
        """Repeat the oldest observations, and return whether a result has changed."""
        changed = False
        for subject in list(islice(self.results, RECHECKS_MAX)):
            changed |= self.results.pop(subject) != self.get(subject)
        return changed


class EndpointAliases:
    """
    Computes and caches aliases. `version` increases when earlier results must be discarded.

    Args:
        is_local: Tells whether an IP address belongs to this machine.
    """

    def __init__(self, is_local: Callable[[str], bool] = may_be_local) -> None:
        self.version = 0
        self._local_hosts = _Observations(is_local)
        self._sockets = _Observations(socket_aliases)
        self._known: dict[str, tuple[Aliases, Aliases]] = {}
        self._working_set: int | None = None  # The size of `_known` soon after it was last emptied.

    def of(self, endpoint: str) -> Aliases:
        """Return the aliases of an `ip:port` or `unix:path` endpoint. The first is the most specific."""
        return (self._known.get(endpoint) or self._compute(endpoint))[0]

    def reached_by(self, endpoint: str) -> Aliases:
        """Like `of`, but include the IPv4 endpoints that a gateway may translate an IPv6 endpoint to."""
        return (self._known.get(endpoint) or self._compute(endpoint))[1]

    def recheck(self) -> None:
        """Notice changed links, sockets and local addresses, and forget endpoints that are long gone."""
        if self._working_set is None:
            self._working_set = len(self._known)
        if len(self._known) > 2 * self._working_set + SPARE_ENTRIES_MAX:
            self._local_hosts.results.clear()
            self._sockets.results.clear()
            self._working_set = None
        elif not self._local_hosts.repeat_oldest() | self._sockets.repeat_oldest():
            return
        self._known.clear()
        self.version += 1

    def _compute(self, endpoint: str) -> tuple[Aliases, Aliases]:
        if endpoint.startswith(UNIX_PREFIX):
            own = reached = self._sockets.get(endpoint.removeprefix(UNIX_PREFIX))
        else:
            host, port = host_and_port(endpoint)
            ip = parse_client_ip(host)
            if ip.is_unspecified:  # Linux connects to the loopback address instead.
                ip = _LOOPBACKS[ip.version]
            own = reached = (port_alias(str(ip), port),)
            if ip.is_loopback or self._local_hosts.get(host):
                own = reached = (*own, port_alias(THIS_MACHINE, port))
            reached += tuple(port_alias(str(each), port) for each in embedded_ipv4(ip))
        self._known[endpoint] = own, reached
        return own, reached
