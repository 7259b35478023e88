"""
Precompiles the modules that the controller imports last, while it is importing the others.

pip and our packages install bytecode. uv leaves compilation to the first start, which then takes
more than twice as long and uses only one core.
"""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from importlib.util import cache_from_source, find_spec
from pathlib import Path

CONTROLLER_PACKAGES = ("storage", "discovery", "health", "cluster", "admin", "certificates", "control")
# (package, file pattern) pairs. A package that is missing or unused does no harm.
IMPORTED_LAST = (
    ("aiohttp", "*.py"),
    ("attr", "*.py"),
    ("dns", "*.py"),
    ("prometheus_client", "*.py"),
    ("lb", "raft/*.py"),
    *(("lb", f"{name}/**/*.py") for name in CONTROLLER_PACKAGES),
)


def is_complete() -> bool:
    """Whether the installer or an earlier start has written the bytecode, so that a search is needless."""
    rarely_imported = Path(__file__).parents[1] / "cluster/stores/zookeeper.py"
    return os.path.exists(cache_from_source(str(rarely_imported)))


def write_missing_pyc(targets: Iterable[tuple[str, str]] = IMPORTED_LAST) -> None:
    """Write any missing .pyc files, without importing or running the modules."""
    if sys.dont_write_bytecode:
        return
    for package, pattern in targets:
        spec = find_spec(package)
        if spec is None or spec.origin is None:
            continue
        directory = Path(spec.origin).parent
        if not os.access(directory, os.W_OK):
            continue
        for path in map(str, directory.glob(pattern)):
            if not os.path.exists(cache_from_source(path)):
                with suppress(OSError, SyntaxError):  # The import will report it.
                    SourceFileLoader(package, path).get_code(package)
