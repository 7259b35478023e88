"""The meaning of an attempt, and the invariants of the counts of attempts."""

import random

import pytest

from balance.simulation import Attempt, Instance
from lb.balance.attempts import Affinity, classify_affinity, record_outcome
from lb.balance.failure_attribution import Fault
from lb.balance.load import UNPUBLISHED_MAX
from lb.balance.load_figures import ACTIVE, LASTING, RUN
from lb.proxy.sockets.deadlines import TICK_S


@pytest.mark.parametrize(
    ("preferred", "connection", "keyed", "expected"),
    [
        (False, False, False, Affinity.NONE),
        (False, False, True, Affinity.KEY),
        (True, False, True, Affinity.SESSION),
        (False, True, False, Affinity.CONNECTION),
        (True, True, True, Affinity.CONNECTION),
    ],
)
def test_strongest_affinity_applies(
    preferred: bool, connection: bool, keyed: bool, expected: Affinity
) -> None:
    assert (
        classify_affinity(has_preferred=preferred, has_pinned_connection=connection, is_keyed=keyed)
        is expected
    )


@pytest.mark.parametrize(
    ("fault", "status", "has_succeeded", "errors"),
    [
        (Fault.SUCCESS, 399, True, 0),
        (Fault.SUCCESS, 400, False, 1),
        (Fault.REQUEST, 429, False, 1),
        (Fault.BACKEND, 0, False, 1),
        (Fault.NEUTRAL, 408, False, 0),
    ],
)
def test_outcome_reaches_the_load_record(fault: Fault, status: int, has_succeeded: bool, errors: int) -> None:
    instance = Instance([1, 1])
    load, now = instance.workers[0].load.peers[0], instance.clock.now

    assert record_outcome(load, fault, status, now - 0.1, 0.1, now) is has_succeeded
    assert load.words[RUN] == errors


@pytest.mark.parametrize("seed", range(5))
def test_counts_keep_their_invariants(seed: int) -> None:
    instance, rng = Instance([1, 1], workers=2, seed=seed), random.Random(seed)
    loads = [each for worker in instance.workers for each in worker.load.peers]
    attempts: list[Attempt] = []
    for _ in range(1000):
        if attempts and rng.random() < 0.48:
            attempts.pop(rng.randrange(len(attempts))).end(rng.choice([200, 200, 404, 500, 499, 0]))
        else:
            attempts.append(instance.start())
            if rng.random() < 0.2:
                attempts[-1].set_aside()
        pause_s = 2 * TICK_S if rng.random() < 0.03 else 0.00005
        instance.clock.advance(pause_s)

        for load in loads:
            assert load._active + load._lasting == sum(each._load is load for each in attempts)
            assert load._lasting >= 0
            assert 0 <= load._young <= load._active
            assert abs(load._published - load._active) <= UNPUBLISHED_MAX
        if pause_s > TICK_S:
            assert sum(each.words[ACTIVE] + each.words[LASTING] for each in loads[:2]) == len(attempts)
