"""The location of the build that is being tested, which every process that a test starts must use."""

from __future__ import annotations

import sys
from pathlib import Path

import lb

# The directory that contains `lb`: the checkout, or the installed wheel in `make test-full`.
IMPORT_PATH = Path(lb.__file__).resolve().parents[1]
# -E ignores PYTHONSAFEPATH, which would keep a script from importing the modules next to it.
SCRIPT_PYTHON = (sys.executable, "-E")
