"""Helpers shared by the release scripts."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
OUT = ROOT / "out/release"
WORK = ROOT / "out/release-work"
UV = Path(sys.executable).with_name("uv")
UV_OPTIONS = ("--link-mode", "copy", "--no-installer-metadata")
FILE_OWNERS = {"var/lib/lb": 900}  # UIDs in the image; root owns everything else.


def run(
    *command: str | Path, cwd: Path = ROOT, environ: dict[str, str] | None = None, stdin: str | None = None
) -> str:
    """Run a command and return its stdout. Its stderr is passed through. Exit if it fails."""
    print("+", *command, file=sys.stderr, flush=True)
    result = subprocess.run(
        [str(argument) for argument in command],
        input=stdin,
        stdout=subprocess.PIPE,
        text=True,
        check=False,
        cwd=cwd,
        env={**os.environ, "SOURCE_DATE_EPOCH": str(commit_time()), **(environ or {})},
    )
    if result.returncode:
        sys.exit(f"{result.stdout}\n{command[0]} exited with status {result.returncode}")
    return result.stdout


def install_locked(
    python: Path, lock_file: Path, *options: str | Path, runner: Sequence[str | Path] = ()
) -> None:
    """
    Install the wheels that `lock_file` pins into the environment of `python`. Exit if it is incomplete.

    `options` go to uv, and `runner` is the emulator that `python` needs.
    """
    script = (ROOT / "packaging/install_locked.sh", lock_file, UV, "pip", "install", "--python", python)
    run(*runner, *script, *UV_OPTIONS, *options, environ={"ALLOW_SOURCE_BUILDS": "0"})


def install_wheel(python: Path, wheel: Path, *options: str | Path, runner: Sequence[str | Path] = ()) -> None:
    """Install one wheel after `install_locked`, with the same arguments. Exit if it lacks a dependency."""
    command = (UV, "pip", "install", "--quiet", "--no-index", "--python", python)
    run(*runner, *command, *UV_OPTIONS, *options, wheel)


@cache
def version() -> str:
    """Return the version from `lb/__init__.py`, its only source."""
    [declared] = re.findall(r'^__version__ = "(.+)"', (ROOT / "lb/__init__.py").read_text(), re.M)
    return str(declared)


@cache
def commit_time() -> int:
    """Return the commit's Unix time, used as every file's mtime for reproducible builds."""
    command = ["git", "log", "-1", "--format=%ct"]
    return int(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)


class UncommittedError(Exception):
    """Files differ from the commit, so no Git hash describes them."""


def committed_hashes(paths: Sequence[str], *, ignored: Path) -> dict[str, str]:
    """
    Return the Git hash of each of the files and directories in `paths` that this commit has.

    The file `ignored` does not count. If its directory is in `paths`, each other entry in it gets a hash.

    Raises:
        UncommittedError: One of them has changes or new files that are not committed.
    """

    def git_lines(*arguments: str) -> list[str]:
        command = ["git", *arguments]
        return subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.splitlines()

    if changes := git_lines("status", "--porcelain", "--untracked-files=all", "--", *paths, f":!{ignored}"):
        more = f" and {len(changes) - 1} more" if len(changes) > 1 else ""
        raise UncommittedError(f"the changes to {changes[0][3:]}{more} are not committed")
    listed = [f"{each}/" if Path(each) == ignored.parent else each for each in paths]
    entries = (line.split(maxsplit=3) for line in git_lines("ls-tree", "HEAD", "--", *listed))
    return {path: digest for _, _, digest, path in entries if Path(path) != ignored}


def write_json(path: Path, value: object) -> None:
    """Replace a file in one step, so that an interruption cannot leave a part of it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(value, indent=1) + "\n")
    temporary.replace(path)


def check_maintainer(maintainer: str) -> None:
    """Exit unless `maintainer` has a name and an address, which Debian Policy 5.6.2 requires."""
    if not re.fullmatch(r"[^<>\n]+ <[^<>@\s]+@[^<>@\s]+>", maintainer):
        sys.exit(
            f'the maintainer of the Debian packages is "{maintainer}", so they cannot be published; '
            'set DEB_MAINTAINER to "Name <address>", and build the release again'
        )


def sha256_hex(data: bytes) -> str:
    """Return the SHA-256 digest of `data` in hexadecimal."""
    return hashlib.sha256(data).hexdigest()


def add_file(archive: tarfile.TarFile, name: str, data: bytes) -> None:
    """Add a file to `archive` from memory."""
    info = tarfile.TarInfo(name)
    info.size, info.mtime = len(data), commit_time()
    archive.addfile(info, io.BytesIO(data))


def make_tarball(directory: Path, prefix: str = "") -> bytes:
    """Return a reproducible tar.gz of a directory, with `prefix` prepended to each name."""
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", dereference=False) as archive:
        for path in sorted(directory.rglob("*")):
            name = path.relative_to(directory).as_posix()
            archive.inodes = {}  # type: ignore[attr-defined]  # Store no hard links.
            info = archive.gettarinfo(path, prefix + name)
            info.uid = info.gid = FILE_OWNERS.get(name, 0)
            info.uname = info.gname = ""
            info.mtime = commit_time()
            archive.addfile(info, io.BytesIO(path.read_bytes()) if info.isreg() else None)
    return gzip.compress(stream.getvalue(), 9, mtime=0)


def remove_matching(base_dir: Path, patterns: Iterable[str]) -> None:
    """Remove the paths below `base_dir` that match the glob `patterns`."""
    for pattern in patterns:
        matches = [*base_dir.glob(pattern)]
        run("rm", "-rf", *matches)
