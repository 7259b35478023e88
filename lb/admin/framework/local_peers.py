"""
Decides who may connect to the local admin socket (decision 126).

Accord's own processes run as a user who may open the socket, and they connect wherever a backend or a
plugin setting points. A socket has too many names to compare paths, so the socket itself refuses every
process of every instance, before it reads anything.
"""

import os
import pwd
import select
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Final

from lb.support.linux import PROCESS_UNAVAILABLE, has_own_proc, parent_pid
from lb.support.local_socket import CLI_NAME_PREFIX, Peer, get_peer

ANCESTORS_MAX: Final = 64
LAUNCHER_ARGUMENTS_MAX: Final = 6  # The interpreter, its options, the module or script, and the command.

CommandLine = Sequence[bytes]


class PeerRefusedError(Exception):
    """A process must not use the local admin socket. The message says why."""


def admit_local_peer(sock: socket.socket, peer_name: object) -> str:
    """Return the name of an accepted connection's user. Raise PeerRefusedError or OSError to refuse it."""
    peer = get_peer(sock)
    is_cli = isinstance(peer_name, bytes) and peer_name.startswith(CLI_NAME_PREFIX)
    check_peer(peer, os.geteuid(), () if is_cli else _read_lineage(peer.pid), is_cli=is_cli)
    poller = select.poll()
    poller.register(sock, select.POLLHUP)
    if not is_cli and poller.poll(0):  # If the process has exited, another one may have its ID by now.
        raise PeerRefusedError(f"process {peer.pid} closed the connection before it could be identified")
    return _user_name(peer.uid)


def check_peer(peer: Peer, own_uid: int, lineage: Sequence[CommandLine], *, is_cli: bool) -> None:
    """
    Raise PeerRefusedError unless `peer` is an operator's program.

    Args:
        lineage: The command lines of the process and of its ancestors, as far as they are visible.
        is_cli: Whether the peer's socket has the name that the `lb` command gives it.
    """
    if peer.uid not in (0, own_uid):
        raise PeerRefusedError(f"it came from user {peer.uid}, who is neither root nor Accord's user")
    if is_cli:
        return
    if not lineage:
        raise PeerRefusedError(
            "it came from a process that has exited or is hidden from this instance, and so could be another"
            " instance; use `lb`, or connect to admin.address"
        )
    if any(map(_is_instance_process, lineage)):
        raise PeerRefusedError(
            f"it came from process {peer.pid}, which belongs to an instance of Accord; remove the backend or"
            " plugin setting that leads to this socket"
        )


def _is_instance_process(argv: CommandLine) -> bool:
    """Whether a command line is that of `lb run`, or of a module that an instance runs as a process."""
    return any(
        (first == b"-m" and second.startswith(b"lb.") and second != b"lb.cli")
        or (os.path.basename(first) in (b"lb", b"lb.cli") and second == b"run")
        for first, second in pairwise(argv[:LAUNCHER_ARGUMENTS_MAX])
    )


def _read_lineage(pid: int) -> list[CommandLine]:
    """
    Return the command lines of a process and of its ancestors, up to the first that is gone or hidden.

    Raises:
        OSError: One cannot be read for another reason, such as a lack of descriptors.
        PeerRefusedError: There are too many.
    """
    if not has_own_proc():
        return []
    lineage: list[CommandLine] = []
    with suppress(*PROCESS_UNAVAILABLE):
        while pid:
            if len(lineage) == ANCESTORS_MAX:
                raise PeerRefusedError("it came from a process with too many ancestors to examine; use `lb`")
            if not (command_line := Path(f"/proc/{pid}/cmdline").read_bytes()):
                break  # The process is exiting.
            lineage.append(command_line.split(b"\0"))
            pid = parent_pid(pid)
    return lineage


@lru_cache(maxsize=2)  # The lookup may ask a directory service, and only two users are admitted.
def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
