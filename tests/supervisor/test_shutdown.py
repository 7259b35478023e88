"""A stop waits for connections that exiting would abort."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.supervisor.shutdown import DRAIN_MARGIN, POLL_INTERVAL_S, Shutdown
from lb.supervisor.state import Phase


class Loop:
    """A fake loop whose clock the test advances."""

    def __init__(self) -> None:
        self.now = 100.0
        self._due: list[tuple[float, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._due.append((self.now + seconds, callback))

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
    instance: Any = SimpleNamespace(
        loop=loop,
        phase=Phase.SERVING,
        grace=0.0,
        drain=30.0,
        new_supervisor=None,
        managed=mode == "managed",
        stay_alive=mode == "stay alive",
        predecessor_until=120.0,
        probed_at=0.0,
        children=list,
        workers=lambda: ["one"],
        sockets=SimpleNamespace(listeners=list, retire=lambda *_: None, close_listeners=lambda: None),
    )
    supervisor = SimpleNamespace(on_shutdown_start=timeouts.append)
    workers = SimpleNamespace(drain=lambda: None)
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
