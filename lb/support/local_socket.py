"""
The local admin socket's names and system calls, which the instance and the `lb` command share.

Every instance offers this socket in its data directory (decision 126).
"""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

SOCKET_FILE: Final = "local-admin.sock"
DESCRIPTION_FILE: Final = "local-admin.info"  # It tells the `lb` command which instance owns the socket.
# The `lb` command binds its end to an abstract name with this prefix. Accord's other processes never do.
CLI_NAME_PREFIX: Final = b"\0accord-lb-cli-"
PATH_BYTES_MAX: Final = 107  # The size of `sun_path`, without the final null byte.

_UCRED: Final = struct.Struct("iII")


class Peer(NamedTuple):
    """The process at the other end of a Unix socket. `pid` is 0 if it is outside our PID namespace."""

    pid: int
    uid: int


def get_peer(sock: socket.socket) -> Peer:
    """Return the credentials that the kernel recorded when the other end connected or began to listen."""
    pid, uid, _ = _UCRED.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    return Peer(pid, uid)


def is_local_admin_socket(path: object) -> bool:
    """Whether a socket's path or address is that of a local admin socket."""
    return isinstance(path, str) and os.path.basename(path) == SOCKET_FILE


@contextmanager
def short_socket_path(path: str) -> Iterator[str]:
    """Provide a name for `path` that is short enough to bind or connect to. May raise OSError."""
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        yield path
        return
    directory, name = os.path.split(path)
    fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{fd}/{name}"
    finally:
        os.close(fd)


def network_namespace() -> int:
    """Return the ID of this process's network namespace, or 0 if it is unknown."""
    with suppress(OSError):
        return os.stat("/proc/self/ns/net").st_ino
    return 0
