"""
Tracks WebSocket frame boundaries (RFC 6455 5).

A tunnel forwards bytes without parsing them. When the proxy closes a tunnel, however, it sends the
server a Close frame, which is valid only at a frame boundary.
"""

from typing import Final

# A Close frame with code 1001 (going away). Client frames must be masked; the key is all zeros.
GOING_AWAY: Final = b"\x88\x82\0\0\0\0\x03\xe9"
HEAD_BYTES_MAX: Final = 14
# The work per read is limited to about that of a request and of forwarding the bytes, at two steps per
# frame. Beyond the limit, tracking stops and the server gets no Close frame.
STEPS_PER_READ_MAX: Final = 512  # In addition to the steps that the read's size earns.
BYTES_PER_STEP: Final = 256
_UNTRACKED: Final = 2**62  # A remaining length that never runs out: tracking has stopped.


class FrameTracker:
    """Tracks frame boundaries in one direction of a tunnel."""

    __slots__ = ("_head", "_remaining")

    def __init__(self) -> None:
        self._head = b""  # an incomplete frame header
        self._remaining = 0  # payload bytes remaining in the current frame

    @property
    def at_boundary(self) -> bool:
        """Whether the stream is at a frame boundary."""
        return not self._remaining and not self._head

    def feed(self, data: bytes) -> None:
        """Advance over `data`. Bytes that are not valid frames cause no error."""
        at = 0
        size = len(data)
        for _ in range(STEPS_PER_READ_MAX + size // BYTES_PER_STEP):
            if at >= size:
                return
            if self._remaining:
                step = min(self._remaining, size - at)
                self._remaining -= step
                at += step
                continue
            head = self._head + data[at : at + HEAD_BYTES_MAX - len(self._head)]
            length = _header_length(head)
            if not length or length > len(head):
                self._head = head
                return
            at += length - len(self._head)
            self._head = b""
            self._remaining = _payload_length(head)
        if at < size:
            self._remaining = _UNTRACKED


def _header_length(head: bytes) -> int:
    """Return the length of a frame header in bytes, or 0 if it is not yet known."""
    if len(head) < 2:
        return 0
    short = head[1] & 0x7F
    more = 0 if short < 126 else 2 if short == 126 else 8
    return 2 + more + (4 if head[1] & 0x80 else 0)


def _payload_length(head: bytes) -> int:
    short = head[1] & 0x7F
    if short == 126:
        return int.from_bytes(head[2:4], "big")
    if short == 127:
        return int.from_bytes(head[2:10], "big")
    return short
