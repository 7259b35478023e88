"""A child that exits is restarted immediately, with backoff if it keeps exiting."""

import asyncio
import errno
import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import cast

import pytest

from lb.errors import StartError
from lb.ipc.supervisor_messages import FromWorker, Hello
from lb.supervisor.children import (
    BACKOFF_MAX_S,
    HEARTBEAT_TIMEOUT_S,
    RUNNING_PIDS,
    STABLE_UPTIME_S,
    Backoff,
    Child,
    ChildStage,
    child_environment,
    find_hung_children,
    startup_error_from_spawn_failure,
)


def fake_child(beat_at: float, *, welcomed: bool = True) -> Child:
    child = SimpleNamespace(heartbeat_at=beat_at, is_initialized=welcomed)
    child.heartbeat_timeout_s = HEARTBEAT_TIMEOUT_S
    return cast(Child, child)


@pytest.mark.parametrize(
    ("lives", "waits"),
    [
        ([60.0], [0.0]),  # The first restart is immediate.
        ([0.1], [0.0]),  # This holds even after a short run.
        ([0.1, 0.1, 0.1, 0.1], [0.0, 0.1, 0.2, 0.4]),  # A crash loop backs off.
        ([0.1, 0.1, STABLE_UPTIME_S, 0.1], [0.0, 0.1, 0.0, 0.1]),  # A stable run resets the backoff.
    ],
)
def test_restart_backoff(lives: list[float], waits: list[float]) -> None:
    backoff = Backoff()
    assert [backoff.next_delay(lived) for lived in lives] == pytest.approx(waits)


def test_backoff_is_capped() -> None:
    backoff = Backoff()
    assert max(backoff.next_delay(0.0) for _ in range(1000)) == BACKOFF_MAX_S


def test_child_without_recent_heartbeats_is_unresponsive() -> None:
    sender, hanging, well = fake_child(99.0), fake_child(100.0 - HEARTBEAT_TIMEOUT_S - 0.1), fake_child(98.0)
    starting = fake_child(0.0, welcomed=False)

    assert find_hung_children([sender, hanging, well, starting], sender, 100.0) == [hanging]


def test_machine_stall_marks_no_child_unresponsive() -> None:
    sender, other = fake_child(50.0), fake_child(50.0)

    assert find_hung_children([sender, other], sender, 100.0) == []
    # The speaker merely resumed first.
    assert find_hung_children([sender, other], sender, 100.1) == []
    assert find_hung_children([sender, other], sender, 102.0) == []
    assert find_hung_children([sender, other], other, 102.1) == []


def test_heartbeat_timeout_starts_at_the_first_message() -> None:
    """On an overloaded machine, startup can take longer than the heartbeat timeout."""
    child = Child.__new__(Child)  # No process is started.
    child.loop = cast(asyncio.AbstractEventLoop, SimpleNamespace(time=lambda: 100.0))
    child.stage, child.heartbeat_at, child.heartbeat_timeout_s = ChildStage.STARTED, 0.0, HEARTBEAT_TIMEOUT_S

    def initialise(each: Child, *_: object) -> None:
        each.stage = ChildStage.INITIALIZED

    child._on_message = initialise
    child._on_channel_message(Hello("build"), [])

    sender = fake_child(101.0)

    assert find_hung_children([child], sender, 102.0) == []
    sender.heartbeat_at = 110.0
    assert find_hung_children([child], sender, 111.0) == [child]


async def test_child_that_cannot_be_monitored_is_not_left_running(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would run alongside its replacement, and neither it nor other children would be reaped."""
    started = list[subprocess.Popen[bytes]]()

    def start(_: list[str], fd: int) -> subprocess.Popen[bytes]:
        args = [sys.executable, "-c", "import sys; sys.stdin.read()"]
        started.append(subprocess.Popen(args, stdin=subprocess.PIPE))
        return started[-1]

    def none_left(_: int) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("lb.supervisor.children.open_pidfd", none_left)
    with pytest.raises(OSError, match="Too many open files"):
        Child("worker 0", [], FromWorker, lambda *_: None, lambda _: None, start)
    assert started[0].pid not in RUNNING_PIDS
    with started[0] as process:
        assert process.wait(20) == -signal.SIGKILL


def test_permission_error_names_the_executable() -> None:
    refused = startup_error_from_spawn_failure(PermissionError(errno.EACCES, "Permission denied"))
    full = startup_error_from_spawn_failure(BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable"))

    assert refused.message == "cannot start a process: Permission denied"
    assert sys.executable in refused.hint
    assert "TasksMax" in full.hint


def test_children_skip_pydantic_plugin_discovery() -> None:
    """Plugin discovery would read the metadata of every installed package at each start."""
    text = """
from importlib import metadata
metadata.distributions = lambda: print("looks") or ()
import lb.config.sections.schema
"""
    result = subprocess.run(
        [sys.executable, "-c", text], env=child_environment(), capture_output=True, text=True, check=True
    )

    assert result.stdout == ""


def test_a_system_call_that_a_filter_refuses_is_named() -> None:
    filtered = """if True:
        import os
        def refuse(*_):
            raise PermissionError(1, "Operation not permitted")
        os.memfd_create = refuse
        from lb.supervisor import run
        raise SystemExit(run("lb.toml"))
    """
    result = subprocess.run(
        [sys.executable, "-c", filtered], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == StartError.exit_status
    assert "memfd_create: Operation not permitted" in result.stderr
    assert "SystemCallFilter" in result.stderr
    assert "Traceback" not in result.stderr
