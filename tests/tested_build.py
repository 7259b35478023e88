"""The location of the build that is being tested, which every process that a test starts must use."""

from __future__ import annotations

from pathlib import Path

import lb

# The directory that contains `lb`: the checkout, or the installed wheel in `make test-full`.
IMPORT_PATH = Path(lb.__file__).resolve().parents[1]
