"""Data path tests must also work against a compiled build."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

TESTS = Path(__file__).parent
MODULES = runpy.run_path(str(TESTS.with_name("hatch_build.py")))["data_path_modules"](TESTS.parent)
SET = re.compile(r"monkeypatch\.setattr\(\s*(\w+), \"([A-Z][A-Z_0-9]+)\"")


def test_constants_patched_by_tests_are_not_final() -> None:
    """mypyc inlines `Final` numbers, so patching them has no effect."""
    final = {
        (path.stem, name)
        for path in map(TESTS.parent.joinpath, MODULES)
        for name in re.findall(r"^([A-Z][A-Z_0-9]+): Final", path.read_text(), re.MULTILINE)
    }
    final.remove(("fast_parser", "COMPILED"))  # The test that patches it is skipped in a compiled build.
    for path in TESTS.rglob("test_*.py"):
        assert not final.intersection(SET.findall(path.read_text())), path
