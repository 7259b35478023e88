"""A test fails if a process of its daemon crashes, although its own assertions pass. See `crashes`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.crash_watcher import EXIT_CRASHED, CrashWatcher
from harness.daemons.daemon import ROOT

pytestmark = pytest.mark.core

PLUGIN = '''
"""Makes the worker fail in the way that the path names."""
import asyncio, os, signal
from lb.plugin import Plugin

class Failing(Plugin):
    name = "failing"

    def on_request(self, req):
        {
            "/signal": lambda: os.kill(os.getpid(), signal.SIGSEGV),
            "/kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
            "/exit": lambda: os._exit(3),
            "/traceback": lambda: asyncio.get_running_loop().call_soon(lambda: 1 / 0),
        }[req.path]()
'''
TESTS = """
import contextlib, os, signal
import pytest
from harness.daemons.daemon import Daemon, until

CONFIG = '''[plugins]
dirs = ["PLUGINS"]
[listener.web]
address = "127.0.0.1:{port}"
[route.all]
respond = { status = 404 }
plugins = [{ use = "failing" }]
'''

@pytest.fixture
def one(tmp_path):
    daemon = Daemon(tmp_path, CONFIG, workers=1)
    yield daemon.start()
    daemon.end()

def fail(one, how):
    with contextlib.suppress(OSError):
        one.ask("/" + how)
    until(lambda: "restarting" in one.log() or "ZeroDivisionError" in one.log())

@pytest.mark.parametrize("how", ["signal", "kill", "exit", "traceback"])
def test_undeclared(one, how):
    fail(one, how)

@pytest.mark.expects_crash("exited with status 3")
def test_declared(one):
    fail(one, "exit")

def test_killed_by_the_test(one):
    os.kill(one.controller(), signal.SIGKILL)
    until(lambda: "restarting" in one.log())
"""


def test_only_undeclared_crashes_fail_a_test(tmp_path: Path) -> None:
    plugins = tmp_path / "plugins"
    plugins.mkdir()
    (plugins / "failing.py").write_text(PLUGIN)
    (tmp_path / "test_example.py").write_text(TESTS.replace("PLUGINS", str(plugins)))
    options = (
        "-p",
        "harness.crashes",
        "-p",
        "no:schemathesis",
        f"--basetemp={tmp_path / 'runs'}",
        "-q",
        "--tb=no",
    )

    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        check=False,
    )

    errors = [line.split()[1] for line in result.stdout.splitlines() if line.startswith("ERROR ")]
    kinds = ("signal", "kill", "exit", "traceback")
    assert errors == [f"test_example.py::test_undeclared[{how}]" for how in kinds], result.stdout
    assert "6 passed" in result.stdout
    assert result.returncode == EXIT_CRASHED


def run_with_make(directory: Path, status: int, *arguments: str, strict: str = "") -> tuple[int, bool]:
    """
    Let the Makefile run a stand-in for pytest, which exits with `status` and would succeed a second time.

    `strict` is the value of STRICT in the environment. Return the number of runs, and whether make succeeded.
    """
    script, log = directory / "pytest.sh", directory / "runs"
    script.write_text(f'echo run >>{log}; [ "$(wc -l <{log})" = 2 ] || exit {status}')
    command = ["make", f"--eval=example: ; $(call run_tests,sh {script},)", "example", *arguments]
    environment = {**os.environ, "MAKEFLAGS": "", "STRICT": strict}  # This run may itself be strict.

    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, check=False)

    return len(log.read_text().split()), result.returncode == 0


@pytest.mark.parametrize(
    ("status", "runs", "succeeds"), [(0, 1, True), (1, 2, True), (EXIT_CRASHED, 1, False), (139, 1, False)]
)
def test_crash_is_not_excused_by_a_rerun(tmp_path: Path, status: int, runs: int, succeeds: bool) -> None:
    assert run_with_make(tmp_path, status) == (runs, succeeds)


@pytest.mark.parametrize(
    ("status", "argument", "variable", "expected"),
    [
        (0, "STRICT=1", "", (1, True)),
        (1, "STRICT=1", "", (2, False)),
        (1, "--silent", "1", (2, False)),
        (1, "STRICT=0", "1", (2, True)),
    ],
)
def test_strict_run_fails_if_a_test_needs_its_rerun(
    tmp_path: Path, status: int, argument: str, variable: str, expected: tuple[int, bool]
) -> None:
    assert run_with_make(tmp_path, status, argument, strict=variable) == expected


def test_crash_is_found_in_a_log_that_is_cleared_or_written_in_pieces(tmp_path: Path) -> None:
    watcher, log = CrashWatcher(), tmp_path / "err.log"
    watcher.watch(log)
    log.write_text("error supervisor[1]: the controller (pid 2) was kil")
    assert watcher.take_reports() == []

    with log.open("a") as file:
        file.write("led by SIGABRT while it was stopping\n")
    watcher.clear(log)
    log.write_text("worker 0 (pid 3) exited with status 1; restarting it\n")

    assert len(watcher.take_reports()) == 2
