"""The tool for mutation tests, in tools/mutation."""

import ast
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from mutation.operators import find_mutants

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

ROOT = Path(__file__).resolve().parents[2]
AREAS = tomllib.loads((ROOT / "tools/mutation/areas.toml").read_text())
GATE = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Gate:
    unlocked: bool
    staffed: bool

    @property
    def is_open(self):
        return self.unlocked and self.staffed

def drain(queue):
    while queue:
        queue.pop()
"""
GATE_TESTS = """
from concurrent.futures import ThreadPoolExecutor

from gate import Gate, drain

def test_gate():
    assert Gate(True, True).is_open
    assert not Gate(False, True).is_open

def test_drain():
    with ThreadPoolExecutor() as pool:
        pool.submit(drain, [1]).result()
"""
SURVIVOR = "gate.py Gate.is_open: self.unlocked and self.staffed => self.unlocked"


def keys(source: str) -> list[str]:
    return [each.key for each in find_mutants("gate.py", ast.parse(source))]


def test_keys_do_not_depend_on_line_numbers() -> None:
    assert SURVIVOR in keys(GATE)
    assert keys("\n\n" + GATE) == keys(GATE)


def test_messages_logging_and_assertions_are_not_mutated() -> None:
    source = """
def refuse(count):
    "Refuse 1 request."
    assert count > 0
    log.warning("%d are left", count - 1)
    raise Refused(f"{count + 1} are too many")
"""
    assert keys(source) == []


def test_a_charge_is_removed_but_its_amount_is_not_changed() -> None:
    assert keys("def scan(path): charge(3 * len(path))") == ["gate.py scan: charge(3 * len(path)) => pass"]


@pytest.mark.parametrize("area", AREAS)
def test_areas_name_existing_files(area: str) -> None:
    paths = [each for each in AREAS[area]["modules"] + AREAS[area]["tests"] if not each.startswith("-")]

    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.heavy
@pytest.mark.slow
def test_run_fails_unless_exactly_the_survivors_are_listed(tmp_path: Path) -> None:
    """One of the mutants is in a property of a data class, and another is an endless loop in a thread."""
    listing = tmp_path / "tools/mutation/equivalent/gate.txt"
    listing.parent.mkdir(parents=True)
    (listing.parents[1] / "areas.toml").write_text('gate = {modules = ["gate.py"], tests = ["test_gate.py"]}')
    (tmp_path / "gate.py").write_text(GATE)
    (tmp_path / "test_gate.py").write_text(GATE_TESTS)

    def run(listed: list[str], *options: str) -> tuple[int, str]:
        listing.write_text("".join(f"{key}  # A reason.\n" for key in listed))
        done = subprocess.run(
            [sys.executable, "-m", "mutation", "gate", *options],
            cwd=tmp_path,
            env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "tools")},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        return done.returncode, done.stdout

    status, output = run([])
    assert status == 1
    assert f"{SURVIVOR}  # line 11\n2 of 3 mutants are killed" in output

    assert run([SURVIVOR], "--survivors")[0] == 0

    status, output = run([SURVIVOR, "gate.py gone: a => b"], "--survivors")
    assert status == 1
    assert "no longer exists: gate.py gone: a => b" in output
