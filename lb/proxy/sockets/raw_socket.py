"""Operations on a transport's socket that the transport lacks, such as reading after a reset."""

import asyncio
import os
import select
import socket
from typing import Final

from lb.support.linux import reset_on_close

READ_BYTES: Final = 16 * 1024
READS_MAX: Final = 8


def socket_fd(transport: asyncio.Transport) -> int:
    """Return the file descriptor of the transport's socket."""
    descriptor: int = transport.get_extra_info("socket").fileno()
    return descriptor


def dup_socket(transport: asyncio.Transport) -> socket.socket:
    """Return a duplicate of the socket, because the transport's own socket forbids I/O. May raise OSError."""
    return socket.socket(fileno=os.dup(socket_fd(transport)))


def poll_socket(transport: asyncio.Transport, kind: int) -> int:
    """Return the socket's pending events of this `kind`, and any POLLERR or POLLHUP, without blocking."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), kind)
    events = poll.poll(0)
    return events[0][1] if events else 0


def abort_transport(transport: asyncio.Transport, *, reset: bool) -> None:
    """Close immediately. `reset` sends RST, so that a truncated stream cannot look complete."""
    if reset and not transport.is_closing():
        reset_on_close(transport.get_extra_info("socket"))
    transport.abort()


def read_remaining(transport: asyncio.Transport) -> list[bytes]:
    """
    Read what is left in the receive buffer. The last item is b"" if EOF was reached.

    A server that rejects an upload responds, closes, and answers further data with a RST. Our write
    then fails before the response has been read.
    """
    chunks: list[bytes] = []
    try:
        duplicate = dup_socket(transport)
    except OSError:
        return chunks  # No file descriptor is available for the duplicate.
    with duplicate as sock:
        sock.setblocking(False)
        for _ in range(READS_MAX):
            try:
                chunks.append(sock.recv(READ_BYTES))
            except OSError:
                break
            if not chunks[-1]:
                break
    return chunks


def has_unread_data(transport: asyncio.Transport) -> bool:
    """Whether a readable socket has data, as opposed to having been closed or reset."""
    try:
        with dup_socket(transport) as duplicate:
            return bool(duplicate.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError:  # It was reset, or no file descriptor is left.
        return False
