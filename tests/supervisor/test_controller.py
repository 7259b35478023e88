"""What happens to a reload when its controller exits."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc import supervisor_messages as msg
from lb.ipc.child_runtime import EXIT_DISK_FAILED
from lb.supervisor.children import HEARTBEAT_TIMEOUT_S, find_hung_children
from lb.supervisor.controller import ControllerManager
from lb.supervisor.state import Phase


@pytest.mark.parametrize(
    ("phase", "expected"), [(Phase.SERVING, ["the controller exited with status 1"]), (Phase.GRACE, [])]
)
async def test_reload_ends_when_its_controller_exits(phase: Phase, expected: list[str]) -> None:
    """Otherwise systemd would wait for the reload forever and start no other."""
    errors = list[str]()
    supervisor = SimpleNamespace(on_reload_start=lambda: None, on_reload_end=errors.append)
    loop = SimpleNamespace(time=lambda: 100.0, call_later=lambda *_: None)
    instance = SimpleNamespace(phase=phase, controller=None, controller_standby=False, loop=loop)
    control = ControllerManager(*cast(Any, (instance, None, supervisor)))
    end = "exited with status 1"
    child: Any = SimpleNamespace(
        name="the controller", pid=1, status=1, started=0.0, describe_exit=lambda: end
    )

    control._on_message(child, msg.ReloadStarted(), [])
    control._on_exit(child)
    control._on_exit(child)

    assert errors == expected

    control._on_message(child, msg.ReloadFinished(""), [])
    assert errors[len(expected) :] == ([""] if phase is Phase.SERVING else []), (
        "a stopping instance is not ready"
    )


async def test_disk_failure_flag_is_cleared_with_its_log() -> None:
    """Otherwise the replacement log would be abandoned at some later restart."""
    supervisor = SimpleNamespace(on_controller_ready=lambda: None)
    loop = SimpleNamespace(time=lambda: 100.0, call_later=lambda *_: None)
    instance = SimpleNamespace(phase=Phase.SERVING, controller=None, controller_standby=False, loop=loop)
    control = ControllerManager(*cast(Any, (instance, None, supervisor)))
    status = EXIT_DISK_FAILED
    child: Any = SimpleNamespace(
        name="the controller", pid=1, status=status, started=0.0, describe_exit=lambda: "failed"
    )
    supervisor.on_reload_end = lambda _: None

    control._on_exit(child)
    assert control.disk_failed
    control._on_message(child, msg.ControllerReady(log_halted=True), [])
    assert control.disk_failed
    control._on_message(child, msg.ControllerReady(log_halted=False), [])
    assert not control.disk_failed


async def test_controller_may_be_silent_for_longer_while_it_starts() -> None:
    """Otherwise a controller with a long cluster log could never finish starting on a busy machine."""
    supervisor = SimpleNamespace(on_controller_ready=lambda: None, kill_if_build_differs=lambda *_: True)
    instance = SimpleNamespace(loop=SimpleNamespace(time=lambda: 60.0))
    control = ControllerManager(*cast(Any, (instance, None, supervisor)))
    child: Any = SimpleNamespace(
        is_initialized=True, heartbeat_at=0.0, heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S
    )

    def is_hung_at(now: float) -> bool:
        worker: Any = SimpleNamespace(heartbeat_at=now)
        return bool(find_hung_children([child], worker, now))

    control._on_message(child, msg.Hello("build"), [])
    assert [is_hung_at(59.0), is_hung_at(121.0)] == [False, True]

    control._on_message(child, msg.ControllerReady(), [])
    assert [is_hung_at(69.0), is_hung_at(71.0)] == [False, True]
