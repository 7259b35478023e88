"""The first children are forked, and behave like separately executed processes."""

import errno
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lb.ipc import channel
from lb.ipc.message import encode_message
from lb.ipc.supervisor_messages import Preload
from lb.supervisor.children import Process
from lb.supervisor.fork_server import ForkRequest, ForkServer

ROOT = Path(__file__).parents[2]


@pytest.fixture
def fork_server() -> Iterator[ForkServer]:
    made = ForkServer()
    yield made
    made.close()


def started(fork_server: ForkServer, theirs: socket.socket) -> Process:
    with theirs:
        number = theirs.fileno()
        return fork_server.start(["lb.proxy.worker", "--slot", "0", "--fd", str(number)], number)


def works_and_ends(fork_server: ForkServer) -> bool:
    """Start a worker that exits immediately; return whether it was forked."""
    ours, theirs = channel.make_channel_sockets()
    with ours:
        ours.settimeout(60.0)
        child = started(fork_server, theirs)
        hello = json.loads(ours.recv(65_536))
        line = Path(f"/proc/{child.pid}/cmdline").read_bytes().replace(b"\0", b" ")
    assert hello["kind"] == "hello"
    assert child.wait() == 0  # It exits because its channel closed.
    return b" -m lb.proxy.worker --slot 0" in line


def test_forked_child_looks_like_an_executed_process(fork_server: ForkServer) -> None:
    assert works_and_ends(fork_server)


def test_signal_that_killed_a_child_is_reported(fork_server: ForkServer) -> None:
    ours, theirs = channel.make_channel_sockets()
    with ours:
        child = started(fork_server, theirs)
        child.kill()
        assert child.wait() == -signal.SIGKILL


def test_child_is_executed_if_the_fork_server_has_exited(fork_server: ForkServer) -> None:
    os.kill(fork_server._pid, signal.SIGKILL)

    assert works_and_ends(fork_server)


def test_child_is_executed_if_forking_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused() -> int:
        raise BlockingIOError(errno.EAGAIN, "no more processes")

    monkeypatch.setattr(os, "fork", refused)
    fork_server = ForkServer()
    try:
        assert works_and_ends(fork_server)
    finally:
        fork_server.close()


def test_forked_child_flushes_output_and_runs_exit_handlers() -> None:
    text = """
import atexit
from lb.supervisor.fork_server import _run_and_exit
atexit.register(print, "at its end")
_run_and_exit(lambda: print("on its way") or 3)
"""
    ended = subprocess.run(
        [sys.executable, "-c", text], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert (ended.returncode, ended.stdout) == (3, "on its way\nat its end\n")


def test_fork_server_exits_normally_if_the_supervisor_leaves_during_a_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "lb.supervisor.fork_server._double_fork", lambda _: b"1"
    )  # Nobody could reap a child.
    with closing(ForkServer()) as server, socket.socket() as passed:
        server._sock.shutdown(socket.SHUT_RD)
        socket.send_fds(
            server._sock, [encode_message(ForkRequest(["lb.control"], 3, Preload()))], [passed.fileno()]
        )
        ended = os.waitid(os.P_PID, server._pid, os.WEXITED | os.WNOWAIT)
    assert ended is not None
    assert ended.si_status == 0
