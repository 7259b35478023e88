"""With STRICT=1, a skipped test fails the run unless its skip is listed. See `harness.skips`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.skips import ALLOWED, AllowedSkip
from project.source_tree import ROOT, sources

pytestmark = pytest.mark.pure_only("checks the test harness")

SKIPPED_TESTS = """
import pytest

@pytest.fixture
def absent():
    pytest.skip("no server")

@pytest.mark.skipif(True, reason="no root")
def test_marker(): pass

def test_fixture(absent): pass

def test_body():
    pytest.skip("no browser")

def test_listed():
    pytest.skip("run `make http3`")

def test_listed_for_another_file():
    pytest.skip("this Pebble has no profiles")
"""


@pytest.mark.parametrize(
    ("strict", "status", "summary"), [("0", 0, "6 skipped"), ("1", 1, "2 failed, 1 skipped, 3 errors")]
)
def test_only_a_strict_run_fails_the_unlisted_skips(
    tmp_path: Path, strict: str, status: int, summary: str
) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_some.py").write_text(SKIPPED_TESTS)
    (tmp_path / "tests/test_whole_file.py").write_text("import pytest\npytest.importorskip('absent')\n")
    environment = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "STRICT": strict}
    command = [sys.executable, "-m", "pytest", "-p", "harness.skips", "--continue-on-collection-errors"]

    result = subprocess.run(
        command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, check=False
    )

    assert result.returncode == status, result.stdout + result.stderr
    assert f" {summary} in " in result.stdout


def test_the_plugin_is_loaded(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.has_plugin("harness.skips")


@pytest.mark.parametrize("skip", ALLOWED, ids=lambda each: each.message)
def test_a_listed_skip_still_exists(skip: AllowedSkip) -> None:
    path, _, test = skip.tests.partition("::")
    text = (ROOT / (path if path.endswith(".py") else "tests/conftest.py")).read_text()

    assert skip.message in text
    assert test in text
    assert skip.reason.endswith(".")


def test_no_http3_test_depends_on_the_checkouts_binding() -> None:
    """The skip of HTTP/3 tests is listed because the compiled build runs them all."""
    files = [each for each in sources("tests") if each.path != "tests/project/test_skips.py"]
    marked = [each for each in files if "mark.http3" in each.text or "needs_http3" in each.text]

    assert marked
    assert [each.path for each in marked if "mark.pure_only" in each.text] == []
