"""Reaping orphaned processes, for example as PID 1 in a container."""

import asyncio
import os
import subprocess
import sys

import pytest

from harness.daemons.daemon import until
from lb.supervisor.reaper import reap_orphans
from lb.supervisor.upgrade_old import _run_subprocess


def is_zombie(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return False


def test_orphans_are_reaped_but_own_children_are_not() -> None:
    ours = subprocess.Popen([sys.executable, "-c", "raise SystemExit(7)"])
    until(lambda: is_zombie(ours.pid), "its end")
    loop = asyncio.new_event_loop()
    reap_orphans(loop, {ours.pid})
    assert ours.wait() == 7

    pid = os.posix_spawn(sys.executable, [sys.executable, "-c", ""], {})
    until(lambda: is_zombie(pid), "its end")
    reap_orphans(loop, set())
    loop.close()
    assert not os.path.exists(f"/proc/{pid}")


def test_preflight_keeps_its_status_if_the_reaper_runs_first(monkeypatch: pytest.MonkeyPatch) -> None:
    wait, loop = subprocess.Popen.wait, asyncio.new_event_loop()

    def wait_after_the_reaper(process: subprocess.Popen[str], timeout: float | None = None) -> int:
        if process.returncode is None:
            until(lambda: is_zombie(process.pid), "its end")
            reap_orphans(loop, set())
        return wait(process, timeout)

    monkeypatch.setattr(subprocess.Popen, "wait", wait_after_the_reaper)
    result = _run_subprocess(["false"])
    loop.close()
    assert result.returncode == 1
