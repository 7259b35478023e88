"""
Zero-copy forwarding, with splice(2), of upload bytes that are already in the socket buffer.

Copying through user space costs more than two splice calls. But the first read of a request takes
everything that has arrived, leaving nothing to splice. So once a client has sent a large body, the
first read of its later requests is limited to the size of typical headers (see `SmallFirstReadProtocol`).

Nothing here waits. Bytes that arrive later are read normally, and bytes that the backend does not
accept immediately are returned to the caller. For downloads, see `splice`.
"""

import asyncio
import os
from collections.abc import Iterable
from fcntl import F_SETPIPE_SZ, fcntl
from typing import Final

from lb.proxy.sockets.raw_socket import socket_fd

UPLOAD_SPLICE_MIN: Final = 32 * 1024  # with fewer body bytes remaining, copying is faster
PIPE_BYTES: Final = 512 * 1024  # pipe capacity
FLAGS: Final = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK

_spare_pipes: Final[list[tuple[int, int]]] = []  # the reusable empty pipe, while it is not in use


def splice_pending_bytes(
    source: asyncio.Transport, sink: asyncio.Transport, max_bytes: int
) -> tuple[int, bytes]:
    """
    Splice up to `max_bytes` bytes from `source` to `sink`.

    Returns:
        The number of bytes read from `source`, and the bytes that `sink` did not accept. EOF counts
            as zero bytes; the next ordinary read detects it.

    Raises:
        OSError: No pipe is available, or `source` cannot be spliced.
    """
    read_fd, write_fd = pipe = _spare_pipes.pop() if _spare_pipes else make_pipe()
    in_pipe = 0
    try:
        try:
            in_pipe = size = os.splice(socket_fd(source), write_fd, max_bytes, flags=FLAGS)
        except BlockingIOError:
            return 0, b""
        sink_fd = socket_fd(sink)
        try:
            while in_pipe:
                in_pipe -= os.splice(read_fd, sink_fd, in_pipe, flags=FLAGS)
        except OSError:  # The sink is full, or closed, which its transport will notice.
            unsent = os.read(read_fd, in_pipe)
            in_pipe -= len(unsent)
            return size, unsent
        return size, b""
    finally:
        if in_pipe:  # Never reuse a non-empty pipe: its bytes would leak into another body.
            close_fds(pipe)
        else:
            _spare_pipes.append(pipe)


def make_pipe() -> tuple[int, int]:
    """Return (read end, write end) of a new pipe that holds `PIPE_BYTES`, or raise OSError."""
    pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl(pipe[0], F_SETPIPE_SZ, PIPE_BYTES)
    except OSError:
        close_fds(pipe)
        raise
    return pipe


def close_fds(descriptors: Iterable[int]) -> None:
    """Close the file descriptors."""
    for descriptor in descriptors:
        os.close(descriptor)
