"""A child's end of the supervisor channel."""

import pytest

from lb.ipc import child_runtime
from lb.ipc import supervisor_messages as msg
from lb.ipc.channel import HEARTBEAT_INTERVAL_S, make_channel_sockets


async def test_progress_sends_only_overdue_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(child_runtime, "monotonic", lambda: now)
    ours, theirs = make_channel_sockets()
    link = child_runtime.SupervisorLink(
        theirs.detach(), msg.ToController, lambda *_: None, lambda: None, lambda: False
    )
    for _ in range(10):  # The event loop does not turn meanwhile.
        now += 0.4 * HEARTBEAT_INTERVAL_S
        link.report_progress()
    link.close()

    with ours:
        received = list(iter(lambda: ours.recv(4096), b""))
    assert [b"heartbeat" in each.lower() for each in received] == [False, True, True, True]
