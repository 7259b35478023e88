"""
The transports for the messages between the processes of one instance.

The supervisor and each child share a `Channel`: a SEQPACKET socket pair that carries JSON and file
descriptors. It uses raw sockets, because uvloop's transports silently drop SCM_RIGHTS. The
controller and each worker share a `FrameStream`: a Unix stream socket pair, created by the
supervisor, that carries config snapshots part by part.

`supervisor_messages` and `worker_messages` declare the messages.
"""

import asyncio
import json
import logging
import os
import socket
import struct
from array import array
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from types import UnionType
from typing import Any, cast

from lb.errors import InternalError
from lb.ipc.message import Message, UnknownMessageError, decode_message, encode_message
from lb.support import linux

log = logging.getLogger(__name__)

MESSAGE_BYTES_MAX = 128 * 1024  # A SEQPACKET message must fit into the socket's buffer.
MESSAGE_FDS_MAX = 64  # The kernel's limit is 253.
CHANNEL_QUEUE_MAX = 1024  # Messages queued for a peer that is not reading.
SPARE_FDS = 8  # Reserved so that a child with no free descriptors can still receive a new link.
FRAME_BYTES_MAX = 64 * 1024 * 1024
HEARTBEAT_INTERVAL_S = 2.0

_FRAME = struct.Struct("!II")  # The length of the rest of the frame, and the length of its message.


def make_channel_sockets() -> tuple[socket.socket, socket.socket]:
    """Create a channel's socket pair: the supervisor's end and the child's end."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def make_frame_stream_socketpair() -> tuple[socket.socket, socket.socket]:
    """Create a stream's socket pair: the controller's end and the worker's end."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)


def write_sealed_memfd(name: str, body: bytes) -> int:
    """Return a sealed, immutable memfd that contains `body`."""
    fd = linux.create_memfd(name)
    view = memoryview(body)
    while view:
        view = view[os.write(fd, view) :]
    linux.seal_memfd(fd, content=True)
    return fd


def read_memfd(fd: int) -> bytes:
    """Read a whole memfd without moving its file offset, which other processes share."""
    size = os.fstat(fd).st_size
    chunks = []
    offset = 0
    while offset < size:
        chunk = os.pread(fd, size - offset, offset)
        assert chunk, "internal error: shared memory ended during a read"
        chunks.append(chunk)
        offset += len(chunk)
    return b"".join(chunks)


class Channel:
    """
    One end of a supervisor channel, which carries whole messages and file descriptors.

    `send` never blocks. The caller still owns the descriptors that it sends, and `on_message` must
    close those that it receives. `on_end` is called once, when the peer exits or stops reading.
    `accepted` is the union of the messages that `on_message` handles; others are logged and dropped.
    `spare` descriptors are reserved, so that this many can be received even at the process's limit.
    """

    def __init__(
        self,
        sock: socket.socket,
        loop: asyncio.AbstractEventLoop,
        accepted: UnionType,
        on_message: Callable[[Any, list[int]], None],
        on_end: Callable[[], None],
        spare: int = 0,
    ) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._loop = loop
        self._accepted = accepted
        self._on_message = on_message
        self._on_end = on_end
        self._send_queue: deque[tuple[bytes, list[int]]] = deque()
        self._last_queued_kind = ""
        self._open = True
        self._spare_count = spare
        self._spare = _reserve_fds(spare)
        loop.add_reader(sock.fileno(), self._on_readable)

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Send or queue a message. This does nothing after the channel has ended."""
        if not self._open:
            return
        data = encode_message(message)
        if len(data) > MESSAGE_BYTES_MAX or len(fds) > MESSAGE_FDS_MAX:
            raise InternalError(
                f"internal error: the {message.kind!r} message between Accord's processes "
                f"is too large: {len(data)} bytes and {len(fds)} file descriptors"
            )
        try:
            if not self._send_queue and self._try_send(data, fds):
                return
        except OSError:
            self._on_send_error()
            return
        if len(self._send_queue) >= CHANNEL_QUEUE_MAX:
            self._close_and_notify()
            return
        if not self._send_queue:
            self._loop.add_writer(self._sock.fileno(), self._on_writable)
        self._send_queue.append((data, [os.dup(fd) for fd in fds]))
        self._last_queued_kind = message.kind

    def send_latest(self, message: Message, fds: Sequence[int] = ()) -> None:
        """
        Send a message that makes earlier ones of its kind obsolete, such as a config snapshot.

        If the last queued message has the same kind, it is dropped. A stream of such messages therefore
        cannot fill the queue of a slow peer.
        """
        if self._send_queue and self._last_queued_kind == message.kind:
            close_fds(self._send_queue.pop()[1])
            self._last_queued_kind = ""
            if not self._send_queue:
                self._loop.remove_writer(self._sock.fileno())
        self.send(message, fds)

    def fileno(self) -> int:
        """Return this end's file descriptor, for handing it to a successor process."""
        return self._sock.fileno()

    def close(self) -> None:
        """Close this end without calling `on_end`."""
        if not self._open:
            return
        self._open = False
        self._loop.remove_reader(self._sock.fileno())
        self._loop.remove_writer(self._sock.fileno())
        for _, fds in self._send_queue:
            close_fds(fds)
        self._send_queue.clear()
        close_fds(self._spare)
        self._sock.close()

    def _try_send(self, data: bytes, fds: Sequence[int]) -> bool:
        try:
            socket.send_fds(self._sock, [data], list(fds))
        except BlockingIOError:
            return False
        return True

    def _on_writable(self) -> None:
        try:
            while self._send_queue and self._try_send(*self._send_queue[0]):
                close_fds(self._send_queue.popleft()[1])
        except OSError:
            self._on_send_error()
            return
        if not self._send_queue:
            self._loop.remove_writer(self._sock.fileno())

    def _on_send_error(self) -> None:
        """Handle a failed send: deliver the messages that the peer sent earlier, and then end."""
        self._on_readable()
        self._close_and_notify()

    def _on_readable(self) -> None:
        while self._open:
            close_fds(self._spare)
            try:
                data, fds, flags = _receive(self._sock)
            except BlockingIOError:
                return
            except ConnectionError:
                data, fds, flags = b"", [], 0
            finally:
                self._spare = _reserve_fds(self._spare_count)
            if not data:
                self._close_and_notify()
                return
            assert not flags & (socket.MSG_CTRUNC | socket.MSG_TRUNC), (
                "internal error: a message between processes is too large"
            )
            try:
                message = decode_message(json.loads(data), self._accepted)
            except UnknownMessageError as error:  # In an upgrade, the peer may be another version.
                log.warning("%s, which is ignored", error)
                close_fds(fds)
            else:
                self._on_message(message, fds)

    def _close_and_notify(self) -> None:
        if self._open:
            self.close()
            self._on_end()


def _reserve_fds(count: int) -> list[int]:
    """Reserve up to `count` file descriptors by opening /dev/null."""
    fds: list[int] = []
    with suppress(OSError):
        while len(fds) < count:
            fds.append(os.open(os.devnull, os.O_RDONLY))
    return fds


def _receive(sock: socket.socket) -> tuple[bytes, list[int], int]:
    """
    Receive one message, and return its data, descriptors and flags.

    `socket.recv_fds` does not pass on MSG_CMSG_CLOEXEC, so child processes would inherit the
    descriptors.
    """
    fds = array("i")
    data, ancillary, flags, _ = sock.recvmsg(
        MESSAGE_BYTES_MAX, socket.CMSG_SPACE(MESSAGE_FDS_MAX * fds.itemsize), socket.MSG_CMSG_CLOEXEC
    )
    for level, kind, chunk in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            fds.frombytes(chunk)
    return data, fds.tolist(), flags


def close_fds(fds: Sequence[int]) -> None:
    """Close all of these file descriptors."""
    for fd in fds:
        os.close(fd)


def pack_frame(message: Message, body: bytes = b"") -> bytes:
    """Serialise a frame, which is a small message followed by an opaque body."""
    head = encode_message(message)
    length = _FRAME.size - 4 + len(head) + len(body)
    if length > FRAME_BYTES_MAX:
        raise InternalError(
            f"internal error: the {message.kind!r} message is too large ({length} bytes) to pass "
            "between Accord's processes"
        )
    return b"".join((_FRAME.pack(length, len(head)), head, body))


class FrameParser:
    """An incremental parser that splits a byte stream into frames with the messages in `accepted`."""

    def __init__(self, accepted: UnionType) -> None:
        self._accepted = accepted
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[Any, bytes]]:
        """Buffer `data`, and yield the message and the body of each complete frame."""
        buffer = self._buffer
        buffer += data
        start = 0
        while len(buffer) - start >= _FRAME.size:
            length, head_length = _FRAME.unpack_from(buffer, start)
            if length > FRAME_BYTES_MAX or head_length > length:
                raise InternalError(
                    "internal error: malformed message between Accord's processes: invalid frame "
                    f"length of {length} bytes"
                )
            end = start + 4 + length
            if len(buffer) < end:
                break
            head_start = start + _FRAME.size
            head = json.loads(buffer[head_start : head_start + head_length].decode())
            body = bytes(buffer[head_start + head_length : end])
            yield decode_message(head, self._accepted), body
            start = end
        del buffer[:start]


class FrameStream(asyncio.Protocol):
    """
    One end of the stream between the controller and a worker. Create it with `open_frame_stream`.

    `send` never blocks, and `buffered_bytes` gives the backlog. `on_end` is called once, regardless
    of which side closed.
    """

    def __init__(
        self,
        accepted: UnionType,
        on_frame: Callable[[FrameStream, Any, bytes], None],
        on_end: Callable[[FrameStream], None] | None = None,
    ) -> None:
        self._on_frame = on_frame
        self._on_end = on_end
        self._framer = FrameParser(accepted)
        self._transport: asyncio.WriteTransport | None = None

    def send(self, message: Message, body: bytes = b"") -> None:
        """Send a frame. This does nothing after the connection is lost."""
        if self._transport is not None:
            self._transport.write(pack_frame(message, body))

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes in the transport's write buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def close(self) -> None:
        """Close the stream after flushing buffered frames."""
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport (asyncio callback)."""
        # uvloop's transports have asyncio's methods, but do not inherit from its classes.
        self._transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        """Dispatch each complete frame (asyncio callback)."""
        for message, body in self._framer.feed(data):
            self._on_frame(self, message, body)

    def connection_lost(self, error: Exception | None) -> None:
        """Drop the transport and call `on_end` (asyncio callback)."""
        self._transport = None
        if self._on_end is not None:
            self._on_end(self)


async def open_frame_stream(
    sock: socket.socket,
    accepted: UnionType,
    on_frame: Callable[[FrameStream, Any, bytes], None],
    on_end: Callable[[FrameStream], None] | None = None,
) -> FrameStream:
    """
    Wrap one socket from `make_frame_stream_socketpair` in a FrameStream, which takes ownership of it.

    Frames may arrive before this function returns, so both callbacks receive the stream.
    """
    sock.setblocking(False)
    loop = asyncio.get_running_loop()
    _, stream = await loop.create_unix_connection(lambda: FrameStream(accepted, on_frame, on_end), sock=sock)
    return stream
