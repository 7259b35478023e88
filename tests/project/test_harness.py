"""The markers select and fail the right tests, so does `for_each`, and leaked processes are found."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness import needs
from harness.daemons.daemon import kill_process_group
from harness.for_each import for_each
from harness.stray_processes import MARKER, describe, marked_processes
from harness.suites import HERE, is_in_short_run, may_be_heavy
from harness.tested_build import IMPORT_PATH
from harness.waiting import until
from lb.support.linux import set_subreaper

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
HEAVY_SAMPLE = """
import pytest

@pytest.mark.heavy
def test_heavy(): pass

def test_light(): pass

pytestmark = [pytest.mark.pure_only("is a sample"), pytest.mark.slow]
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
    done = run_sample(tmp_path, SAMPLE, options)

    assert outcomes_of(done) == outcomes, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "outcomes"),
    [([], ["PASSED test_heavy", "PASSED test_light"]), (["--short"], ["PASSED test_light"])],
)
def test_only_a_short_run_omits_heavy_tests(tmp_path: Path, options: list[str], outcomes: list[str]) -> None:
    done = run_sample(tmp_path, HEAVY_SAMPLE, ["--suite", "pure", *options])

    assert outcomes_of(done) == outcomes, done.stdout


@pytest.mark.slow
def test_a_misplaced_heavy_marker_fails_the_run(tmp_path: Path) -> None:
    done = run_sample(tmp_path, HEAVY_SAMPLE.replace(", pytest.mark.slow", ""), [])

    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "test_heavy must run for every change" in done.stderr


@pytest.mark.parametrize(
    ("file", "markers", "is_allowed"),
    [
        ("e2e/lifecycle/test_upgrade.py", [], False),
        ("e2e/cluster/test_cluster_voters.py", [], False),
        ("e2e/deploys/test_deploy.py", ["core"], False),
        ("e2e/deploys/test_deploy.py", [], True),
    ],
)
def test_core_tests_and_those_of_consensus_and_upgrades_cannot_be_heavy(
    file: str, markers: list[str], is_allowed: bool
) -> None:
    assert may_be_heavy(HERE / file, markers) == is_allowed


@pytest.mark.parametrize(
    ("file", "markers", "is_kept"),
    [
        ("config/test_redact.py", [], False),
        ("config/test_redact.py", ["slow"], True),
        ("http2/test_translate.py", [], True),
        ("plugins/test_redirect.py", [], True),
    ],
)
def test_a_short_run_repeats_no_unit_test_of_an_uncompiled_package(
    file: str, markers: list[str], is_kept: bool
) -> None:
    assert is_in_short_run(HERE / file, markers) == is_kept


def outcomes_of(done: subprocess.CompletedProcess[str]) -> list[str]:
    lines = [line.split(" - ")[0] for line in done.stdout.splitlines() if " test_sample.py::" in line]
    return sorted(line.replace("test_sample.py::", "") for line in lines)


def run_sample(tmp_path: Path, sample: str, options: list[str]) -> subprocess.CompletedProcess[str]:
    (tmp_path / "test_sample.py").write_text(sample)
    (tmp_path / "conftest.py").write_text(
        "import pathlib, harness.suites\nharness.suites.HERE = pathlib.Path(__file__).parent\n"
    )
    environ = {"PYTHONPATH": f"{HERE}{os.pathsep}{IMPORT_PATH}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environ["PYTEST_ADDOPTS"] = ""  # An option of the outer run, such as --durations, would add lines.
    command = [sys.executable, "-m", "pytest", "-p", "harness.suites", "-rpfE", *options]

    return subprocess.run(
        command, cwd=tmp_path, env=os.environ | environ, capture_output=True, text=True, check=False
    )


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


def start_orphan(environ: dict[str, str]) -> tuple[subprocess.Popen[bytes], int]:
    """Return a shell that has exited, and the PID of the program that it left in its process group."""
    command = ["sh", "-c", "sleep 600 >/dev/null & echo $!"]
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, start_new_session=True) as shell:
        pid = int(shell.communicate()[0])
    until(lambda: describe(pid) == "sleep 600", "the program to start")
    return shell, pid


@pytest.mark.parametrize("is_ours", [True, False])
def test_orphan_is_found_only_by_the_run_that_started_it(is_ours: bool) -> None:
    _, pid = start_orphan({name: value for name, value in os.environ.items() if is_ours or name != MARKER})
    try:
        assert (pid in marked_processes()) == is_ours
    finally:
        os.kill(pid, signal.SIGKILL)


def test_adopted_orphan_is_reaped_with_its_process_group() -> None:
    set_subreaper(True)
    try:
        shell, pid = start_orphan(dict(os.environ))
    finally:
        set_subreaper(False)

    kill_process_group(shell)

    assert not Path(f"/proc/{pid}").exists()
