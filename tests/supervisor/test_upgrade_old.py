"""Across upgrades, the original process exits with the status of the newest successor."""

import asyncio
import os
import subprocess
import sys
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc import supervisor_messages as msg
from lb.supervisor import handover
from lb.supervisor.children import Child, Process
from lb.supervisor.state import Phase
from lb.supervisor.upgrade_old import Upgrader, UpgradeStep

# A drained process that hands over its already exited successor, and exits once that is seen.
BETWEEN = """\
import json, os, socket, sys
first = socket.socket(fileno=int(sys.argv[1]))
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if (pid := os.fork()) == 0:
    os._exit(7)
if "reaped" in sys.argv:
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
socket.send_fds(first, [json.dumps({"kind": "successor", "pid": pid}).encode()], [ours.fileno()])
ours.close()
assert b"exit" in first.recv(1000)
assert not theirs.recv(1000)
if "reaped" in sys.argv:
    os.waitpid(pid, 0)
    sys.exit(7)
"""

# A process that is killed right after handing over its successor, which exits on request.
KILLED = """\
import json, os, signal, socket, sys
first = socket.socket(fileno=int(sys.argv[1]))
ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if (pid := os.fork()) == 0:
    ours.close()
    theirs.recv(1000)
    os._exit(7)
first.send(json.dumps({"kind": "superseded"}).encode())
first.recv(1000)
socket.send_fds(first, [json.dumps({"kind": "successor", "pid": pid}).encode()], [ours.fileno()])
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_newest_exit_status_is_known_if_its_predecessor_was_killed() -> None:
    def start(_: list[str], fd: int) -> Process:
        return subprocess.Popen([sys.executable, "-c", KILLED, str(fd)], pass_fds=[fd])

    async def work() -> int:
        exit_status = asyncio.get_running_loop().create_future()
        instance = SimpleNamespace(stay_alive=True, set_exit_status=exit_status.set_result)
        upgrader = Upgrader(*cast(Any, (instance, None, None, None, None)))
        upgrader._step = UpgradeStep.DONE

        def on_message(child: Child, message: handover.FromNew, fds: list[int]) -> None:
            upgrader._on_message(child, message, fds)
            if isinstance(message, handover.Superseded):
                child.channel.send(handover.Drained())  # Any message lets it continue.
                # Simulate noticing the exit late.
                os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)

        between = Child(
            "the new supervisor", [], handover.FromNew, on_message, upgrader._on_child_exit, start
        )
        upgrader._successor = between
        deadline = time.monotonic() + 60.0
        while upgrader._successor is between or upgrader._old_successor:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.01)
        upgrader.forward_signal(msg.StopNow())
        return cast(int, await asyncio.wait_for(exit_status, 60.0))

    assert asyncio.run(work()) == 7


@pytest.mark.parametrize(("step", "drains"), [(UpgradeStep.STARTING, True), (UpgradeStep.WAITING, False)])
def test_hung_new_process_does_not_block_later_upgrades(step: UpgradeStep, drains: bool) -> None:
    """No other upgrade starts until it exits. Its workers get time to drain first."""
    timers, killed = list[Any](), list[str]()
    loop = SimpleNamespace(call_later=lambda *args: timers.append(args))
    channel = SimpleNamespace(send=lambda _: None)
    program = SimpleNamespace(channel=channel, kill=lambda: killed.append("it"))
    state = {"loop": loop, "drain": 30.0, "controller": None}
    instance = SimpleNamespace(new_supervisor=program, **state)
    upgrader = Upgrader(*cast(Any, (instance, None, None, SimpleNamespace(notify_status=len), None)))
    upgrader._step = step
    upgrader._fail("the new workers did not start serving")

    [(seconds, callback, *args)] = timers
    assert (seconds > 30.0) is drains
    callback(*args)
    assert killed == ["it"]


async def test_trial_run_without_output_fails_the_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its exit status may be lost, and would then be read as success."""
    done = subprocess.CompletedProcess([], 0, stdout="", stderr="ImportError: no\n")
    monkeypatch.setattr("lb.supervisor.upgrade_old._run_subprocess", lambda _: done)
    statuses = list[str]()
    instance = SimpleNamespace(config_path="", new_supervisor=None, controller=None)
    service = SimpleNamespace(notify_status=statuses.append)
    upgrader = Upgrader(*cast(Any, (instance, None, None, service, None)))
    upgrader._step = UpgradeStep.PREFLIGHT
    await upgrader._run_preflight()

    assert "ImportError: no" in statuses[0]
    assert upgrader._step is UpgradeStep.NONE


@pytest.mark.parametrize("args", [[], ["reaped"]])
def test_newest_exit_status_is_known_before_its_predecessor_exits(args: list[str]) -> None:
    def start(_: list[str], fd: int) -> Process:
        return subprocess.Popen([sys.executable, "-c", BETWEEN, str(fd), *args], pass_fds=[fd])

    async def work() -> int:
        exit_status = asyncio.get_running_loop().create_future()
        instance = SimpleNamespace(stay_alive=True, set_exit_status=exit_status.set_result)
        upgrader = Upgrader(*cast(Any, (instance, None, None, None, None)))
        upgrader._step = UpgradeStep.DONE
        upgrader._successor = Child(
            "the new supervisor", [], handover.FromNew, upgrader._on_message, upgrader._on_child_exit, start
        )
        async with asyncio.timeout(60):
            return cast(int, await exit_status)

    assert asyncio.run(work()) == 7


@pytest.mark.parametrize(
    "events",
    ["stopping failed released", "failed stopping released", "failed released stopping", "stopping exit"],
)
async def test_stop_request_to_the_new_controller_survives_a_failed_upgrade(events: str) -> None:
    calls = list[object]()
    child: Any = SimpleNamespace(channel=SimpleNamespace(send=repr), describe_exit=lambda: "was killed")
    child.status = -9
    loop = asyncio.get_running_loop()
    instance = SimpleNamespace(new_supervisor=child, loop=loop, controller=None, phase=Phase.SERVING)
    control = SimpleNamespace(activate=lambda keeps_cache: calls.append("resume the controller"))
    shutdown = SimpleNamespace(stop=calls.append, advance=lambda: None, expect_orphans=lambda: None)
    service, workers = SimpleNamespace(notify_status=len), SimpleNamespace(update_quic_routing=lambda: None)
    upgrader = Upgrader(*cast(Any, (instance, control, shutdown, service, workers)))
    upgrader._step = UpgradeStep.WAITING
    messages: dict[str, handover.FromNew] = {
        "stopping": msg.StopRequest(1.5),
        "failed": handover.Failed("a test"),
        "released": handover.Released(),
    }
    for event in events.split():
        if event == "exit":
            upgrader._on_child_exit(child)
        else:
            upgrader._on_message(child, messages[event], [])
    assert calls == ["resume the controller", 1.5]


@pytest.mark.parametrize(("load", "has_hint"), [(1.5, False), (25.0, True)])
def test_a_timeout_says_if_the_machine_is_overloaded(
    monkeypatch: pytest.MonkeyPatch, load: float, has_hint: bool
) -> None:
    errors: list[str] = []
    instance = SimpleNamespace(loop=SimpleNamespace(call_later=lambda _, expire: expire()))
    upgrader = Upgrader(*cast(Any, (instance, None, None, None, None)))
    monkeypatch.setattr(upgrader, "_fail", errors.append)
    monkeypatch.setattr(os, "getloadavg", lambda: (load, 0.0, 0.0))
    monkeypatch.setattr(os, "cpu_count", lambda: 2)

    upgrader._schedule_failure_timeout(30, "too slow")

    assert ["the machine is overloaded" in each for each in errors] == [has_hint]
