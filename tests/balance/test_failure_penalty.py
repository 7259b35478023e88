"""How failed requests affect policies that use request counts or latency."""

from __future__ import annotations

import random
from heapq import heappop, heappush

import pytest

from balance.backends import Backend, backends_of, begin
from lb.balance import make_balancer
from lb.balance.failure_penalty import HOLD_S, HOLD_S_MAX, FailurePenalty


def test_failed_request_holds_its_slot_for_one_to_two_periods() -> None:
    places = FailurePenalty()
    places.add_failure(1, 0.0)
    assert [places.release_expired_slots(0, HOLD_S * at) for at in (0.9, 1.0, 1.9, 2.0)] == [0, 0, 0, 1]
    assert places.count == 0


@pytest.mark.parametrize(("in_a_row", "span"), [(4, 1.0), (10**6, HOLD_S_MAX)])
def test_consecutive_failures_hold_slots_longer(in_a_row: int, span: float) -> None:
    places = FailurePenalty()
    places.add_failure(in_a_row, 0.0)
    assert not places.release_expired_slots(in_a_row, span * 1.01)
    places.add_failure(in_a_row, span * 1.5)
    assert not places.release_expired_slots(in_a_row, span * 1.9)
    assert places.release_expired_slots(in_a_row, span * 2.1) == 1
    assert places.count == 1


@pytest.mark.parametrize("seconds", [0.02, 0.5, 10.0])
@pytest.mark.parametrize("policy", ["least_requests", "two_choices", "peak_ewma"])
def test_fast_failing_backend_gets_no_more_than_its_share(policy: str, seconds: float) -> None:
    """30 clients send continuously; one backend fails immediately while the others are slower."""
    backends = backends_of("bad good better")
    bad = backends[0]
    balancer = make_balancer(policy, backends, random.Random(3))
    places, failed = FailurePenalty(), 0
    ends: list[tuple[float, int, Backend | None]] = [(0.0, number, None) for number in range(30)]
    for number in range(6000):
        now, _, done = heappop(ends)
        if places.count and (freed := places.release_expired_slots(failed, now)):
            bad.in_flight -= freed
            balancer.on_request_end(bad)
        if done is not None:
            done.in_flight -= 1
            balancer.on_request_end(done)
            balancer.observe(done, seconds, now)
        picked = balancer.pick()
        assert picked is not None
        begin(balancer, picked)
        if picked is bad:
            failed += 1
            places.add_failure(failed, now)
            balancer.observe(bad, max(seconds, bad.latency), now)
        heappush(ends, (now + 0.001, number, None) if picked is bad else (now + seconds, number, picked))

    assert failed < 6000 / 3
