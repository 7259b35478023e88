"""The gauges of a backend, which a tick publishes only for the endpoints that are in use."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest
from balancing.scenarios import Row

from balance.simulated_proxy import DEFAULTS, SimulatedProxy
from lb.model import Endpoint, State
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream

pytestmark = pytest.mark.pure_only("replaces the clock")

ENDPOINTS = [Endpoint("app:80", f"127.0.0.{number}:80", host="app") for number in (1, 2, 3)]


@pytest.fixture
def upstream() -> Iterator[LiveUpstream]:
    with ExitStack() as stack:
        upstream = SimulatedProxy(stack, Row("unused"), DEFAULTS, 1, 1, 1).workers[0].upstream
        upstream.install(DEFAULTS, ENDPOINTS, {}, {})
        upstream.on_tick(0.0)
        yield upstream
    vars(upstream).clear()  # Pytest keeps the upstream, whose shared counts have a descriptor.


def in_flight_after_tick(upstream: LiveUpstream) -> int:
    upstream.on_tick(0.0)
    meters = upstream.worker.meters
    return meters.view[
        meters.gauge("lb_backend_requests_in_flight", upstream=upstream.name, backend="app:80")
    ]


def test_gauge_is_the_sum_over_the_endpoints_of_a_backend(upstream: LiveUpstream) -> None:
    first, second, _ = upstream.endpoints_named(["app:80"])
    for live in (first, first, second):
        upstream.count_attempt_start(live)
    assert in_flight_after_tick(upstream) == 3

    upstream.end_attempt(second, 0.0)
    assert in_flight_after_tick(upstream) == 2


def test_endpoint_is_visited_until_its_gauges_are_zero(upstream: LiveUpstream) -> None:
    live, *others = upstream.endpoints_named(["app:80"])
    upstream.count_attempt_start(live)
    upstream.install(DEFAULTS, ENDPOINTS[1:], {}, {})
    assert in_flight_after_tick(upstream) == 1
    assert not any(each.is_listed_as_used for each in others)

    upstream.end_attempt(live, 0.0)
    assert in_flight_after_tick(upstream) == 0
    assert not live.is_listed_as_used


def test_quiet_upstream_is_skipped_until_an_attempt_starts(upstream: LiveUpstream) -> None:
    meters = upstream.worker.meters
    queued = meters.gauge("lb_queue_length", upstream=upstream.name)
    meters.view[queued] = 7  # A visit would reset it.
    upstream.on_tick(0.0)
    assert meters.view[queued] == 7

    upstream.count_attempt_start(upstream.endpoints_named(["app:80"])[0])
    assert in_flight_after_tick(upstream) == 1
    assert meters.view[queued] == 0


def test_unused_draining_endpoints_are_visited_only_at_their_deadlines(
    upstream: LiveUpstream, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy, *idle = upstream.endpoints_named(["app:80"])
    upstream.count_attempt_start(busy)
    upstream.install(DEFAULTS, [replace(each, state=State.DRAINING) for each in ENDPOINTS], {}, {})
    soft_at, force_at = busy.soft_drain_at, busy.force_drain_at
    upstream.on_tick(soft_at - 2)
    visited = []
    monkeypatch.setattr(LiveEndpoint, "close_due_connections", lambda live, _: visited.append(live))

    assert (upstream.on_tick(soft_at - 1), visited) == (([], []), [busy])
    assert list(map(set, upstream.on_tick(soft_at))) == [set(), {busy, *idle}]
    assert list(map(set, upstream.on_tick(force_at))) == [{busy, *idle}, set()]

    upstream.schedule_backend_abort("app:80")
    assert set(upstream.on_tick(force_at + 1)[0]) == {busy, *idle}
    upstream.install(DEFAULTS, [], {}, {})
    upstream.on_tick(force_at + 2)
    assert upstream.draining_endpoints() == [busy]
    upstream.end_attempt(busy, 0.0)
    upstream.on_tick(force_at + 3)
    assert upstream.draining_endpoints() == []
