"""A worker's slow requests, and its buffers for `lb tail`."""

import asyncio
import json
import mmap
import os
import random
from contextlib import closing
from time import monotonic
from typing import Any

import pytest

from lb.ipc.worker_messages import RequestFilter, RequestListQuery
from lb.ipc.worker_reports import SLOW_S, SLOW_WINDOW_S, TAIL_LEASE_S, TAIL_REQUESTS_MAX, TAILS_MAX
from lb.model import AccessLog
from lb.proxy.records.access_log import AccessLogWriter
from lb.proxy.records.recent_requests import RECENT_MAX
from lb.proxy.records.request_monitor import SLOW_MAX, RequestMatcher, RequestMonitor
from lb.proxy.serving.request_reports import find_requests
from lb.proxy.worker_state import WorkerState
from lb.telemetry.metrics import MetricsWriter
from lb.telemetry.request_timing import Delays
from telemetry.records import record


def finish(monitor: RequestMonitor, seconds: float, *, long_lived: bool = False, **more: Any) -> None:
    monitor.unsampled_s += seconds
    if monitor.unsampled_s >= monitor.due_s:
        monitor.add(record(seconds=seconds, ended=0.0, **more), 0.0, long_lived=long_lived)


def tail_query(follower: str, status: str = "") -> RequestListQuery:
    return RequestListQuery("tail", RequestFilter(status=status), TAIL_REQUESTS_MAX, follower)


@pytest.mark.parametrize(
    ("name", "matching", "other"),
    [
        ("site", "shop", "blog"),
        ("route", "api", "ap"),
        ("backend", "first", "third"),
        ("backend", "10.0.0.2:80", "10.0.0.2"),
        ("status", "404,5xx", "4xx,500"),
        ("status", "502", "2xx"),
        ("client", "192.0.2.0/24", "192.0.3.0/24"),
        ("client", "192.0.2.7/32", "not an address"),
        ("min_duration_s", 0.5, 0.6),
    ],
)
def test_filter(name: str, matching: Any, other: Any) -> None:
    tries = [("first", 0.1, "backend_refused", ""), ("second", 0.4, "ok", "10.0.0.2:80")]
    request = record(
        site_name="shop", route_name="api", status=502, client_address="192.0.2.7", seconds=0.5, tries=tries
    )

    assert RequestMatcher(RequestFilter(**{name: matching})).matches(request)
    assert not RequestMatcher(RequestFilter(**{name: other})).matches(request)


def test_slightly_slow_requests_do_not_displace_the_worst_and_streams_are_not_slow() -> None:
    monitor = RequestMonitor()
    finish(monitor, 20.0)
    finish(monitor, 3600.0, long_lived=True)
    for seconds in [0.01, 0.15] * 1000:
        finish(monitor, seconds)

    assert [each.seconds for each in monitor.slow_requests(1.0)] == [0.15] * SLOW_MAX + [20.0]
    assert monitor.slow_requests(SLOW_WINDOW_S + 1) == []


def test_fast_but_frequent_path_is_listed_until_its_window_ends() -> None:
    monitor = RequestMonitor()
    finish(monitor, 1.0, target=b"/report")
    for _ in range(2_000):
        finish(monitor, 0.002, target=b"/ping")

    paths = {each["path"]: each["total_s"] for each in monitor.slow_paths(lambda _: True)}

    assert paths == pytest.approx({"/ping": 4.0, "/report": 1.0}, rel=0.05)
    for second in range(int(SLOW_WINDOW_S) + 1):
        monitor.on_tick(second)
    assert monitor.slow_paths(lambda _: True) == []


def test_tail_is_bounded_counts_its_matches_and_ends_without_polls() -> None:
    monitor = RequestMonitor()
    tail = monitor.poll_tail(tail_query("x", "5xx"), 0.0)
    assert tail is not None
    for status in [200, 502] * 500:
        finish(monitor, 0.0001, status=status)

    assert (len(tail.records), tail.matched) == (TAIL_REQUESTS_MAX, 500)
    monitor.on_tick(TAIL_LEASE_S)
    assert (monitor.tails, monitor.due_s) == ({}, SLOW_S)


def test_too_many_tails_are_refused_and_the_others_continue() -> None:
    monitor = RequestMonitor()
    tails = [monitor.poll_tail(tail_query(str(number)), 0.0) for number in range(TAILS_MAX)]

    assert monitor.poll_tail(tail_query("late"), 1.0) is None
    assert monitor.poll_tail(tail_query("0"), 1.0) is tails[0] is not None


def test_tokens_share_the_tails_evenly_when_there_are_too_many() -> None:
    monitor = RequestMonitor()

    def running(token: str) -> list[int]:
        queries = (
            RequestListQuery("tail", RequestFilter(), 1, str(each), token) for each in range(TAILS_MAX)
        )
        return [int(query.follower) for query in queries if monitor.poll_tail(query, 0.0)]

    assert len(running("first")) == TAILS_MAX
    assert running("second") == running("first") == running("second") == list(range(TAILS_MAX // 2))


async def test_delayed_request_is_retained_only_while_it_can_be_looked_up() -> None:
    """If few requests are delayed, the worker would otherwise grow for hours."""
    meters = MetricsWriter(mmap.mmap(-1, 1 << 20))
    worker = WorkerState(asyncio.get_running_loop(), meters, random.Random(7), 0)
    delays = Delays()
    delays.queue_s = 0.001
    with closing(meters), closing(AccessLogWriter(AccessLog(output=os.devnull), "a", 0, meters)) as log:
        worker.log = log
        failed = record(request_id=b"failed", ended=1000.0, delays=delays, status=502)
        log.recent.failed.append(failed)
        for each in (failed, record(ended=1000.0, delays=delays)):
            worker.monitor.add(each, 0.0, long_lived=False)
            log.append(each)
        worker.on_tick(monotonic())
        assert len(list(worker.monitor.retained())) == 2
        timing = json.loads(find_requests(log, worker.monitor, "failed"))[0]["timing"]

        for _ in range(RECENT_MAX):
            log.append(record(ended=1001.0))
        worker.on_tick(monotonic())

        assert list(worker.monitor.retained()) == []
        assert json.loads(find_requests(log, worker.monitor, "failed"))[0]["timing"] == timing
