"""
Keeps the compressed form of static files and cache hits, so that a worker compresses each of them once.

The key is `ResponseHead.body_version`, which Accord derives from the file or the cache entry that it is about
to send. No header contributes to it. A changed file or a refetched response has another version, so nothing
needs to be invalidated. The original body still passes through the filters, and sets the pace.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from lb.plugin import Transform

KEPT_BYTES_MAX: Final = 16 * 1024**2  # Complete bodies in one worker, including those that are being sent.
RECORDING_BYTES_MAX: Final = 8 * 1024**2  # Incomplete bodies in one worker, and so also the largest body.
UNUSED_S_MAX: Final = 60.0
OVERHEAD_BYTES: Final = 512  # The key and the objects of a body.


class _KeptBody:
    def __init__(self, data: bytes, now: float) -> None:
        self.data = data
        self.used_at = now
        self.readers = 0


class CompressedBodies:
    """A worker's compressed bodies. The least recently used one that no client is reading is evicted."""

    def __init__(self) -> None:
        self.kept_bytes = self.recording_bytes = 0
        self._bodies: dict[bytes, _KeptBody] = {}
        self._unread: OrderedDict[bytes, _KeptBody] = OrderedDict()  # In the order of their last use.

    def acquire(self, key: bytes) -> bytes | None:
        """Return a body, if it is kept. It then stays, and counts towards the limit, until `release`."""
        body = self._bodies.get(key)
        if body is None:
            return None
        body.readers += 1
        self._unread.pop(key, None)
        return body.data

    def release(self, key: bytes, now: float) -> None:
        """Undo one successful `acquire`."""
        body = self._bodies[key]
        body.readers -= 1
        if not body.readers:
            body.used_at = now
            self._unread[key] = body

    def keep(self, key: bytes, data: bytes, now: float) -> None:
        """Add a body, if there is room for it after evicting others."""
        if key in self._bodies:
            return
        size = len(data) + OVERHEAD_BYTES
        while self.kept_bytes + size > KEPT_BYTES_MAX:
            if not self._unread:
                return
            self._evict_oldest()
        self._bodies[key] = self._unread[key] = _KeptBody(data, now)
        self.kept_bytes += size

    def on_tick(self, now: float) -> None:
        """Free the bodies that have not been used for `UNUSED_S_MAX` seconds."""
        while self._unread and now - next(iter(self._unread.values())).used_at > UNUSED_S_MAX:
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        key, body = self._unread.popitem(last=False)
        del self._bodies[key]
        self.kept_bytes -= len(body.data) + OVERHEAD_BYTES


class ReusableCompression:
    """
    A `Transform` that compresses one body, or sends an earlier result if `reuse` has been called.

    Args:
        settings: Identifies the coding and its level.
        make: Creates the compressor, when it is first needed.
    """

    def __init__(self, settings: bytes, make: Callable[[], Transform]) -> None:
        self._key = settings
        self._make = make
        self._compressor: Transform | None = None
        self._bodies: CompressedBodies | None = None
        self._kept: bytes | None = None
        self._sent = 0  # The bytes of `_kept` that have been returned.
        self._recording = bytearray()
        self._unseen = 0  # The bytes of the original that the recording still lacks.
        self._has_ended = False

    def reuse(self, bodies: CompressedBodies, version: bytes, length: int) -> None:
        """Declare that the input is the whole body with this version and length. `close` must follow."""
        self._key += b" " + version
        self._bodies, self._kept, self._unseen = bodies, bodies.acquire(self._key), length

    def chunk(self, data: bytes) -> bytes:
        """Return the next part of the result."""
        if self._kept is not None:
            self._sent += len(data)
            return self._kept[self._sent - len(data) : self._sent]
        self._unseen -= len(data)
        return self._record(self._started_compressor().chunk(data))

    def end(self) -> bytes:
        """Return the rest of the result."""
        if self._kept is not None:
            return self._kept[self._sent :]
        rest = self._record(self._started_compressor().end())
        self._has_ended = True
        return rest

    def close(self, now: float) -> None:
        """Keep the result if it is new and complete, and release everything else."""
        bodies = self._bodies
        if bodies is None:
            return
        if self._kept is not None:
            bodies.release(self._key, now)
        elif self._has_ended and not self._unseen:
            bodies.keep(self._key, bytes(self._recording), now)
        self._detach(bodies)

    def _started_compressor(self) -> Transform:
        if self._compressor is None:
            self._compressor = self._make()
        return self._compressor

    def _record(self, output: bytes) -> bytes:
        bodies = self._bodies
        if bodies is not None:
            if bodies.recording_bytes + len(output) > RECORDING_BYTES_MAX:
                self._detach(bodies)
            else:
                bodies.recording_bytes += len(output)
                self._recording.extend(output)
        return output

    def _detach(self, bodies: CompressedBodies) -> None:
        bodies.recording_bytes -= len(self._recording)
        self._recording.clear()
        self._bodies = None
