"""
The UDP sockets of the addresses that serve HTTP/3.

Connection IDs contain a socket's position in its SO_REUSEPORT group, and the kernel moves the last socket
into the place of one that is closed. So the supervisor holds all of a group until no worker needs any of it.
"""

import ctypes
import errno
import logging
import socket
import struct
from collections.abc import Collection
from typing import Final

from lb.net.quic_steering import steering_program

log = logging.getLogger(__name__)

BUFFER_BYTES: Final = 4 * 1024 * 1024
BUFFER_BYTES_MIN: Final = 1024 * 1024  # With less, bursts of uploads lose packets.
_SO_ATTACH_REUSEPORT_CBPF: Final = 51
_IP_PKTINFO: Final = 8
_IP_MTU_DISCOVER: Final = 10
_IPV6_MTU_DISCOVER: Final = 23
_PMTUDISC_PROBE: Final = 3  # Never fragment, and ignore ICMP, which anyone can forge (RFC 9000 14).


def configure_udp_socket(sock: socket.socket) -> None:
    """Set the options that QUIC needs."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
    sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_PROBE)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, _PMTUDISC_PROBE)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def report_small_buffer(address: str, sock: socket.socket) -> None:
    """Log it if the kernel has granted much less than `BUFFER_BYTES`."""
    size = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2  # The kernel reports twice the size.
    if size < BUFFER_BYTES_MIN:
        log.warning(
            "%s: the receive buffer has only %d KiB, so HTTP/3 may lose packets under load;"
            " set net.core.rmem_max and net.core.wmem_max to %d",
            address,
            size // 1024,
            BUFFER_BYTES,
        )


def steer(group: list[socket.socket], accepting: range, in_use: Collection[int] | None = None) -> None:
    """Attach the `steering_program`, in which all sockets are in use by default. Raise OSError on failure."""
    steps = steering_program(accepting, range(len(group)) if in_use is None else in_use)
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    option = struct.pack("HP", len(steps), ctypes.addressof(program))
    try:
        group[0].setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, option)
    except OSError as error:
        # Emulators such as QEMU lack the option, but a single socket receives everything anyway.
        if error.errno != errno.ENOPROTOOPT or len(group) > 1:
            raise
