"""Atomic file writes, by default readable only by the owner."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress
from pathlib import Path

from lb.errors import OperatorError

OWNER_ONLY = 0o600


class ExistsError(OperatorError):
    """The file already exists, and replacing it was not requested."""


def save(path: str | Path, content: bytes, mode: int = OWNER_ONLY) -> None:
    """Write a file atomically, through a temporary file. Raise OperatorError on failure."""
    target = Path(path)
    try:
        number, beside = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)
        try:
            with open(number, "wb") as file:
                os.fchmod(file.fileno(), mode)
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            os.replace(beside, target)
        except OSError:
            with suppress(OSError):
                os.unlink(beside)
            raise
    except OSError as error:
        raise OperatorError(f"cannot write {target}: {error.strerror}") from None
