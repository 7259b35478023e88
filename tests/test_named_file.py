"""Files that only the daemon can reach are neither public nor served."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from lb.support.linux import memory_file
from lb.support.safe_open import open_below, read_public


def test_a_memory_file_is_not_public() -> None:
    with open(memory_file("marker"), "wb", buffering=0) as file:
        file.write(b"marker")
        with pytest.raises(PermissionError):
            read_public(f"/proc/self/fd/{file.fileno()}", 10)
        with pytest.raises(FileNotFoundError):
            open_below("/", f"proc/self/fd/{file.fileno()}")


def test_procfs_is_not_public() -> None:
    """Its modes say that any user may read this, but the kernel checks who is reading."""
    with pytest.raises(PermissionError):
        read_public("/proc/self/maps", 10)
    with pytest.raises(FileNotFoundError):
        open_below("/proc", "self/maps", links=True)


def test_an_ordinary_file_is_public() -> None:
    assert read_public("/etc/passwd", 0)


def test_a_private_symlink_is_followed_when_a_file_is_opened(tmp_path: Path) -> None:
    """Certbot and Kubernetes replace keys by pointing a symlink at a new file."""
    for name in ("first", "second"):
        (tmp_path / name).write_text("key")
    (tmp_path / "live.key").symlink_to("second")
    barred = [str(tmp_path / "live.key")]
    os.close(open_below(str(tmp_path), "first", barred=barred))
    with pytest.raises(FileNotFoundError):
        open_below(str(tmp_path), "second", barred=barred)
