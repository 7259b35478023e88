"""A stop waits for connections that exiting would abort."""

from collections.abc import Callable
from math import inf
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc.supervisor_messages import EndTransfers
from lb.supervisor.shutdown import DRAIN_MARGIN, POLL_INTERVAL_S, Shutdown
from lb.supervisor.state import Phase


class Loop:
    """A fake loop whose clock the test advances."""

    def __init__(self) -> None:
        self.now = 100.0
        self._due: list[tuple[float, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, seconds: float, callback: Callable[..., None], *args: object) -> None:
        self._due.append((self.now + seconds, lambda: callback(*args)))

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while due := [each for each in self._due if each[0] <= until]:
            each = min(due, key=lambda each: each[0])
            self._due.remove(each)
            self.now = each[0]
            each[1]()
        self.now = until


def make_shutdown(loop: Loop, timeouts: list[float], mode: str) -> tuple[Any, Shutdown]:
    """Return an instance shortly after an upgrade, and the object that stops it."""
    sent = list[object]()
    instance: Any = SimpleNamespace(
        loop=loop,
        phase=Phase.SERVING,
        grace=0.0,
        drain=30.0,
        new_supervisor=None,
        managed=mode == "managed",
        stay_alive=mode == "stay alive",
        predecessor_until=120.0,
        send_to_predecessor=sent.append,
        sent=sent,
        probed_at=0.0,
        children=list,
        workers=lambda: ["one"],
        sockets=SimpleNamespace(listeners=list, retire=lambda *_: None, close_listeners=lambda: None),
    )
    supervisor = SimpleNamespace(on_shutdown_start=timeouts.append, on_last_child_exit=lambda: None)
    workers = SimpleNamespace(drain=lambda _: None, close_accept_queues=len)
    return instance, Shutdown(*cast(Any, (instance, workers, supervisor)))


@pytest.mark.parametrize("mode", ["managed", "stay alive", ""])
def test_stop_waits_for_a_predecessor_that_would_be_killed_with_it(mode: str) -> None:
    """systemd kills all processes when the main one exits. New clients are served meanwhile."""
    loop, timeouts = Loop(), list[float]()
    instance, shutdown = make_shutdown(loop, timeouts, mode)
    shutdown.stop(None)
    loop.advance(10.0)
    assert instance.phase is (Phase.GRACE if mode else Phase.DRAINING)
    assert timeouts[0] > (50.0 if mode else 30.0), "systemd is notified of the timeout"

    instance.predecessor_until = None  # The predecessor's clients have left.
    loop.advance(1.0)
    assert instance.phase is Phase.DRAINING


def test_explicit_stop_timeout_also_applies_to_the_predecessor() -> None:
    loop, timeouts = Loop(), list[float]()
    instance, shutdown = make_shutdown(loop, timeouts, "managed")
    shutdown.stop(1.0)
    loop.advance(1.0 + DRAIN_MARGIN + 2 * POLL_INTERVAL_S)

    assert instance.phase is Phase.DRAINING
    assert timeouts[0] < 20.0


def test_stop_gives_the_transfers_of_a_predecessor_the_drain_timeout() -> None:
    loop = Loop()
    instance, shutdown = make_shutdown(loop, [], "managed")
    loop.advance(3600.0)
    shutdown.stop(None)
    loop.advance(instance.drain)
    assert (instance.sent, instance.phase) == ([EndTransfers(instance.drain)], Phase.GRACE)

    loop.advance(DRAIN_MARGIN + 2 * POLL_INTERVAL_S)
    assert instance.phase is Phase.DRAINING


@pytest.mark.parametrize("is_hung", [False, True])
def test_old_supervisor_waits_for_transfers_up_to_the_limit_unless_the_worker_hangs(is_hung: bool) -> None:
    loop, kills = Loop(), list[float]()
    instance, shutdown = make_shutdown(loop, [], "")
    worker = SimpleNamespace(name="worker 0", pid=1, heartbeat_timeout_s=10.0)
    worker.heartbeat_at, worker.kill = loop.now if is_hung else inf, lambda: kills.append(loop.now)
    instance.slots, instance.workers = [], lambda: [worker]
    stops = list[float]()
    instance.sockets.close_listeners = lambda: stops.append(loop.now)

    shutdown.drain_for_handover(0, transfers_s=600.0)
    loop.advance(700.0)

    assert stops == [700.0]
    assert kills[:1] == ([100.0 + instance.drain + DRAIN_MARGIN] if is_hung else [])
