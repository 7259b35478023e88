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


def write_atomically(path: str | Path, content: bytes, mode: int = OWNER_ONLY) -> None:
    """Write a file atomically, through a temporary file. Raise OperatorError on failure."""
    target = Path(path)
    try:
        fd, temp_path = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)
        try:
            with open(fd, "wb") as file:
                os.fchmod(file.fileno(), mode)
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temp_path, target)
        except OSError:
            with suppress(OSError):
                os.unlink(temp_path)
            raise
    except OSError as error:
        raise OperatorError(f"cannot write {target}: {error.strerror}") from None
