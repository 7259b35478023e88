"""Data path tests must also work against a compiled build."""

from __future__ import annotations

import importlib
import re
import runpy
from pathlib import Path

TESTS = Path(__file__).parent
MODULES = runpy.run_path(str(TESTS.with_name("hatch_build.py")))["data_path_modules"](TESTS.parent)
# Matches `setattr(module, "NAME"` and `setattr("package.module.NAME"`.
PATCH = re.compile(r'setattr\(\s*"?(?:\w+\.)*(\w+)(?:, "|\.)([A-Z][A-Z_0-9]+)"')


def patched_constants(text: str) -> set[tuple[str, str]]:
    """Return the last part of the module's name and the constant's name, for each patch in a test file."""
    aliases = {alias: module for module, alias in re.findall(r"import [\w., ]*?(\w+) as (\w+)", text)}
    return {(aliases.get(module, module), name) for module, name in PATCH.findall(text)}


def test_constants_patched_by_tests_are_not_final() -> None:
    """mypyc inlines `Final` numbers, so patching them has no effect."""
    final = {
        (path.stem, name)
        for path in map(TESTS.parent.joinpath, MODULES)
        for name in re.findall(r"^([A-Z][A-Z_0-9]+): Final", path.read_text(), re.MULTILINE)
    }
    final.remove(("fast_parser", "COMPILED"))  # The test that patches it is skipped in a compiled build.

    patched = {path: final & patched_constants(path.read_text()) for path in TESTS.rglob("*.py")}

    assert {path: constants for path, constants in patched.items() if constants} == {}


def test_final_tuples_of_floats_have_a_variable_length_type() -> None:
    """Compiled code cannot read them otherwise (findings/mypyc-final-tuple-of-floats.sh)."""
    for path in MODULES:
        module = importlib.import_module(str(path).removesuffix(".py").replace("/", "."))
        for name in re.findall(r"^(\w+): Final = \(", (TESTS.parent / path).read_text(), re.MULTILINE):
            value = getattr(module, name)
            is_floats = isinstance(value, tuple) and {type(each) for each in value} == {float}
            assert not is_floats, f"{path}: annotate {name} as Final[tuple[float, ...]]"
