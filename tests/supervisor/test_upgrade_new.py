"""During an upgrade, the new process deduplicates stop signals and cleans up if it aborts."""

import json
from collections.abc import Callable
from contextlib import closing
from socket import send_fds
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc.channel import close_fds, make_channel_sockets
from lb.supervisor import Supervisor
from lb.supervisor.sockets import ListenSockets
from lb.supervisor.state import Phase
from lb.supervisor.upgrade_new import DUPLICATE_STOP_S, ORPHANS_WAIT_S, Takeover


class Loop:
    """A minimal event loop for a channel, with a clock that the test sets."""

    now = 100.0
    readable: Callable[[], None]

    def time(self) -> float:
        return self.now

    def add_reader(self, _: int, readable: Callable[[], None]) -> None:
        self.readable = readable

    def remove_reader(self, _: int) -> None: ...

    def remove_writer(self, _: int) -> None: ...


@pytest.mark.parametrize(
    ("after", "done"), [(DUPLICATE_STOP_S / 2, []), (DUPLICATE_STOP_S * 2, ["stop now"])]
)
def test_late_forwarded_signal_is_not_a_second_stop(after: float, done: list[str]) -> None:
    loop, calls = Loop(), list[str]()
    instance = SimpleNamespace(
        loop=loop,
        phase=Phase.TAKING_OVER,
        sockets=ListenSockets(),
    )
    instance.predecessor_until = None
    shutdown = SimpleNamespace(stop_now=lambda: calls.append("stop now"))
    upgrader = SimpleNamespace(is_done=False)
    old, new = make_channel_sockets()
    with closing(old):
        parts = (instance, None, None, shutdown, upgrader)
        takeover = Takeover(new.detach(), *cast(Any, parts))
        assert not takeover.is_duplicate_stop(forwarded=False)
        instance.phase = Phase.DRAINING  # In-flight requests are finishing.
        loop.now += after
        old.send(b'{"kind":"stop"}')
        loop.readable()
    loop.readable()  # The channel sees that its peer closed, and closes too.
    assert calls == done


def test_aborted_takeover_closes_queues_the_old_process_lacks() -> None:
    slot_counts = list[int]()
    instance = SimpleNamespace(
        loop=Loop(),
        phase=Phase.TAKING_OVER,
        sockets=ListenSockets(slots=4),
    )
    instance.slots, instance.predecessor_until = [None] * 4, None
    shutdown = SimpleNamespace(drain_for_handover=slot_counts.append)
    control = SimpleNamespace(hand_over=lambda *_: None)
    old, new = make_channel_sockets()
    with closing(old):
        upgrader = SimpleNamespace(is_done=False)
        parts = (instance, None, control, shutdown, upgrader)
        takeover = Takeover(new.detach(), *cast(Any, parts))
        send_fds(old, [b'{"kind":"counters","retired":false}'], [old.fileno()] * 2)
        old.send(b'{"kind":"abort"}')
        instance.loop.readable()
        instance.phase = Phase.DRAINING
        close_fds(takeover._current)
    instance.loop.readable()  # The channel sees that its peer closed, and closes too.
    assert slot_counts == [2]


def test_stop_request_during_the_takeover_takes_effect_after_it() -> None:
    stops = list[tuple[Phase, float | None]]()
    instance = SimpleNamespace(
        loop=Loop(),
        sockets=ListenSockets(),
        drain=30.0,
        predecessor_until=None,
    )
    shutdown = SimpleNamespace(stop=lambda drain: stops.append((instance.phase, drain)))
    workers = SimpleNamespace(announce_if_all_serving=lambda: None, update_quic_routing=lambda: None)
    control = SimpleNamespace(notify_takeover_complete=lambda: None)
    old, new = make_channel_sockets()
    with closing(old):
        parts = (instance, workers, control, shutdown, SimpleNamespace(is_done=False))
        takeover = Takeover(new.detach(), *cast(Any, parts))
        supervisor = SimpleNamespace(_takeover=takeover, _instance=instance, _shutdown=shutdown)
        Supervisor.on_stop_request(cast(Any, supervisor), 1.0)
        assert stops == []
        assert [json.loads(old.recv(1000))["kind"] for _ in range(2)] == ["hello", "stop-request"]
        old.send(b'{"kind":"handover-complete"}')
        instance.loop.readable()
        instance.predecessor_until = None
    instance.loop.readable()  # The channel sees that its peer closed, and closes too.
    assert stops == [(Phase.SERVING, 1.0)]


def test_stop_request_during_a_rollback_reaches_the_old_supervisor() -> None:
    instance = SimpleNamespace(
        loop=Loop(),
        sockets=ListenSockets(),
        predecessor_until=None,
    )
    old, new = make_channel_sockets()
    with closing(old):
        takeover = Takeover(new.detach(), *cast(Any, (instance, None, None, None, None)))
        instance.phase = Phase.DRAINING
        Supervisor.on_stop_request(cast(Any, SimpleNamespace(_takeover=takeover, _instance=instance)), 1.0)
        assert json.loads(old.recv(1000))["kind"] == "hello"
        assert json.loads(old.recv(1000)) == {"kind": "stop-request", "drain_timeout_s": 1.0}
    instance.loop.readable()  # The channel sees that its peer closed, and closes too.


@pytest.mark.parametrize("is_killed", [False, True])
def test_quic_indexes_of_old_workers_stay_in_use_until_they_have_exited(is_killed: bool) -> None:
    loop: Any = Loop()
    timers, seen, sockets = list[Any](), list[set[int]](), ListenSockets(predecessor_indexes={0, 1})
    loop.call_later = lambda *args: timers.append(args)
    instance = SimpleNamespace(loop=loop, sockets=sockets, predecessor_until=None)
    workers = SimpleNamespace(update_quic_routing=lambda: seen.append(sockets.predecessor_indexes))
    old, new = make_channel_sockets()
    with closing(old):
        Takeover(new.detach(), *cast(Any, (instance, workers, None, None, None)))
        instance.phase = Phase.SERVING
        old.recv(1000)
        old.send(b'{"kind":"still-draining","indexes":[1]}')
        if not is_killed:
            old.send(b'{"kind":"drained"}')
    loop.readable()
    if is_killed:  # Its workers outlive it.
        [(seconds, callback, *args)] = timers
        assert (seen, seconds) == ([{1}], ORPHANS_WAIT_S)
        callback(*args)
    assert seen == [{1}, set()]
