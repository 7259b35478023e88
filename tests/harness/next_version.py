"""Simulates the next version, which has one more feature level and introduces locks."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.values import FEATURE_LEVEL

NEXT = FEATURE_LEVEL + 1


@contextmanager
def next_version() -> Iterator[None]:
    """Temporarily make this program act as the next version."""
    knowing = [module for name, module in sys.modules.items() if name.startswith("lb.")]
    changes = [
        patch.object(each, "FEATURE_LEVEL", NEXT) for each in knowing if hasattr(each, "FEATURE_LEVEL")
    ]
    changes += [patch.object(each, "needs_level", NEXT) for each in (AcquireLock, ReleaseLock, EndLocks)]
    for change in changes:
        change.start()
    try:
        yield
    finally:
        for change in reversed(changes):
            change.stop()
