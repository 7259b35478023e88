"""Decides which paths the sandbox of a systemd service hides or makes read-only (systemd.exec(5))."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import PurePath

from lb.cli.instance.service_unit import MANAGED_DIRECTORIES, ServiceUnit
from lb.config.files.permission_hints import HOME_DIRECTORIES, TEMPORARY_DIRECTORIES

SYMLINKS_MAX = 40  # As in Linux.


class Access(Enum):
    """What a mount of the sandbox does to the files below it."""

    WRITABLE = auto()
    READ_ONLY = auto()
    PRIVATE = auto()  # The service has an empty, temporary directory instead.
    HIDDEN = auto()


@dataclass(frozen=True, slots=True)
class Mount:
    """A directory of the sandbox, and the unit's setting that causes it, such as "ProtectHome=yes"."""

    directory: str
    access: Access
    setting: str = ""


class Sandbox:
    """The mounts of a service."""

    def __init__(self, unit: ServiceUnit) -> None:
        self._mounts = {each.directory: each for each in _list_mounts(unit)}

    def find_mount(self, path: str) -> Mount:
        """Return the mount that contains the absolute `path`, or that hides a symlink on the way to it."""
        for step in _symlinks_on_the_way(path):
            mount = self._innermost_mount(step)
            if mount.access in (Access.HIDDEN, Access.PRIVATE):
                return mount
        return self._innermost_mount(os.path.realpath(path))

    def _innermost_mount(self, path: str) -> Mount:
        names = (path, *map(str, PurePath(path).parents))
        mounts = [self._mounts[name] for name in names if name in self._mounts]
        # systemd drops every mount below an inaccessible directory.
        return next((each for each in mounts if each.access is Access.HIDDEN), mounts[0])


def _list_mounts(unit: ServiceUnit) -> Iterator[Mount]:
    """Yield the mounts. Of two for the same directory, the later one applies."""
    yield Mount("/", Access.WRITABLE)
    for directories, access, setting in _protected_directories(unit):
        yield from (Mount(os.path.realpath(each), access, setting) for each in directories)
    for kind in MANAGED_DIRECTORIES:
        yield from (Mount(os.path.realpath(each), Access.WRITABLE) for each in unit.directories(kind))
    for key, access in (
        ("ReadWritePaths", Access.WRITABLE),
        ("BindPaths", Access.WRITABLE),
        ("BindReadOnlyPaths", Access.READ_ONLY),
        ("ReadOnlyPaths", Access.READ_ONLY),
        ("InaccessiblePaths", Access.HIDDEN),
    ):
        for word in unit.words(key):
            directory = os.path.realpath(word.lstrip("-+"))
            yield Mount(directory, access, f"{key}={word}")


def _protected_directories(unit: ServiceUnit) -> Iterator[tuple[tuple[str, ...], Access, str]]:
    is_dynamic = unit.is_enabled("DynamicUser")
    system, home = unit.value("ProtectSystem"), unit.value("ProtectHome")
    if system == "strict" or is_dynamic:
        yield ("/",), Access.READ_ONLY, "ProtectSystem=strict" if system == "strict" else "DynamicUser=yes"
        yield ("/dev", "/proc", "/sys", *HOME_DIRECTORIES), Access.WRITABLE, ""
    elif system == "full" or unit.is_enabled("ProtectSystem"):
        directories = ("/usr", "/boot", "/efi", *(["/etc"] if system == "full" else []))
        yield directories, Access.READ_ONLY, f"ProtectSystem={system}"
    if unit.is_enabled("ProtectHome"):
        yield HOME_DIRECTORIES, Access.HIDDEN, f"ProtectHome={home}"
    elif home == "tmpfs":
        yield HOME_DIRECTORIES, Access.PRIVATE, "ProtectHome=tmpfs"
    elif home == "read-only" or is_dynamic:
        yield HOME_DIRECTORIES, Access.READ_ONLY, f"ProtectHome={home}" if home else "DynamicUser=yes"
    if unit.is_enabled("PrivateTmp") or unit.value("PrivateTmp") == "disconnected":
        yield TEMPORARY_DIRECTORIES, Access.PRIVATE, f"PrivateTmp={unit.value('PrivateTmp')}"
    elif is_dynamic:
        yield TEMPORARY_DIRECTORIES, Access.PRIVATE, "DynamicUser=yes"
    for word in unit.words("TemporaryFileSystem"):
        yield (word.partition(":")[0],), Access.PRIVATE, f"TemporaryFileSystem={word}"


def _symlinks_on_the_way(path: str) -> Iterator[str]:
    """Yield the location of each symlink that the kernel follows when it opens `path`."""
    current, remaining, followed = "/", path.split("/"), 0
    while remaining and followed < SYMLINKS_MAX:
        step = os.path.normpath(os.path.join(current, remaining.pop(0)))
        if not os.path.islink(step):
            current = step
            continue
        yield step
        followed += 1
        target = os.readlink(step)
        current = "/" if target.startswith("/") else current
        remaining[:0] = target.split("/")
