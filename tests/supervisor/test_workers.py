"""Connections in a worker's accept queue are served even if the set of workers changes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from lb.ipc import supervisor_messages as msg
from lb.ipc.message import Message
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
