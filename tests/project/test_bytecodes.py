"""The work per request stays at its recorded values. See bench/bytecodes.py."""

import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import yaml  # type: ignore[import-untyped]

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "bench/bytecodes.py"
BYTECODES = runpy.run_path(str(SCRIPT))
RECORDED = json.loads(BYTECODES["RECORDED"].read_text())

pytestmark = pytest.mark.pure_only("compiled code has no bytecodes")


@pytest.mark.slow
@pytest.mark.skipif(BYTECODES["PYTHON"] not in RECORDED, reason="no counts are recorded for this Python")
def test_bytecodes_per_request_are_as_recorded() -> None:
    environment = {**os.environ, "PYTHONPATH": str(SCRIPT.parent)}
    done = subprocess.run(
        [sys.executable, SCRIPT], env=environment, capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr


def test_counts_are_recorded_for_the_python_of_ci() -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["check"]

    [version] = re.findall(r"python:(\d+\.\d+)", job["container"]["image"])

    assert version in RECORDED


@pytest.mark.parametrize(("count", "problems"), [(979, 1), (980, 0), (1020, 0), (1021, 1)])
def test_tolerance_is_two_percent_in_both_directions(count: int, problems: int) -> None:
    assert len(BYTECODES["differences"]({"TCP": count}, {"TCP": 1000})) == problems
