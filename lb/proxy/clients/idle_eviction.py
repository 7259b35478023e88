"""
Eviction of idle connections from a full listener.

An idle connection costs its client almost nothing, but occupies a slot that a new client needs.
Once a listener has been full for some time, up to one connection is closed for each connection in
the accept queue. Connections that never sent a request go first, then keep-alive connections from a
network that holds many. In both groups the victim is the oldest connection of the network that
holds the most (see `admission`). A connection with a request in flight is never closed, and
neither is a TCP connection that is being relayed.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from math import inf
from typing import Final

from lb.net.admission import PerNetworkQueue
from lb.net.ip import UNIX, client_network
from lb.proxy.clients.addresses import peer_address
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.sockets.deadlines import HasDeadline
from lb.proxy.sockets.tls import TlsTransport
from lb.proxy.tcp.client import TcpConnection

NETWORK_IDLE_MIN: Final = 16  # A network loses keep-alive connections only if it holds at least this many.
# The network must also hold at least 1/NETWORK_IDLE_DIVISOR of all idle connections.
NETWORK_IDLE_DIVISOR: Final = 4
EVICTIONS_PER_TICK: Final = 256
_TCP_INFO_BYTES: Final = 28
_QUEUE_LENGTH_OFFSET: Final = 24  # offset of `tcpi_unacked`: a listening socket's accept queue length

IdleConnection = ClientConnection | Http2Connection | TcpConnection | TlsTransport
EvictionCandidate = tuple[bool, str, IdleConnection]


def accept_queue_length(sock: socket.socket) -> int:
    """Return the length of a listening socket's accept queue."""
    if sock.family == socket.AF_UNIX:
        return 0  # Clients with access to the socket file are trusted.
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    return int(struct.unpack_from("I", info, _QUEUE_LENGTH_OFFSET)[0])


def evict_idle_connections(watched: Iterable[HasDeadline], listener: str, wanted: int) -> bool:
    """Evict up to `wanted` idle connections, and return whether any was evicted."""
    candidates = _idle_connections(watched, listener)
    unused, idle = (_group_by_network(candidates, used=False), _group_by_network(candidates, used=True))
    threshold = max(NETWORK_IDLE_MIN, len(candidates) // NETWORK_IDLE_DIVISOR)
    for evicted in range(min(wanted, EVICTIONS_PER_TICK)):
        if unused:
            connection = unused.pop()
        elif idle.largest_network_size >= threshold:
            connection = idle.pop()
        else:
            return evicted > 0
        connection.on_deadline(inf)  # Act as if its timeout had expired.
    return True


def _idle_connections(watched: Iterable[HasDeadline], listener: str) -> list[EvictionCandidate]:
    """
    Return the listener's connections without a complete request, earliest deadline first.

    Each entry is (whether it ever sent a request, client address, connection).
    """
    candidates: list[EvictionCandidate] = []
    for each in watched:
        if isinstance(each, TlsTransport):
            client = each.app_protocol
            if isinstance(client, ClientConnection | TcpConnection) and client.listener.name == listener:
                candidates.append((False, peer_address(each), each))
        elif isinstance(each, TcpConnection):
            if each.idle and each.listener.name == listener:
                candidates.append((False, each.peer, each))
        elif (
            isinstance(each, ClientConnection | Http2Connection)
            and each.awaiting_request
            and each.listener.name == listener
        ):
            candidates.append((each.has_sent_request, each.info.address, each))
    return sorted(candidates, key=lambda each: each[2].deadline)


def _group_by_network(candidates: list[EvictionCandidate], *, used: bool) -> PerNetworkQueue[IdleConnection]:
    groups: PerNetworkQueue[IdleConnection] = PerNetworkQueue()
    for was_used, address, connection in candidates:
        if was_used is used:
            groups.add(connection, address if address == UNIX else client_network(address))
    return groups
