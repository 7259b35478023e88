"""
Length-prefixed framing for peer connections. This module does no I/O.

    u32 length of the rest   u8 frame type   body

Integers are little-endian. TLS provides confidentiality and integrity for the stream.

`connection` interprets the frames, and docs/reference/peer-protocol.md specifies their bodies.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from lb.errors import AccordError

BODY_BYTES_MAX: Final = (4 << 20) + 1024  # A consensus message, plus room for RPC overhead.
GREETING_BYTES_MAX: Final = 4096  # The body limit before the peer has authenticated.

_HEAD: Final = struct.Struct("<IB")
_LENGTH: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_HEAD_BYTES: Final = _HEAD.size


class FrameKind(IntEnum):
    """The frame type. These numbers are part of the wire protocol and must never be reused."""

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
    """A frame is malformed, or is not valid at this point in the stream."""


def frame_of(kind: int, body: bytes) -> bytes:
    """Encode a frame."""
    return _HEAD.pack(1 + len(body), kind) + body


class FrameReader:
    """
    An incremental frame parser.

    Bodies are limited to `GREETING_BYTES_MAX` until `open_up` is called. Each length is validated
    as soon as it arrives, without waiting for the body.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._body_max = GREETING_BYTES_MAX

    def open_up(self) -> None:
        """Raise the body limit to `BODY_BYTES_MAX`."""
        self._body_max = BODY_BYTES_MAX

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """
        Consume received bytes, and yield (type, body) for each complete frame.

        A call to `open_up` takes effect from the next frame, even within one `feed`.

        Raises:
            BadFrameError: A length is invalid. Earlier frames are valid, but the rest of the stream
                is unusable.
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
        """Return whether the first frame is complete, to avoid a copy for every fragment."""
        if len(buffer) < _LENGTH_BYTES:
            return False
        return len(buffer) >= _LENGTH_BYTES + self._judged(buffer, 0)

    def _judged(self, data: bytes | bytearray, start: int) -> int:
        (length,) = _LENGTH.unpack_from(data, start)
        if not 1 <= length <= 1 + self._body_max:
            raise BadFrameError(
                f"the peer sent a malformed cluster message: invalid frame length of {length} bytes"
            )
        return int(length)
