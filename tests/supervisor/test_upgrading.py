"""Who stands for the instance while others follow one another: its end says how the last ended."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc.link import Message
from lb.supervisor.children import Child, Process
from lb.supervisor.upgrading import Step, Upgrading

# One that has drained gives away who follows it, which has ended; and ends once that was seen.
BETWEEN = """\
import json, os, socket, sys
first = socket.socket(fileno=int(sys.argv[1]))
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if (pid := os.fork()) == 0:
    os._exit(7)
if "reaped" in sys.argv:
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
socket.send_fds(first, [json.dumps({"kind": "heir", "pid": pid}).encode()], [ours.fileno()])
ours.close()
assert b"end" in first.recv(1000)
assert not theirs.recv(1000)
if "reaped" in sys.argv:
    os.waitpid(pid, 0)
    sys.exit(7)
"""

# One that is killed as soon as it has given away who follows it, which ends when it is told to.
KILLED = """\
import json, os, signal, socket, sys
first = socket.socket(fileno=int(sys.argv[1]))
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if (pid := os.fork()) == 0:
    ours.close()
    theirs.recv(1000)
    os._exit(7)
first.send(json.dumps({"kind": "leaving"}).encode())
first.recv(1000)
socket.send_fds(first, [json.dumps({"kind": "heir", "pid": pid}).encode()], [ours.fileno()])
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_how_the_newest_ended_is_known_where_the_one_before_it_was_killed() -> None:
    def start(_: list[str], fd: int) -> Process:
        return subprocess.Popen([sys.executable, "-c", KILLED, str(fd)], pass_fds=[fd])

    async def work() -> int:
        ended = asyncio.get_running_loop().create_future()
        instance = SimpleNamespace(stays=True, finish=ended.set_result)
        upgrading = Upgrading(*cast(Any, (instance, None, None, None)))
        upgrading._step = Step.DONE

        def hear(child: Child, message: Message, fds: list[int]) -> None:
            upgrading._on_message(child, message, fds)
            if message["kind"] == "leaving":
                child.channel.send("go on")
                os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # We were not quick.

        between = Child("the new supervisor", [], hear, upgrading._ended, start)
        upgrading._successor = between
        deadline = time.monotonic() + 60.0
        while upgrading._successor is between or upgrading._leaving:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.01)
        upgrading.pass_on("quit")
        return cast(int, await asyncio.wait_for(ended, 60.0))

    assert asyncio.run(work()) == 7


@pytest.mark.parametrize(("step", "drains"), [(Step.STARTING, True), (Step.WAITING, False)])
def test_a_new_program_that_hangs_is_no_end_of_upgrades(step: Step, drains: bool) -> None:
    """Until it has ended no other is tried. What its workers serve has its time first."""
    later, killed = list[Any](), list[str]()
    loop = SimpleNamespace(call_later=lambda *words: later.append(words))
    channel = SimpleNamespace(send=lambda _: None)
    program = SimpleNamespace(channel=channel, kill=lambda: killed.append("it"))
    about = {"loop": loop, "drain": 30.0, "upgrade": None, "controller": None}
    instance = SimpleNamespace(program=program, **about)
    upgrading = Upgrading(*cast(Any, (instance, None, None, SimpleNamespace(status=len))))
    upgrading._step = step
    upgrading._fail("the new workers did not start serving")

    [(seconds, act, *words)] = later
    assert (seconds > 30.0) is drains
    act(*words)
    assert killed == ["it"]


async def test_what_says_nothing_when_it_is_tried_cannot_be_started(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its status may be lost, and is taken for a good one then."""
    done = subprocess.CompletedProcess([], 0, stdout="", stderr="ImportError: no\n")
    monkeypatch.setattr("lb.supervisor.upgrading._run", lambda _: done)
    said = list[str]()
    instance = SimpleNamespace(config_path="", program=None, upgrade=None, controller=None)
    service = SimpleNamespace(status=said.append)
    upgrading = Upgrading(*cast(Any, (instance, None, None, service)))
    upgrading._step = Step.TRYING
    await upgrading._try()

    assert "ImportError: no" in said[0]
    assert upgrading._step is Step.NONE


@pytest.mark.parametrize("words", [[], ["reaped"]])
def test_how_the_newest_ended_is_known_where_the_one_before_it_has_not_ended_yet(
    words: list[str],
) -> None:
    def start(_: list[str], fd: int) -> Process:
        return subprocess.Popen([sys.executable, "-c", BETWEEN, str(fd), *words], pass_fds=[fd])

    async def work() -> int:
        ended = asyncio.get_running_loop().create_future()
        instance = SimpleNamespace(stays=True, finish=ended.set_result)
        upgrading = Upgrading(*cast(Any, (instance, None, None, None)))
        upgrading._step = Step.DONE
        upgrading._successor = Child(
            "the new supervisor", [], upgrading._on_message, upgrading._ended, start
        )
        async with asyncio.timeout(60):
            return cast(int, await ended)

    assert asyncio.run(work()) == 7
