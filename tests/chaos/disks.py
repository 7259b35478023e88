"""
Simulated power cuts, which discard unsynced writes before an instance restarts.

The instances import `chaos.undo_log`, which records unsynced writes and can disable syncs. With
working syncs, a power cut must lose nothing that was acknowledged. With disabled syncs, the checker
must detect the loss.
"""

import os
from pathlib import Path

from chaos.undo_log import RECORD
from harness.daemons.fork_server import PATCH_MODULE


class PowerCutDisk:
    """The disk of one instance."""

    def __init__(self, workdir: Path) -> None:
        workdir.mkdir(parents=True, exist_ok=True)
        self._notes = workdir
        self._lies = workdir / "lies"

    def environ(self) -> dict[str, str]:
        """Return the environment variables that the instance needs."""
        return {
            PATCH_MODULE: "chaos.undo_log",
            "LB_POWER_NOTES": str(self._notes),
            "LB_POWER_LIES": str(self._lies),
        }

    def lie(self) -> None:
        """Turn all further syncs into no-ops."""
        self._lies.touch()

    def cut(self) -> int:
        """Undo unsynced writes and return their size in bytes. Kill the instance first."""
        undo_files = list(self._notes.glob("*.undo"))
        assert undo_files, "the instance did not import chaos.undo_log, so no power cut can be simulated"
        taken = 0
        for path in undo_files:
            for name, offset, before in reversed(records(path.read_bytes())):
                if os.path.exists(name):
                    with open(name, "r+b") as file:
                        file.seek(offset)
                        file.write(before)
                    taken += len(before)
            path.unlink()
        self._lies.unlink(missing_ok=True)
        return taken


def records(notes: bytes) -> list[tuple[bytes, int, bytes]]:
    """Parse undo records (file, offset, old data). A partial record's write never happened."""
    found = []
    place = 0
    while place + RECORD.size <= len(notes):
        offset, length, named = RECORD.unpack_from(notes, place)
        start = place + RECORD.size
        place = start + named + length
        if place > len(notes):
            break
        found.append((notes[start : start + named], offset, notes[start + named : place]))
    return found
