"""What came over a connection before it was reset, and nobody has read yet."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Final

READ_BYTES: Final = 16 * 1024
READS_MAX: Final = 8


def unread(transport: asyncio.Transport) -> list[bytes]:
    """
    Return what the kernel still holds, and b"" last if the other end had said that this was all.

    Who refuses an upload answers, closes, and resets what we go on sending; our failed write then
    comes before its answer has been read.
    """
    found: list[bytes] = []
    try:
        twin = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
    except OSError:
        return found  # No descriptor is left to read by.
    with twin as sock:
        sock.setblocking(False)
        for _ in range(READS_MAX):
            try:
                found.append(sock.recv(READ_BYTES))
            except OSError:
                break
            if not found[-1]:
                break
    return found


def has_unread(transport: asyncio.Transport) -> bool:
    """Whether a readable socket has data, as opposed to having been closed or reset."""
    fd = transport.get_extra_info("socket").fileno()
    try:
        with socket.socket(fileno=os.dup(fd)) as twin:
            return bool(twin.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except OSError:  # It was reset, or no file descriptor is left.
        return False
