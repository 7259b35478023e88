"""
Bytecode of what the controller imports last, written while it is still busy with the rest.

pip and our packages bring it along. uv leaves it to the first start, which then takes more than
twice as long, on one core while the others wait.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source, find_spec
from pathlib import Path

# Packages, and which of their files. One that is not installed, or not needed, does no harm.
IMPORTED_LAST = (
    ("aiohttp", "*.py"),
    ("attr", "*.py"),
    ("dns", "*.py"),
    ("prometheus_client", "*.py"),
    ("lb", "raft/*.py"),
    ("lb", "control/**/*.py"),
)


def write_missing(wanted: Iterable[tuple[str, str]] = IMPORTED_LAST) -> None:
    """Write the bytecode that imports would, where there is none; nothing is imported or run."""
    if sys.dont_write_bytecode:
        return
    for package, pattern in wanted:
        spec = find_spec(package)
        if spec is None or spec.origin is None:
            continue
        folder = Path(spec.origin).parent
        if not os.access(folder, os.W_OK):
            continue
        for path in map(str, folder.glob(pattern)):
            if not os.path.exists(cache_from_source(path)):
                with suppress(OSError, SyntaxError):  # Whoever imports it will say so.
                    SourceFileLoader(package, path).get_code(package)
