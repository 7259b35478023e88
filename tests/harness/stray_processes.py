"""
Finds the processes that this pytest process has started, directly or not, even after their parent has exited.

Each pytest process adds a variable of its own to its environment, and all its descendants inherit it.
Parallel workers and other test runs therefore never see each other's processes. A program that clears or
overwrites its environment, as nginx does, is not found in this way.
"""

import os
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

MARKER = f"ACCORD_TEST_OWNER_{uuid4().hex}"
COMMAND_CHARS_MAX = 120


def mark_descendants() -> None:
    """Make every program that this process starts from now on visible to `marked_processes`."""
    os.environ[MARKER] = "1"


def marked_processes() -> set[int]:
    """Return the PIDs of the running descendants of this process, including orphans."""
    found = set()
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{name}/environ", "rb") as file:  # It exited, or is not ours.
            if MARKER.encode() in file.read():
                found.add(int(name))
    return found


def describe(pid: int) -> str:
    """Return a process's command line, or its name if it is a zombie."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ").strip()
        name = Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
    except OSError:
        return "has exited since"
    return command[:COMMAND_CHARS_MAX] or f"zombie of {name}"
