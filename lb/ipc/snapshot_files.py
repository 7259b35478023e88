"""Passes config snapshots through the supervisor, as two sealed files in memory."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from lb.ipc.channel import read_memfd, write_sealed_memfd
from lb.ipc.config_snapshot import ConfigSnapshot, pack, split_by_stability, unpack_halves


class SnapshotFiles:
    """Writes the files of each snapshot. The file with the certificates is reused until it changes."""

    def __init__(self) -> None:
        self._stable: tuple[ConfigSnapshot, int] | None = None  # The stable half, and its file.

    def send(self, snapshot: ConfigSnapshot, send: Callable[[list[int]], None]) -> None:
        """Call `send` with the snapshot's file descriptors, which it must duplicate to keep them."""
        changing, stable = split_by_stability(snapshot)
        if self._stable is None or self._stable[0] != stable:  # Identical objects are not compared.
            self.close()
            self._stable = stable, write_sealed_memfd("lb-snapshot-stable", pack(stable))
        self._stable = stable, self._stable[1]
        fd = write_sealed_memfd(f"lb-snapshot-{snapshot.number}", pack(changing))
        try:
            send([fd, self._stable[1]])
        finally:
            os.close(fd)

    def close(self) -> None:
        """Close the file that is kept for reuse."""
        if self._stable is not None:
            os.close(self._stable[1])
        self._stable = None


def read_snapshot(fds: Sequence[int]) -> ConfigSnapshot:
    """Read the files that `SnapshotFiles` wrote. Raise SnapshotFormatError if they cannot be read."""
    return unpack_halves(map(read_memfd, fds))
