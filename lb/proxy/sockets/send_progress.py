"""
Detection of whether a slow peer is still reading.

The transport's write buffer is a poor indicator. Linux reports a socket as writable only when a
third of its send buffer is free, which can be over a megabyte, or a minute for a slow reader. So
progress is measured in bytes that TCP has acknowledged.
"""

# Not compiled: it runs only for a few requests.

import asyncio
import socket
import struct
from typing import Final

from lb.support.linux import kernel_unacked_bytes

UNKNOWN: Final = -1  # no count of unacknowledged bytes has been taken yet
FIRST_CHECK_S: Final = 0.5  # delay before the first check; later checks use the peer's timeout
QUICKACK_BODY_MAX: Final = 16 * 1024  # a smaller body may be waiting for the ACK of its headers
# Window probes are up to two minutes apart, so silence alone proves little. A live peer may have lost two
# packets, while its answer to a third is still on its way.
UNANSWERED_MIN: Final = 4
# `tcpi_retransmits`, `tcpi_probes`, `tcpi_last_data_recv` and `tcpi_last_ack_recv` of `struct tcp_info`.
_TCP_INFO: Final = struct.Struct("2xBB48xII")


def unacked_bytes(transport: asyncio.Transport) -> int:
    """Return the number of unacknowledged bytes in the transport's and the kernel's buffers."""
    buffered = transport.get_write_buffer_size()
    sock = transport.get_extra_info("socket")
    if sock is None:
        return buffered  # A QUIC connection has no socket of its own.
    return buffered + kernel_unacked_bytes(sock.fileno())


def unreachable_s(transport: asyncio.Transport) -> float:
    """
    Return the seconds since a peer that has stopped answering was last heard, or else 0.

    TCP sends no keepalive probes while data is pending. Unlike `TCP_USER_TIMEOUT`, this check spares a peer
    that has only stopped reading, because that peer still answers window probes (RFC 9293 3.8.6.1).
    """
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX or sock.fileno() < 0:
        return 0.0
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmits, probes, data_ms, ack_ms = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return 0.0  # MPTCP sockets can lack this option, and QEMU's user-mode emulation truncates it.
    return float(min(data_ms, ack_ms)) / 1000 if max(retransmits, probes) >= UNANSWERED_MIN else 0.0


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
