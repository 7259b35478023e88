"""The marker `needs` and the decorator `for_each` fail the tests that they should."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness import needs
from harness.for_each import for_each
from harness.suites import HERE
from harness.tested_build import IMPORT_PATH

pytestmark = pytest.mark.pure_only("checks the test harness")

SAMPLE = """
import pytest
from harness.needs import program

@pytest.fixture
def shell(): return program("sh")

@pytest.mark.needs("sh")
def test_declared(shell): pass

def test_undeclared(shell): pass

@pytest.mark.needs("sh")
@pytest.mark.needs("no-such-program")
def test_missing(): pass

pytestmark = pytest.mark.pure_only("is a sample")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "outcomes"),
    [
        (["--suite", "pure"], ["ERROR test_missing", "PASSED test_declared"]),
        (["--suite", "quick"], ["ERROR test_undeclared"]),
        ([], ["ERROR test_undeclared", "PASSED test_declared"]),
    ],
)
def test_needs_are_enforced(tmp_path: Path, options: list[str], outcomes: list[str]) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "conftest.py").write_text(
        "import pathlib, harness.suites\nharness.suites.HERE = pathlib.Path(__file__).parent\n"
    )
    environ = {"PYTHONPATH": f"{HERE}{os.pathsep}{IMPORT_PATH}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "harness.suites", "-rpfE", *options]

    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | environ, capture_output=True, text=True, check=False
    )

    lines = [line.split(" - ")[0] for line in done.stdout.splitlines() if " test_sample.py::" in line]
    assert sorted(line.replace("test_sample.py::", "") for line in lines) == outcomes, done.stdout


@pytest.mark.parametrize(("user", "missing"), [(0, []), (1000, ["root"])])
def test_only_root_meets_the_need_for_root(
    monkeypatch: pytest.MonkeyPatch, user: int, missing: list[str]
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)

    assert needs.missing(["root"]) == missing


def test_for_each_reports_every_failure() -> None:
    @for_each("text", ["a", "1", "b"])
    def check(text: str) -> None:
        int(text)

    with pytest.raises(pytest.fail.Exception, match=r"2 of 3 failed:\na: ValueError.*\nb: ValueError"):
        check()


def test_for_each_fails_without_values() -> None:
    with pytest.raises(AssertionError, match="there is no page to check"):
        for_each("page", [])(lambda page: None)()
