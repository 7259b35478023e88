"""
Power-cut simulation for the process that imports this module, and for its forks.

Each `os.pwrite` first saves the old data in an undo file, and a real sync clears that file. While
the file named by LB_POWER_LIES exists, syncs do nothing, so the undo records remain. `chaos.disks`
simulates a power cut by applying the records after the processes are killed.
"""

import os
import struct
import threading
from typing import Any

NOTES = os.environ.get("LB_POWER_NOTES", "")  # A directory with one undo file per process.
LIES = os.environ.get("LB_POWER_LIES", "")
RECORD = struct.Struct("!QIH")  # Offset, length of the old data, length of the file name.

_write, _sync, _datasync = os.pwrite, os.fsync, os.fdatasync
_lock = threading.Lock()
_notes: dict[str, int] = {}


def _notes_of_this_process() -> int:
    name = f"{NOTES}/{os.getpid()}.undo"
    if name not in _notes:
        _notes[name] = os.open(name, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    return _notes[name]


def _pwrite(descriptor: int, data: Any, offset: int) -> int:
    path = os.readlink(f"/proc/self/fd/{descriptor}").encode()
    if path.startswith(b"/memfd:"):  # Shared memory is not on the disk.
        return _write(descriptor, data, offset)
    with open(path, "rb") as file:
        file.seek(offset)
        before = file.read(len(data))
    with _lock:
        record = RECORD.pack(offset, len(before), len(path)) + path + before
        os.write(_notes_of_this_process(), record)
    return _write(descriptor, data, offset)


def _synced(sync: Any) -> Any:
    def call(descriptor: int) -> None:
        if LIES and os.path.exists(LIES):
            return
        with _lock:  # Any sync clears the records of all files; each process has only one log.
            sync(descriptor)
            os.ftruncate(_notes_of_this_process(), 0)

    return call


if NOTES:
    os.pwrite = _pwrite
    os.fsync = _synced(_sync)
    os.fdatasync = _synced(_datasync)
