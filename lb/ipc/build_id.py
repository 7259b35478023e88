"""
The build ID: a digest of the package's source, computed once at startup.

If the package is replaced on disk, the next child process runs different code than the existing
processes. To detect this, processes exchange `BUILD_ID` before any other message.
"""

from __future__ import annotations

import os
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path

from lb import __version__


def compute_build_id(directory: Path) -> str:
    """
    Return a digest of the names and contents of all Python files under `directory`.

    This runs at every start and reload. It uses strings, because creating hundreds of `Path`
    objects would take most of the time.
    """
    top = str(directory)
    paths = [
        os.path.join(parent, name)
        for parent, _, names in os.walk(top)
        for name in names
        if name.endswith(".py")
    ]
    digest = sha256(__version__.encode())
    for path in sorted(paths):
        digest.update(path.removeprefix(top).encode())
        with open(path, "rb", buffering=0) as file:
            digest.update(file.read())
    return digest.hexdigest()[:16]


def build_id_on_disk() -> str:
    """Return the build ID of the package on disk, which may differ from the running code."""
    return compute_build_id(Path(__file__).parents[1])


BUILD_ID = build_id_on_disk()


def is_compiled() -> bool:
    """Whether this installation's data path is compiled with mypyc."""
    spec = find_spec("lb.http1.parser")
    return spec is not None and spec.origin is not None and not spec.origin.endswith(".py")
