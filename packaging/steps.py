"""Helpers shared by the release scripts."""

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
OWNED = {"var/lib/lb": 900}  # UIDs in the image; root owns everything else.


def run(*words: str | Path, cwd: Path = ROOT, environ: dict[str, str] | None = None) -> str:
    """Run a command and return its stdout. Its stderr is passed through. Exit if it fails."""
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
        sys.exit(f"{done.stdout}\n{words[0]} exited with status {done.returncode}")
    return done.stdout


def install(python: Path, *requirements: str | Path) -> None:
    """Install packages into the environment of `python`, from wheels only."""
    uv = (Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--python", python)
    how = ("--only-binary", ":all:", "--link-mode", "copy", "--no-installer-metadata")
    run(*uv, *how, *requirements)


@cache
def version() -> str:
    """Return the version from `lb/__init__.py`, its only source."""
    [found] = re.findall(r'^__version__ = "(.+)"', (ROOT / "lb/__init__.py").read_text(), re.M)
    return str(found)


@cache
def time_of_commit() -> int:
    """Return the commit's Unix time, used as every file's mtime for reproducible builds."""
    words = ["git", "log", "-1", "--format=%ct"]
    return int(subprocess.run(words, cwd=ROOT, capture_output=True, check=True).stdout)


def digest(octets: bytes) -> str:
    """Return the SHA-256 digest of `octets` in hexadecimal."""
    return hashlib.sha256(octets).hexdigest()


def add(archive: tarfile.TarFile, name: str, octets: bytes) -> None:
    """Add a file to `archive` from memory."""
    info = tarfile.TarInfo(name)
    info.size, info.mtime = len(octets), time_of_commit()
    archive.addfile(info, io.BytesIO(octets))


def packed(folder: Path, top: str = "") -> bytes:
    """Return a reproducible tar.gz of a directory, with `top` prefixed to each name."""
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", dereference=False) as archive:
        for path in sorted(folder.rglob("*")):
            name = path.relative_to(folder).as_posix()
            archive.inodes = {}  # type: ignore[attr-defined]  # Store no hard links.
            info = archive.gettarinfo(path, top + name)
            info.uid = info.gid = OWNED.get(name, 0)
            info.uname = info.gname = ""
            info.mtime = time_of_commit()
            archive.addfile(info, io.BytesIO(path.read_bytes()) if info.isreg() else None)
    return gzip.compress(stream.getvalue(), 9, mtime=0)


def remove(top: Path, patterns: Iterable[str]) -> None:
    """Remove the paths below `top` that match the glob `patterns`."""
    for pattern in patterns:
        found = [*top.glob(pattern)]
        run("rm", "-rf", *found)
