"""Reads the mounts of this process, in the format of proc_pid_mountinfo(5)."""

import os
import re
from typing import Final, NamedTuple

_OCTAL_ESCAPE: Final = re.compile(rb"\\([0-7]{3})")


class MountInfo(NamedTuple):
    """
    One mount. Two values are equal only if nothing about the mount has changed.

    Attributes:
        device: The `st_dev` of its files.
        point: The mount point, with a final slash.
        kind: The type of the file system, such as "ext4" or "fuse.sshfs".
        line: The kernel's whole description, which includes the mount's ID, source and options.
    """

    device: int
    point: bytes
    kind: str
    line: bytes


def read_mounts() -> list[MountInfo]:
    """Return the mounts of this process. May raise OSError."""
    with open("/proc/self/mountinfo", "rb") as file:
        return parse_mounts(file.read())


def parse_mounts(table: bytes) -> list[MountInfo]:
    """Parse the content of a mountinfo file."""
    # The kernel escapes a line feed in a path, but not the other characters at which `splitlines` splits.
    return [_parse_line(line) for line in table.split(b"\n") if line]


def _parse_line(line: bytes) -> MountInfo:
    _, _, device, _, escaped_point, rest = line.split(b" ", 5)
    major, minor = device.split(b":")
    point = _OCTAL_ESCAPE.sub(lambda found: bytes([int(found[1], 8)]), escaped_point)
    kind = rest.partition(b" - ")[2].partition(b" ")[0]
    return MountInfo(os.makedev(int(major), int(minor)), point.rstrip(b"/") + b"/", os.fsdecode(kind), line)
