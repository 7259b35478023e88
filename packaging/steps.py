"""What the parts of a release are made with."""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
OUT = ROOT / "out/release"
WORK = ROOT / "out/release-work"
OWNED = {"var/lib/lb": 900}  # In an image: the service's own; all else is root's.


def run(*words: str | Path, cwd: Path = ROOT, environ: dict[str, str] | None = None) -> str:
    """Run a command; return what it printed. What it says of errors is seen, and ends us."""
    print("+", *words, file=sys.stderr, flush=True)
    done = subprocess.run(
        [str(word) for word in words],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
        cwd=cwd,
        env={**os.environ, "SOURCE_DATE_EPOCH": str(time_of_commit()), **(environ or {})},
    )
    if done.returncode:
        sys.exit(f"{done.stdout}\n{words[0]} ended with {done.returncode}")
    return done.stdout


def install(python: Path, *requirements: str | Path) -> None:
    """Install into another environment, without ever compiling."""
    uv = (Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--python", python)
    how = ("--only-binary", ":all:", "--link-mode", "copy", "--no-installer-metadata")
    run(*uv, *how, *requirements)


@cache
def version() -> str:
    """Return the version: `lb/__init__.py` is the one place that has it."""
    [found] = re.findall(r'^__version__ = "(.+)"', (ROOT / "lb/__init__.py").read_text(), re.M)
    return str(found)


@cache
def time_of_commit() -> int:
    """Return when the commit was made: the time of all files, so that two builds are alike."""
    words = ["git", "log", "-1", "--format=%ct"]
    return int(subprocess.run(words, cwd=ROOT, capture_output=True, check=True).stdout)


def digest(octets: bytes) -> str:
    """Return the SHA-256 of octets, in hex."""
    return hashlib.sha256(octets).hexdigest()


def add(archive: tarfile.TarFile, name: str, octets: bytes) -> None:
    """Add a file that is nowhere on the disk."""
    info = tarfile.TarInfo(name)
    info.size, info.mtime = len(octets), time_of_commit()
    archive.addfile(info, io.BytesIO(octets))


def packed(folder: Path, top: str = "") -> bytes:
    """Pack what is in a folder, below `top`: in order, by root, of one time."""
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", dereference=False) as archive:
        for path in sorted(folder.rglob("*")):
            name = path.relative_to(folder).as_posix()
            archive.inodes = {}  # type: ignore[attr-defined]  # No links between equal files.
            info = archive.gettarinfo(path, top + name)
            info.uid = info.gid = OWNED.get(name, 0)
            info.uname = info.gname = ""
            info.mtime = time_of_commit()
            archive.addfile(info, io.BytesIO(path.read_bytes()) if info.isreg() else None)
    return gzip.compress(stream.getvalue(), 9, mtime=0)


def remove(top: Path, patterns: Iterable[str]) -> None:
    """Remove what patterns name below a folder."""
    for pattern in patterns:
        found = [*top.glob(pattern)]
        run("rm", "-rf", *found)
