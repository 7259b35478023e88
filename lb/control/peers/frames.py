"""
Frames between members: cut out of a stream.

    u32 length of all that follows   u8 kind   body

Numbers are little-endian. The stream is TLS's, so nothing of it was seen or changed on the way.

Pure: bytes in, bytes out. What the kinds mean is for `connection`, their bytes are in
docs/reference/peer-protocol.md.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from lb.errors import AccordError

BODY_BYTES_MAX: Final = (4 << 20) + 1024  # A message of Raft's, and room for what calls add.
GREETING_BYTES_MAX: Final = 4096  # The same before anybody has proved anything.

_HEAD: Final = struct.Struct("<IB")
_LENGTH: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_HEAD_BYTES: Final = _HEAD.size


class FrameKind(IntEnum):
    """What a frame is. Numbers are on wires: they are never given another meaning."""

    HELLO = 1
    WELCOME = 2
    PROOF = 3
    READY = 4
    REFUSED = 5
    RAFT = 16
    PING = 17
    PONG = 18
    CALL = 19
    ANSWER = 20
    FAILURE = 21


class BadFrameError(AccordError):
    """Bytes that no member of ours sends, or not in this place."""


def frame_of(kind: int, body: bytes) -> bytes:
    """Return a frame as it travels."""
    return _HEAD.pack(1 + len(body), kind) + body


class FrameReader:
    """
    Cuts what arrives into frames.

    Until `open_up` a frame may have `GREETING_BYTES_MAX`. A length is held against its bound as
    soon as it is there, before the frame it speaks of is waited for.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._body_max = GREETING_BYTES_MAX

    def open_up(self) -> None:
        """Take frames of any size from here on."""
        self._body_max = BODY_BYTES_MAX

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """
        Take in what arrived and yield each frame that is whole now, as kind and body.

        BadFrameError: nothing after this can be trusted. What was yielded before is good.
        `open_up` counts from the next frame on, also within one `feed`.
        """
        buffer = self._buffer
        if buffer:
            buffer += data
            data = bytes(buffer) if self._whole(buffer) else b""
            if not data:
                return
            buffer.clear()
        start, end = 0, len(data)
        while end - start >= _LENGTH_BYTES:
            length = self._judged(data, start)
            stop = start + _LENGTH_BYTES + length
            if stop > end:
                break
            kind = data[start + _LENGTH_BYTES]
            body = data[start + _HEAD_BYTES : stop]
            start = stop
            yield kind, body
        buffer += data[start:]

    def _whole(self, buffer: bytearray) -> bool:
        """Whether a first frame is there, so that nothing is copied for each piece of it."""
        if len(buffer) < _LENGTH_BYTES:
            return False
        return len(buffer) >= _LENGTH_BYTES + self._judged(buffer, 0)

    def _judged(self, data: bytes | bytearray, start: int) -> int:
        (length,) = _LENGTH.unpack_from(data, start)
        if not 1 <= length <= 1 + self._body_max:
            raise BadFrameError(f"invalid frame length of {length} bytes")
        return int(length)
