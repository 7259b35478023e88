"""
Eviction of idle connections from a full listener.

An idle connection costs its client almost nothing, but occupies a slot that a new client needs.
Once a listener has been full for some time, up to one connection is closed for each connection in
the accept queue. Connections that never sent a request go first, then keep-alive connections from a
network that holds many. In both groups the victim is the oldest connection of the network that
holds the most (see `admission`). A connection with a request in flight is never closed.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from math import inf
from typing import Final

from lb.net.admission import Crowd
from lb.net.ip import UNIX, network_of
from lb.proxy.clients.addresses import address_of
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.sockets.deadlines import Watched
from lb.proxy.sockets.tls import TlsTransport

CROWD_MIN: Final = 16  # A network loses keep-alive connections only if it holds this many,
CROWD_SHARE: Final = 4  # and at least 1/CROWD_SHARE of all idle connections.
GO_A_TICK_MAX: Final = 256
_TCP_INFO_BYTES: Final = 28
_QUEUED_AT: Final = 24  # offset of `tcpi_unacked`: a listening socket's accept queue length

Silent = ClientConnection | Http2Connection | TlsTransport
Found = tuple[bool, str, Silent]


def waiting(sock: socket.socket) -> int:
    """Return the length of a listening socket's accept queue."""
    if sock.family == socket.AF_UNIX:
        return 0  # Clients with access to the socket file are trusted.
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    return int(struct.unpack_from("I", info, _QUEUED_AT)[0])


def make_room(watched: Iterable[Watched], listener: str, wanted: int) -> bool:
    """Evict up to `wanted` idle connections, and return whether any was evicted."""
    found = _silent_in(watched, listener)
    strangers, idle = _by_network(found, asked=False), _by_network(found, asked=True)
    crowd = max(CROWD_MIN, len(found) // CROWD_SHARE)
    for number in range(min(wanted, GO_A_TICK_MAX)):
        if strangers:
            one = strangers.pop()
        elif idle.most >= crowd:
            one = idle.pop()
        else:
            return number > 0
        one.on_deadline(inf)  # Act as if its timeout had expired.
    return True


def _silent_in(watched: Iterable[Watched], listener: str) -> list[Found]:
    """
    Return the listener's connections without a complete request, earliest deadline first.

    Each entry is (whether it ever sent a request, client address, connection).
    """
    found: list[Found] = []
    for each in watched:
        if isinstance(each, TlsTransport):
            client = each.inside
            if isinstance(client, ClientConnection) and client.listener.name == listener:
                found.append((False, address_of(each), each))
        elif (
            isinstance(each, ClientConnection | Http2Connection)
            and each.silent
            and each.listener.name == listener
        ):
            found.append((each.has_asked, each.info.address, each))
    return sorted(found, key=lambda each: each[2].deadline)


def _by_network(found: list[Found], *, asked: bool) -> Crowd[Silent]:
    crowd: Crowd[Silent] = Crowd()
    for has_asked, address, one in found:
        if has_asked is asked:
            crowd.add(one, address if address == UNIX else network_of(address))
    return crowd
