"""A child that stops sending heartbeats is killed in any phase of the instance."""

from types import SimpleNamespace
from typing import Any

import pytest

from lb.ipc.supervisor_messages import Heartbeat
from lb.supervisor import Supervisor
from lb.supervisor.state import Phase


@pytest.mark.parametrize(
    ("phase", "is_killed"),
    [(Phase.SERVING, True), (Phase.GRACE, True), (Phase.DRAINING, True), (Phase.TAKING_OVER, False)],
)
def test_hung_worker_does_not_delay_a_stop(phase: Phase, is_killed: bool) -> None:
    killed = list[str]()

    def child(name: str, heartbeat_at: float) -> Any:
        kill = lambda: killed.append(name)  # noqa: E731
        return SimpleNamespace(
            name=name,
            pid=1,
            is_initialized=True,
            heartbeat_at=heartbeat_at,
            heartbeat_timeout_s=10.0,
            kill=kill,
        )

    hung, responsive = child("hung", 100.0), child("responsive", 199.0)
    loop = SimpleNamespace(time=lambda: 200.0)
    instance = SimpleNamespace(phase=phase, loop=loop, children=lambda: [hung, responsive])
    supervisor: Any = SimpleNamespace(_instance=instance)
    Supervisor.on_heartbeat(supervisor, responsive, Heartbeat(probed=False))

    assert killed == ["hung"] * is_killed
