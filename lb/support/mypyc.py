"""Provides `mypyc_attr` for the compiler (see `hatch_build.py`) without a runtime dependency."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr  # noqa: PLC0414  # Re-exported.
else:

    def mypyc_attr(**_: bool):  # noqa: D103  # Only mypyc reads it; a no-op at runtime.
        return lambda made: made
