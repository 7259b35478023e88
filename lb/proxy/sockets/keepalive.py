"""The socket options that detect a TCP peer that disappears without closing."""

import asyncio
import socket
from typing import Final

KEEPALIVE_IDLE_S: Final = 60
KEEPALIVE_INTERVAL_S: Final = 10
KEEPALIVE_PROBES: Final = 6
DEAD_PEER_S: Final = KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES


def set_tcp_keepalive(transport: asyncio.Transport) -> None:
    """Enable TCP keepalive, to detect a peer that disappears without closing."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)


def set_tcp_user_timeout(transport: asyncio.Transport, stall_s: float) -> None:
    """
    Detect a peer that disappears while it is sent data, which suppresses keepalive probes (tcp(7)).

    The kernel then also disconnects a peer that reads nothing for `DEAD_PEER_S`, so the option is not set
    if the peer may stall for longer than that (`stall_s`, in seconds).
    """
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family == socket.AF_UNIX or sock.fileno() < 0 or stall_s > DEAD_PEER_S:
        return
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_S * 1000)
    except OSError:
        return  # MPTCP sockets lack this option, so the kernel's retransmission limit applies.
