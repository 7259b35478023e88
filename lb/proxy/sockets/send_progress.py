"""
Detection of whether a slow peer is still reading.

The transport's write buffer is a poor indicator. Linux reports a socket as writable only when a
third of its send buffer is free, which can be over a megabyte, or a minute for a slow reader. So
progress is measured in bytes that TCP has acknowledged.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from lb.support.linux import kernel_unacked_bytes

UNKNOWN: Final = -1  # no count of unacknowledged bytes has been taken yet
FIRST_CHECK_S: Final = 0.5  # delay before the first check; later checks use the peer's timeout
QUICKACK_BODY_MAX: Final = 16 * 1024  # a smaller body may be waiting for the ACK of its headers


def unacked_bytes(transport: asyncio.Transport) -> int:
    """Return the number of unacknowledged bytes in the transport's and the kernel's buffers."""
    buffered = transport.get_write_buffer_size()
    sock = transport.get_extra_info("socket")
    if sock is None:
        return buffered  # A QUIC connection has no socket of its own.
    return buffered + kernel_unacked_bytes(sock.fileno())


def send_quickack(transport: asyncio.Transport) -> None:
    """
    Send a TCP ACK immediately (TCP_QUICKACK), for a peer that may be waiting for it.

    Java's HttpServer, R's httpuv, Python's http.server, Perl's HTTP::Tiny and others write headers
    and body separately with Nagle's algorithm enabled. With delayed ACKs, each message on a
    keep-alive connection took 40 ms.
    """
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family != socket.AF_UNIX and sock.fileno() >= 0:
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        except OSError:
            return  # MPTCP sockets, as under `mptcpize run lb`, lack this option.


def has_progressed(previous: int, current: int) -> bool:
    """Whether to restart a peer's timeout, given its previous and current unacknowledged bytes."""
    return current < previous or previous == UNKNOWN
