"""
Reassembles a snapshot from InstallSnapshot chunks.

Chunks are accepted in order. Each chunk has a checksum, and so does the whole snapshot. After a
leader change, the new leader can resume the transfer if its snapshot is identical.
"""

import google_crc32c

from lb.raft.messages import SnapChunk, SnapMeta, Snapshot


class SnapshotReceiver:
    """A partially received snapshot."""

    __slots__ = ("_data", "meta", "snapshot_crc", "total")

    def __init__(self, first: SnapChunk) -> None:
        self.meta: SnapMeta = first.meta
        self.total = first.total
        self.snapshot_crc = first.snapshot_crc
        self._data = bytearray()

    @property
    def offset(self) -> int:
        """The number of bytes received so far."""
        return len(self._data)

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have been received."""
        return len(self._data) == self.total

    def is_same_snapshot(self, chunk: SnapChunk) -> bool:
        """Whether the chunk is part of this snapshot."""
        return (chunk.meta, chunk.total, chunk.snapshot_crc) == (self.meta, self.total, self.snapshot_crc)

    def is_newer_than(self, chunk: SnapChunk) -> bool:
        """Whether this snapshot is newer than the one that the chunk belongs to."""
        return (self.meta.index, self.meta.term) > (chunk.meta.index, chunk.meta.term)

    def add_chunk(self, chunk: SnapChunk) -> None:
        """Append the chunk if it starts at the current offset, and otherwise ignore it."""
        if chunk.offset == len(self._data):
            self._data += chunk.data

    def assemble(self) -> Snapshot | None:
        """Return the snapshot, or None if its checksum does not match."""
        data = bytes(self._data)
        if google_crc32c.value(data) != self.snapshot_crc:
            return None
        return Snapshot(self.meta, data)


def is_valid_chunk(chunk: SnapChunk, bytes_max: int) -> bool:
    """Whether the chunk's range and checksum are valid and its snapshot fits in `bytes_max`."""
    return (
        0 <= chunk.offset <= chunk.offset + len(chunk.data) <= chunk.total <= bytes_max
        and (len(chunk.data) > 0 or chunk.total == 0)
        and chunk.meta.index > 0
        and google_crc32c.value(chunk.data) == chunk.crc
    )
