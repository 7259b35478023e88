"""What a worker publishes while its requests wait for any of an upstream's many full backends."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest
from balancing.scenarios import Row

from balance.simulated_proxy import DEFAULTS, SimulatedProxy
from lb.model import Endpoint, UpstreamLimits
from proxy.test_attempts import Client

pytestmark = pytest.mark.pure_only("replaces the clock")

REGULAR = [Endpoint(f"r{number}", f"127.0.1.{number}:80") for number in range(1, 101)]
OTHERS = [Endpoint("backup", "127.0.2.1:80", backup=True), Endpoint("sticky", "127.0.2.2:80", weight=0)]


@pytest.fixture
def proxy() -> Iterator[SimulatedProxy]:
    with ExitStack() as stack:
        made = SimulatedProxy(stack, Row("unused"), DEFAULTS, 2, 1, 1)
        policy = replace(DEFAULTS, limits=UpstreamLimits(1, 10, 60.0))
        for worker in made.workers:
            worker.upstream.install(policy, REGULAR + OTHERS, {}, {})
        yield made
    vars(made).clear()  # Pytest keeps the proxy, whose shared counts have descriptors.


def send(proxy: SimulatedProxy, count: int) -> list[Client]:
    """Send requests to the first worker."""
    site = SimpleNamespace(clock=proxy.clock, upstream=proxy.workers[0].upstream, clients=[])
    for _ in range(count):
        client = Client(site)
        if endpoint := client.attempts.start_first(proxy.clock.now):
            client.connect(endpoint, proxy.clock.now)
    return site.clients


def reserved_for_first_worker(proxy: SimulatedProxy) -> list[str]:
    other, now = proxy.workers[1].upstream, proxy.clock.now
    endpoints = other.endpoints_named([each.key for each in REGULAR + OTHERS])
    rank = other.dispatcher.queue.rank_at(now, 1)
    return [live.key for live in endpoints if other.dispatcher.places.is_awaited_elsewhere(live, rank, now)]


def test_a_queued_request_reserves_all_regular_backends_with_a_few_writes(proxy: SimulatedProxy) -> None:
    first, *_ = send(proxy, len(REGULAR))
    counts = proxy.workers[0].upstream.worker.counts
    writes = counts.writes

    [queued] = send(proxy, 1)
    proxy.clock.advance(0.1)

    assert reserved_for_first_worker(proxy) == [each.key for each in REGULAR]
    assert counts.writes - writes < len(REGULAR) / 2

    first.leave()
    proxy.clock.advance(0.01)

    assert queued.events == first.events
    assert reserved_for_first_worker(proxy) == []
