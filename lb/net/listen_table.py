"""Finds the listening socket of this machine that a connection to an endpoint would reach."""

import errno
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from lb.net.ip import parse_client_ip
from lb.support.host_port import split_host_port
from lb.support.linux import DISCARD_PORT

UNIX_PREFIX: Final = "unix:"
_WILDCARDS: Final = {4: "0.0.0.0", 6: "::"}
_LOOPBACKS: Final = {4: "127.0.0.1", 6: "::1"}
# The errors of a test connection that prove that an address is not local. The kernel gives EINVAL for a
# blackhole route, and for a link-local address without a zone.
_NOT_LOCAL: Final = (errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL)


class ForbiddenBackendError(ConnectionRefusedError):
    """A connection must not be relayed to this backend. The message gives the reason."""


def is_local_host(host: str) -> bool:
    """
    Whether the kernel delivers packets for an IP address, which may have a zone, to this machine.

    Raises:
        OSError: The test has no result, for example because descriptors or ports have run out.
    """
    ip = parse_client_ip(host)
    if ip.is_loopback or ip.is_unspecified:
        return True
    with socket.socket(socket.AF_INET if ip.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as sock:
        try:
            if ip.version == 4:
                # A secondary address is not the default source for itself. With `ip_nonlocal_bind`,
                # any address can be bound, but only a local one can then be connected from.
                sock.bind((str(ip), 0))
                sock.connect((str(ip), DISCARD_PORT))
            elif ip.is_link_local:
                sock.connect(socket.getaddrinfo(host, DISCARD_PORT, flags=socket.AI_NUMERICHOST)[0][4])
            else:  # The kernel ignores the zone of any other address.
                sock.connect((str(ip), DISCARD_PORT))
        except OSError as error:
            if error.errno in _NOT_LOCAL:
                return False
            raise
        return parse_client_ip(sock.getsockname()[0]) == ip


class ListenTable:
    """Listen addresses, as written in the config, and a name for the owner of each."""

    def __init__(self, owners: Mapping[str, str]) -> None:
        self._by_path: dict[str, str] = {}
        self._by_port: dict[str, dict[str, str]] = {}  # The owners by host. "" is the dual-stack wildcard.
        for address, owner in owners.items():
            if address.startswith(UNIX_PREFIX):
                self._by_path[address.removeprefix(UNIX_PREFIX)] = owner
            else:
                host, port = split_host_port(address)
                self._by_port.setdefault(str(int(port)), {})[host and str(parse_client_ip(host))] = owner

    def owner_of(self, endpoint: str) -> str | None:
        """
        Return the owner of the socket that `ip:port` or `unix:path` leads to now, or None.

        Raises:
            OSError: It cannot be determined whether the IP address is local.
        """
        if endpoint.startswith(UNIX_PREFIX):
            for path, owner in self._by_path.items():
                with suppress(OSError):  # A missing file leads nowhere.
                    if os.path.samefile(path, endpoint.removeprefix(UNIX_PREFIX)):
                        return owner
            return None
        host, port = split_host_port(endpoint)
        owners = self._by_port.get(port)
        if owners is None:
            return None
        ip = parse_client_ip(host)
        # Linux treats a connection to the wildcard address as one to the loopback address.
        exact = owners.get(_LOOPBACKS[ip.version] if ip.is_unspecified else str(ip))
        if exact is not None:
            return exact
        wildcard = owners.get(_WILDCARDS[ip.version], owners.get(""))
        return wildcard if wildcard is not None and is_local_host(host) else None

    def exact_owner_of(self, host: str, port: int) -> str | None:
        """Return the owner that listens on this very IP address and port, not on a wildcard, or None."""
        return self._by_port.get(str(port), {}).get(str(parse_client_ip(host)))

    def owner_of_peer(self, name: object) -> str | None:
        """
        Return the owner of a connected Unix socket's peer, or None.

        `name` comes from getpeername(2), so it is the path that the peer has bound, whichever link
        or mount the connection was made through.
        """
        return self._by_path.get(name) if isinstance(name, str) else None
