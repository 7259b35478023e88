"""A run names the tests that it repeats, and fails if there are too many. See `harness.reruns`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.reruns import RERUNS_MAX
from project.source_tree import ROOT

pytestmark = pytest.mark.pure_only("checks the Makefile")

FLAKY_TESTS = """
import pathlib, pytest

@pytest.mark.parametrize("number", range({count}))
def test_flaky(number):
    marker = pathlib.Path(f"{{__file__}}.{{number}}")
    has_run = marker.exists()
    marker.touch()
    assert has_run
"""


def run_flaky_suites(directory: Path, *counts: int) -> subprocess.CompletedProcess[str]:
    """Let one `make` run a suite for each of `counts`, with that many tests that fail only the first time."""
    calls = []
    for suite, count in enumerate(counts):
        (directory / f"test_{suite}.py").write_text(FLAKY_TESTS.format(count=count))
        pytest_command = f"{sys.executable} -m pytest -p harness.reruns test_{suite}.py"
        calls.append(f"{{ $(call run_tests,{pytest_command},); }}")
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT / "tests"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = ["make", "--silent", f"--eval=example: ; cd {directory} && {' && '.join(calls)}", "example"]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def test_reruns_within_the_limit_pass_and_are_named(tmp_path: Path) -> None:
    result = run_flaky_suites(tmp_path, RERUNS_MAX)

    assert result.returncode == 0, result.stdout + result.stderr
    summary = result.stdout.partition("needed a rerun")[2].splitlines()
    assert {f"test_0.py::test_flaky[{number}]" for number in range(RERUNS_MAX)} <= set(summary)


def test_the_limit_covers_all_suites_of_a_run(tmp_path: Path) -> None:
    result = run_flaky_suites(tmp_path, RERUNS_MAX, 1)

    assert result.returncode != 0
    names = result.stdout.partition(f"a run may repeat only {RERUNS_MAX}")[2]
    assert "test_0.py::test_flaky[0]" in names
    assert "test_1.py::test_flaky[0]" in names
