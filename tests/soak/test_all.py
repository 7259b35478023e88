"""The soak runner runs every part, keeps the logs, and lets no failure or crash pass."""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from harness.tested_build import IMPORT_PATH
from soak import all as runner
from soak.all import Part

SAMPLE = """
import os, signal, subprocess, sys, threading
from pathlib import Path
from harness.crash_watcher import WATCHER

def main():
    log = Path(__file__).with_name("stderr")
    WATCHER.watch(log)
    if sys.argv[1] == "kills":
        child = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
        os.kill(child.pid, signal.SIGKILL)
        child.wait()
        log.write_text(f"worker 0 (pid {child.pid}) was killed by SIGKILL\\n")
    if sys.argv[1] == "crashes":
        log.write_text("controller (pid 1) was killed by SIGSEGV\\n")
    if sys.argv[1] == "hangs":
        threading.Event().wait()
    if sys.argv[1] == "raises":
        raise OSError("no space")
    return sys.argv[1] == "fails"
"""


@pytest.fixture(autouse=True)
def sample_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sample.py").write_text(SAMPLE)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{IMPORT_PATH}")
    monkeypatch.setattr(runner, "LOGS", tmp_path / "logs")


def run(monkeypatch: pytest.MonkeyPatch, names: list[str], *options: str) -> int:
    monkeypatch.setattr(runner, "parts", lambda *_: [Part(name, "sample", [name]) for name in names])
    monkeypatch.setattr(sys, "argv", ["soak.all", "--seconds", "2", "--seed", "11", *options])
    return runner.main()


def test_every_part_runs_after_a_failure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(monkeypatch, ["fails", "raises", "crashes", "kills"]) == 1

    _, *lines = capsys.readouterr().out.splitlines()
    assert [line.partition(" in ")[0] for line in lines] == [
        "fails: FAILED (exit status 1)",
        "raises: FAILED (exit status 1)",
        "crashes: FAILED (a process crashed)",
        "kills: passed",
    ]
    assert ", seed 11; repeat: PYTHONPATH=tests " in lines[0]
    assert lines[0].endswith(" -m soak.all --seconds 2 --seed 11 --only fails")
    [logs] = runner.LOGS.iterdir()
    assert (logs / "results.log").read_text().splitlines() == lines
    assert "OSError: no space" in (logs / "raises.log").read_text()
    assert "was killed by SIGSEGV" in (logs / "crashes.log").read_text()
    assert "was killed by SIGKILL" in (logs / "kills-instances.log").read_text()


@pytest.mark.parametrize(("name", "status"), [("passes", 0), ("crashes", 1)])
def test_one_part_can_be_repeated(monkeypatch: pytest.MonkeyPatch, name: str, status: int) -> None:
    assert run(monkeypatch, ["passes", "crashes"], "--only", name) == status


def test_a_part_that_hangs_is_stopped(tmp_path: Path) -> None:
    assert runner.run_part(Part("hangs", "sample", ["hangs"]), tmp_path, 0.5) == "not finished after 0.5 s"


def test_the_parts_exist() -> None:
    parts = runner.parts(600, 7)

    assert [each.name for each in parts if find_spec(each.module)] == [
        "instance", "cluster", "drills", "memory", "worker-memory", "restarts"
    ]  # fmt: skip
    assert parts[-1].arguments[-4:] == ["--times", "6", "--reloads", "1000"]
