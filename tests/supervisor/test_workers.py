"""Connections in a worker's accept queue are served even if the set of workers changes."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.ipc import supervisor_messages as msg
from lb.ipc.message import Message
from lb.supervisor.children import find_hung_children
from lb.supervisor.state import Phase
from lb.supervisor.workers import WorkerManager


def test_orphaned_queue_is_drained_after_its_worker_exits() -> None:
    sent = list[Message]()
    channel = SimpleNamespace(send=lambda message, *_: sent.append(message))
    worker = SimpleNamespace(channel=channel, is_initialized=True, is_serving=True)
    slots = [
        SimpleNamespace(number=0, worker=worker, serving_worker=worker, borrower=None, lend_timer=None),
        SimpleNamespace(number=1, worker=None, serving_worker=None, borrower=None, lend_timer=None),
    ]
    bound = SimpleNamespace(indexes=None, shared=False, for_slot=lambda _: SimpleNamespace(fileno=lambda: 0))
    sockets = SimpleNamespace(bound={":80": bound}, listeners=lambda: [":80"])
    instance = SimpleNamespace(slots=slots, sockets=sockets, workers=lambda: [worker])
    supervisor = SimpleNamespace(report_workers=lambda: None)

    WorkerManager(cast(Any, instance), cast(Any, supervisor)).close_accept_queues(range(1, 2))

    # It opens the queue and then drains it.
    assert sent == [msg.OpenQueues(1, [":80"]), msg.CloseQueues([":80"], activated=[], slots=[1])]


def test_worker_may_be_silent_for_longer_while_it_starts() -> None:
    """Otherwise a worker with thousands of sites could never finish starting on a busy machine."""
    supervisor = SimpleNamespace(report_workers=lambda: None, kill_if_build_differs=lambda *_: False)
    slot: Any = SimpleNamespace(lend_timer=None, borrower=None, serving_worker=None)
    loop = SimpleNamespace(time=lambda: 60.0)
    instance = SimpleNamespace(loop=loop, slots=[slot], snapshot_fds=[], phase=Phase.SERVING)
    workers = WorkerManager(cast(Any, instance), cast(Any, supervisor))
    child: Any = SimpleNamespace(is_initialized=True, heartbeat_at=0.0, heartbeat_timeout_s=10.0)

    def is_hung_at(now: float) -> bool:
        return bool(find_hung_children([child], cast(Any, SimpleNamespace(heartbeat_at=now)), now))

    workers._on_message(slot, child, msg.Hello("build"), [])
    assert [is_hung_at(59.0), is_hung_at(121.0)] == [False, True]
    starting = SimpleNamespace(name="worker 0", is_serving=False, kill=lambda: pytest.fail("killed"))
    workers.kill_hung_worker(cast(Any, SimpleNamespace(worker=starting)))  # As a reload requests.

    workers._on_message(slot, child, msg.Serving(), [])
    assert [is_hung_at(69.0), is_hung_at(71.0)] == [False, True]
