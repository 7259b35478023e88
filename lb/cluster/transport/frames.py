"""
Length-prefixed framing for peer connections. This module does no I/O.

    u32 length of the rest   u8 frame type   body

Integers are little-endian. TLS provides confidentiality and integrity for the stream.

`connection` interprets the frames, and docs/design/formats.md specifies their bodies.
"""

# Compiled with Raft: every member runs it for each write.

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

from lb.errors import AccordError

BODY_BYTES_MAX: Final = (4 << 20) + 1024  # A consensus message, plus room for RPC overhead.
HANDSHAKE_BYTES_MAX: Final = 4096  # The body limit before the peer has authenticated.

_HEADER: Final = struct.Struct("<IB")
_LENGTH: Final = struct.Struct("<I")
_LENGTH_BYTES: Final = _LENGTH.size
_HEADER_BYTES: Final = _HEADER.size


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
    RESPONSE = 20
    FAILURE = 21
    LOAD = 22
    COUNTS = 23


class BadFrameError(AccordError):
    """A frame is malformed, or is not valid at this point in the stream."""


def encode_frame(kind: int, body: bytes) -> bytes:
    """Encode a frame."""
    return _HEADER.pack(1 + len(body), kind) + body


class FrameReader:
    """
    An incremental frame parser.

    Bodies are limited to `HANDSHAKE_BYTES_MAX` until `raise_body_limit` is called. Each length is
    validated as soon as it arrives, without waiting for the body.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._body_max = HANDSHAKE_BYTES_MAX

    def raise_body_limit(self) -> None:
        """Raise the body limit to `BODY_BYTES_MAX`."""
        self._body_max = BODY_BYTES_MAX

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """
        Consume received bytes, and yield (type, body) for each complete frame.

        A call to `raise_body_limit` takes effect from the next frame, even within one `feed`.

        Raises:
            BadFrameError: A length is invalid. Earlier frames are valid, but the rest of the stream
                is unusable.
        """
        buffer = self._buffer
        if buffer:
            buffer += data
            data = bytes(buffer) if self._has_complete_frame(buffer) else b""
            if not data:
                return
            buffer.clear()
        start, end = 0, len(data)
        while end - start >= _LENGTH_BYTES:
            length = self._read_length(data, start)
            stop = start + _LENGTH_BYTES + length
            if stop > end:
                break
            kind = data[start + _LENGTH_BYTES]
            body = data[start + _HEADER_BYTES : stop]
            start = stop
            yield kind, body
        buffer += data[start:]

    def _has_complete_frame(self, buffer: bytearray) -> bool:
        """Return whether the first frame is complete, to avoid a copy for every fragment."""
        if len(buffer) < _LENGTH_BYTES:
            return False
        return len(buffer) >= _LENGTH_BYTES + self._read_length(buffer, 0)

    def _read_length(self, data: bytes | bytearray, start: int) -> int:
        (length,) = _LENGTH.unpack_from(data, start)
        if not 1 <= length <= 1 + self._body_max:
            raise BadFrameError(
                f"the peer sent a malformed cluster message: invalid frame length of {length} bytes"
            )
        return int(length)
