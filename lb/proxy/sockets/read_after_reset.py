"""Access to data left in a socket's receive buffer, for example after a connection reset."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Final

READ_BYTES: Final = 16 * 1024
READS_MAX: Final = 8


def read_remaining(transport: asyncio.Transport) -> list[bytes]:
    """
    Read what is left in the receive buffer. The last item is b"" if EOF was reached.

    A server that rejects an upload responds, closes, and answers further data with a RST. Our write
    then fails before the response has been read.
    """
    chunks: list[bytes] = []
    try:
        duplicate = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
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
    fd = transport.get_extra_info("socket").fileno()
    try:
        with socket.socket(fileno=os.dup(fd)) as duplicate:
            return bool(duplicate.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError:  # It was reset, or no file descriptor is left.
        return False
