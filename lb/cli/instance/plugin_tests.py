"""
Finds the tests for `lb plugin test`, and adapts them to the standard library's `unittest`.

Plugin tests import `lb`, so they must run in Accord's own Python environment. That environment has
no pytest, and the Debian package, the standalone bundle and the container image have no pip.
"""

import asyncio
import inspect
import sys
import unittest
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from lb.errors import OperatorError
from lb.plugin.loader import PluginError, exec_source_as_module


class FunctionTest(unittest.TestCase):
    """A test that is a plain function or method. `label` identifies it in the report."""

    def __init__(self, label: str, function: Callable[[], object]) -> None:
        super().__init__()
        self._label = label
        self._function = function

    def __str__(self) -> str:
        return self._label

    def shortDescription(self) -> None:  # noqa: N802  # unittest defines the name.
        """Report the test by its label only."""

    def runTest(self) -> None:  # noqa: N802
        """Call the function, and await it if it is a coroutine function."""
        parameters = inspect.signature(self._function, annotation_format=Format.STRING).parameters.values()
        if required := [each.name for each in parameters if each.default is each.empty]:
            self.fail(
                f"the test has parameters ({', '.join(required)}), so it did not run; "
                "remove them, or run it with pytest, which provides fixtures"
            )
        result = self._function()
        if inspect.iscoroutine(result):
            asyncio.run(result)
        elif inspect.isgenerator(result) or inspect.isasyncgen(result):
            self.fail("the test is a generator, so it did not run; remove `yield`")


def find_tests(paths: Iterable[str]) -> list[unittest.TestCase | unittest.TestSuite]:
    """
    Import the test files in `paths`, and return their tests in the order of their definitions.

    A directory stands for the `test_*.py` files directly in it.

    Raises:
        OperatorError: A file cannot be read or imported, or a path contains no test.
    """
    tests: list[unittest.TestCase | unittest.TestSuite] = []
    for path in map(Path, paths):
        files = sorted(path.glob("test_*.py")) if path.is_dir() else [path]
        found = [test for file in files for test in _tests_in_file(file)]
        if not found:
            raise OperatorError(
                f"{path} contains no tests",
                "put functions named test_* in a file named test_*.py, as `lb plugin new NAME` does",
            )
        tests += found
    return tests


def _tests_in_file(file: Path) -> Iterator[unittest.TestCase | unittest.TestSuite]:
    try:
        source = file.read_bytes()
    except OSError as error:
        raise OperatorError(
            f"cannot read {file}: {error.strerror}", "pass a test file or a plugin directory"
        ) from None
    # The directory comes last, so that a plugin named jwt.py does not hide the library.
    sys.path.append(str(file.parent.absolute()))
    try:
        module = exec_source_as_module(file.stem, source, str(file))
    except PluginError as error:
        raise OperatorError(f"{error.location}: {error.message}") from None
    for name, value in vars(module).items():
        if not inspect.isclass(value):
            if name.startswith("test") and callable(value):
                yield FunctionTest(f"{file}::{name}", value)
        elif issubclass(value, unittest.TestCase):
            if value.__module__ == module.__name__:
                yield unittest.defaultTestLoader.loadTestsFromTestCase(value)
        elif name.startswith("Test"):
            for method in (each for each in dir(value) if each.startswith("test")):
                yield FunctionTest(f"{file}::{name}::{method}", getattr(value(), method))
