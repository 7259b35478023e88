"""A child that exits is restarted immediately, with backoff if it keeps exiting."""

from __future__ import annotations

import asyncio
import errno
import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import cast

import pytest

from lb.errors import StartError
from lb.ipc.channel import Message
from lb.supervisor.children import (
    LONGEST_WAIT,
    RUNNING,
    SILENT_AFTER,
    STEADY,
    Backoff,
    Child,
    ChildStage,
    environment,
    no_first_process,
    silent_after_beat,
)


def kid(beat_at: float, *, welcomed: bool = True) -> Child:
    return cast(Child, SimpleNamespace(beat_at=beat_at, welcomed=welcomed))


@pytest.mark.parametrize(
    ("lives", "waits"),
    [
        ([60.0], [0.0]),  # The first restart is immediate.
        ([0.1], [0.0]),  # This holds even after a short run.
        ([0.1, 0.1, 0.1, 0.1], [0.0, 0.1, 0.2, 0.4]),  # A crash loop backs off.
        ([0.1, 0.1, STEADY, 0.1], [0.0, 0.1, 0.0, 0.1]),  # A stable run resets the backoff.
    ],
)
def test_restart_backoff(lives: list[float], waits: list[float]) -> None:
    backoff = Backoff()
    assert [backoff.wait_after(lived) for lived in lives] == pytest.approx(waits)


def test_backoff_is_capped() -> None:
    backoff = Backoff()
    assert max(backoff.wait_after(0.0) for _ in range(1000)) == LONGEST_WAIT


def test_child_without_recent_heartbeats_is_unresponsive() -> None:
    speaker, hanging, well = kid(99.0), kid(100.0 - SILENT_AFTER - 0.1), kid(98.0)
    starting = kid(0.0, welcomed=False)

    assert silent_after_beat([speaker, hanging, well, starting], speaker, 100.0) == [hanging]


def test_machine_stall_marks_no_child_unresponsive() -> None:
    speaker, other = kid(50.0), kid(50.0)

    assert silent_after_beat([speaker, other], speaker, 100.0) == []
    # The speaker merely resumed first.
    assert silent_after_beat([speaker, other], speaker, 100.1) == []
    assert silent_after_beat([speaker, other], speaker, 102.0) == []
    assert silent_after_beat([speaker, other], other, 102.1) == []


def test_heartbeat_timeout_starts_at_the_first_message() -> None:
    """On an overloaded machine, startup can take longer than the heartbeat timeout."""
    child = Child.__new__(Child)  # No process is started.
    child.loop = cast(asyncio.AbstractEventLoop, SimpleNamespace(time=lambda: 100.0))
    child.standing, child.beat_at = ChildStage.STARTED, 0.0

    def welcome(heard: Child, *_: object) -> None:
        heard.standing = ChildStage.WELCOMED

    child._on_message = welcome
    child._on_channel_message(cast(Message, {"kind": "hello"}), [])

    speaker = kid(101.0)

    assert silent_after_beat([child], speaker, 102.0) == []
    speaker.beat_at = 110.0
    assert silent_after_beat([child], speaker, 111.0) == [child]


async def test_child_that_cannot_be_monitored_is_not_left_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It would run alongside its replacement, and neither it nor other children would be reaped."""
    started = list[subprocess.Popen[bytes]]()

    def start(_: list[str], fd: int) -> subprocess.Popen[bytes]:
        words = [sys.executable, "-c", "import sys; sys.stdin.read()"]
        started.append(subprocess.Popen(words, stdin=subprocess.PIPE))
        return started[-1]

    def none_left(_: int) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("lb.supervisor.children.process_descriptor", none_left)
    with pytest.raises(OSError, match="Too many open files"):
        Child("worker 0", [], lambda *_: None, lambda _: None, start)
    assert started[0].pid not in RUNNING
    with started[0] as process:
        assert process.wait(20) == -signal.SIGKILL


def test_permission_error_names_the_executable() -> None:
    refused = no_first_process(PermissionError(errno.EACCES, "Permission denied"))
    full = no_first_process(BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable"))

    assert refused.message == "cannot start a process: Permission denied"
    assert sys.executable in refused.hint
    assert "TasksMax" in full.hint


def test_children_skip_pydantic_plugin_discovery() -> None:
    """Plugin discovery would read the metadata of every installed package at each start."""
    text = """
from importlib import metadata
metadata.distributions = lambda: print("looks") or ()
import lb.config.schema
"""
    said = subprocess.run(
        [sys.executable, "-c", text], env=environment(), capture_output=True, text=True, check=True
    )

    assert said.stdout == ""


def test_a_system_call_that_a_filter_refuses_is_named() -> None:
    filtered = """if True:
        import os
        def refuse(*_):
            raise PermissionError(1, "Operation not permitted")
        os.memfd_create = refuse
        from lb.supervisor import run
        raise SystemExit(run("lb.toml"))
    """
    said = subprocess.run(
        [sys.executable, "-c", filtered], capture_output=True, text=True, timeout=60, check=False
    )
    assert said.returncode == StartError.exit_status
    assert "memfd_create: Operation not permitted" in said.stderr
    assert "SystemCallFilter" in said.stderr
    assert "Traceback" not in said.stderr
