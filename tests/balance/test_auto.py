"""The rules of `auto`, with several workers on a simulated clock. The first backend is the odd one."""

from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest
from balancing.scenarios import FOREVER, Outcome

from balance.simulation import Attempt, Instance
from lb.balance.auto import STREAM_KEY
from lb.balance.load_figures import SKIPPED, TOLERANCE, is_failing, is_silent, slowness
from lb.balance.record_table import Words

GOOD = Outcome(0.05)
FAILING = Outcome(0.001, 500)
SLOW = Outcome(0.8)
HUNG = Outcome(FOREVER)


def first_is(odd: Outcome, usual: Outcome = GOOD) -> Callable[[int], Outcome]:
    return lambda index: usual if index else odd


def warmed_up(count: int, policy: str = "auto", usual: Outcome = GOOD) -> Instance:
    instance = Instance([1] * count, policy)
    instance.share_of_first(first_is(usual, usual), rate=20, seconds=5)
    return instance


def in_sequence(instance: Instance, count: int, outcome: Outcome = GOOD) -> list[int]:
    served = []
    for _ in range(count):
        served.append(instance.send(lambda _: outcome))
        instance.clock.advance(outcome.seconds + 0.001)
    return served


def diagnose(endpoint: Words, upstream: Words, now: float) -> str:
    if is_failing(endpoint, upstream, now):
        return "failing"
    if endpoint[SKIPPED] and is_silent(endpoint, upstream, now):
        return "silent"
    return "slow" if slowness(endpoint, now) > TOLERANCE else ""


def reasons(instance: Instance) -> list[str]:
    load = instance.workers[0].load
    return [diagnose(each.words, load.words, instance.clock.now) for each in load.peers]


def open_stream(instance: Instance) -> Attempt:
    attempt = instance.start(STREAM_KEY)
    attempt.set_aside()
    return attempt


@pytest.mark.parametrize("weights", [(1, 1), (1, 1, 1), (8, 1, 1), (3, 2), (1, 2, 3) * 12], ids=str)
def test_sequential_requests_alternate_by_weight_across_workers(weights: tuple[int, ...]) -> None:
    cycle = sum(weights)

    served = in_sequence(Instance(weights, workers=8), 5 * cycle)

    assert Counter(served[:cycle]) == dict(enumerate(weights))
    assert served == served[:cycle] * 5


def test_sequential_requests_alternate_although_all_return_404() -> None:
    served = in_sequence(Instance([1] * 3), 60, Outcome(0.005, 404))

    assert served == served[:3] * 20


def test_sequential_requests_alternate_again_soon_after_a_busy_period() -> None:
    instance = Instance([1] * 3)
    instance.share_of_first(lambda _: Outcome(instance.rng.uniform(0.01, 0.09)), 200, 2)
    instance.clock.advance(0.6)

    served = in_sequence(instance, 30)

    assert served == served[:3] * 10


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("pause_s", [4, 60])
@pytest.mark.parametrize(("slow_s", "visits"), [(1.5, 9), (0.4, 19)])
def test_slow_page_of_an_idle_site_does_not_stay_on_one_backend(
    count: int, pause_s: int, slow_s: float, visits: int
) -> None:
    instance = warmed_up(count)
    served = []
    for _ in range(visits):
        instance.clock.advance(pause_s)
        in_sequence(instance, count - 1)
        served += in_sequence(instance, 1, Outcome(slow_s))

    assert len(set(served)) > 1


def test_one_error_costs_no_turn() -> None:
    instance = warmed_up(3)
    instance.clock.advance(10)

    served = in_sequence(instance, 1, FAILING) + in_sequence(instance, 29)

    assert served == served[:3] * 10


def test_a_request_that_is_just_ending_does_not_upset_the_weights() -> None:
    """A client can send its next request to another worker before the first has counted the end."""
    instance = Instance([3, 2])
    attempts = [instance.start()]
    for _ in range(49):
        instance.clock.advance(0.005)
        attempts.append(instance.start())
        attempts[-2].end()

    served = [each.index for each in attempts]
    assert served == served[:5] * 10


def test_weights_hold_for_concurrent_requests() -> None:
    assert Instance([8, 1, 1]).share_of_first(first_is(GOOD), 100, 20) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize("rate", [10, 80])
@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize(("odd", "reason"), [(FAILING, "failing"), (SLOW, "slow"), (HUNG, "silent")])
def test_a_backend_is_avoided_and_returns_after_it_recovers(
    odd: Outcome, reason: str, count: int, rate: int
) -> None:
    instance = warmed_up(count)
    instance.share_of_first(first_is(odd), rate, 10)

    assert instance.share_of_first(first_is(odd), rate, 10) < 0.4
    assert reasons(instance) == [reason] + [""] * (count - 1)

    instance.share_of_first(first_is(GOOD), rate, 10)
    assert instance.share_of_first(first_is(GOOD), rate, 10) > 0.8
    assert not any(reasons(instance))


def test_a_failing_backend_is_avoided_although_requests_are_seconds_apart() -> None:
    instance, served = Instance([1] * 3), []
    for _ in range(120):
        served.append(instance.send(first_is(FAILING)))
        instance.clock.advance(2.5)

    assert served[30:].count(0) < 15, "round robin would give it 30"


def test_a_slow_backend_is_avoided_although_requests_never_overlap() -> None:
    instance, served = warmed_up(2), []
    for _ in range(300):
        served.append(instance.send(first_is(SLOW)))
        instance.clock.advance((GOOD if served[-1] else SLOW).seconds)

    assert served.count(0) < 60


def test_a_hung_backend_is_avoided_although_clients_give_up_early() -> None:
    instance = warmed_up(4)

    instance.share_of_first(first_is(Outcome(0.5, 499)), 80, 10)

    assert reasons(instance) == ["failing", "", "", ""]


@pytest.mark.parametrize("policy", ["auto", "least_requests", "two_choices", "peak_ewma"])
@pytest.mark.parametrize("seconds", [0.02, 0.5, 10.0])
def test_a_backend_that_fails_at_once_does_not_look_idle(policy: str, seconds: float) -> None:
    respond = first_is(FAILING, Outcome(seconds))

    assert Instance([1] * 3, policy).share_of_first(respond, 30 / seconds, 30 * seconds) < 0.7


def test_a_backend_that_fails_half_of_its_requests_is_avoided() -> None:
    instance = warmed_up(4)

    def respond(index: int) -> Outcome:
        return GOOD if index or instance.rng.random() < 0.5 else FAILING

    assert instance.share_of_first(respond, 40, 20) < 0.3


def test_the_only_working_backend_gets_the_traffic() -> None:
    assert warmed_up(4).share_of_first(first_is(GOOD, FAILING), 80, 20) > 3.7


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize("usual", [Outcome(0.03), Outcome(0.3)], ids=str)
def test_a_backend_that_becomes_far_faster_gains_nothing(count: int, usual: Outcome) -> None:
    instance = warmed_up(count, usual=usual)

    assert 0.8 < instance.share_of_first(first_is(Outcome(0.001), usual), 60, 40) < 1.08
    assert not any(reasons(instance))


def test_random_turns_leave_a_doubtful_backend_below_its_share() -> None:
    instance = warmed_up(4)
    instance.share_of_first(first_is(Outcome(0.001)), 60, 5)
    worker, now = instance.workers[0], instance.clock.now
    worker.load.randomise_turns(now)

    picked = [worker.balancer.pick((), b"", now) for _ in range(20_000)]

    assert 4400 < picked.count(worker.endpoints[0]) < 4800


def test_one_of_many_backends_that_was_always_far_faster_gains_nothing() -> None:
    assert Instance([1] * 4).share_of_first(first_is(Outcome(0.001), Outcome(0.2)), 60, 30) < 1.15


def test_one_of_two_backends_that_was_always_slower_loses_traffic() -> None:
    assert Instance([1, 1]).share_of_first(first_is(SLOW), 40, 20) < 0.3


@pytest.mark.parametrize("odd", [FAILING, HUNG, SLOW], ids=str)
def test_a_far_faster_backend_takes_over_from_a_broken_one(odd: Outcome) -> None:
    instance = warmed_up(2)
    instance.share_of_first(first_is(GOOD, Outcome(0.001)), 40, 5)

    assert instance.share_of_first(first_is(odd, Outcome(0.001)), 40, 20) < 0.3


def test_streams_are_spread_although_they_alternate_with_pages() -> None:
    instance, streams = Instance([1, 1]), []
    for _ in range(20):
        in_sequence(instance, 1)
        streams.append(open_stream(instance).index)

    assert streams.count(0) == 10


def test_a_restarted_backend_gets_the_new_streams_but_only_its_share_of_requests() -> None:
    instance = warmed_up(3)
    instance.clock.advance(1)
    for stream in [open_stream(instance) for _ in range(60)]:
        if stream.index == 0:
            stream.end()

    assert instance.share_of_first(first_is(GOOD), 60, 5) == pytest.approx(1, abs=0.15)
    instance.clock.advance(1)
    assert [open_stream(instance).index for _ in range(20)] == [0] * 20


@pytest.mark.parametrize("policy", ["auto", "least_requests", "two_choices", "peak_ewma"])
@pytest.mark.parametrize(("count", "dropping"), [(2, 1), (4, 1), (3, 2)])
@pytest.mark.parametrize(("lifetime_s", "pause_s"), [(0.001, 0.03), (3.0, 8.0)])
def test_a_backend_that_drops_streams_gets_only_its_own_turns(
    policy: str, count: int, dropping: int, lifetime_s: float, pause_s: float
) -> None:
    instance, dropped = Instance([1] * count, policy, workers=2), 0
    for _ in range(60):
        stream = open_stream(instance)
        if stream.index < dropping:
            dropped += 1
            instance.clock.call_later(lifetime_s, stream.close_stream)
        instance.clock.advance(pause_s)

    assert dropped / 60 < dropping / count + 0.15


@pytest.mark.parametrize("policy", ["auto", "least_requests"])
@pytest.mark.parametrize("timeout_s", [30, 127])
def test_clients_leave_a_backend_that_drops_streams_after_a_timeout(policy: str, timeout_s: int) -> None:
    instance = Instance([1] * 3, policy, workers=2)
    dropped = [each for each in [open_stream(instance) for _ in range(45)] if each.index == 0]
    instance.clock.advance(timeout_s)
    for stream in dropped:
        stream.close_stream()

    assert [open_stream(instance).index for _ in dropped].count(0) <= len(dropped) / 2


@pytest.mark.parametrize("policy", ["least_requests", "two_choices", "peak_ewma"])
def test_pages_avoid_a_hung_backend_although_the_others_had_brief_streams(policy: str) -> None:
    instance = Instance([1] * 3, policy)
    for stream in [open_stream(instance) for _ in range(9)]:
        if stream.index:
            stream.close_stream()

    assert instance.share_of_first(first_is(HUNG), 20, 10) < 0.3


def test_least_requests_avoids_a_slow_backend_although_all_connections_are_brief() -> None:
    instance, served = Instance([1] * 3, "least_requests"), []
    for _ in range(600):
        stream = open_stream(instance)
        served.append(stream.index)
        instance.clock.call_later(0.05 if stream.index else 2.0, partial(stream.close_stream, by_client=True))
        instance.clock.advance(0.02)

    assert served.count(0) < 60


@pytest.mark.parametrize("count", [2, 3])
def test_the_only_working_backend_keeps_its_turns_although_it_closes_its_connections(count: int) -> None:
    # One slow backend among fast ones has the same timings, so a rule that avoids it would lock clients out.
    instance, served = Instance([1] * count, "least_requests"), []
    for _ in range(400):
        stream = open_stream(instance)
        served.append(stream.index)
        instance.clock.call_later(0.001 if stream.index else 4.0, stream.close_stream)
        instance.clock.advance(0.05)

    assert served.count(0) > 0.75 * 400 / count


@pytest.mark.parametrize("odd", [FAILING, HUNG], ids=str)
def test_a_broken_backend_attracts_no_streams(odd: Outcome) -> None:
    instance, lost = Instance([1] * 3), 0
    for _ in range(300):
        attempt = instance.start(STREAM_KEY)
        if attempt.index:
            attempt.set_aside()
        else:
            lost += 1
            instance.clock.call_later(odd.seconds, partial(attempt.end, odd.status))
        instance.clock.advance(0.02)

    assert lost < 10


@pytest.mark.parametrize("patience_s", [0.25, 1.0, 2.5])
def test_a_hung_backend_is_avoided_although_its_only_client_gives_up_early(patience_s: float) -> None:
    instance, outcome, lost = warmed_up(3), first_is(Outcome(patience_s, 499)), 0
    for _ in range(150):
        index = instance.send(outcome)
        lost += index == 0
        instance.clock.advance(outcome(index).seconds + 0.001)

    assert lost <= 9


ATTACKS = [FAILING, Outcome(0.3), Outcome(1.0), Outcome(30.0), Outcome(1.0, 499), Outcome(4.0, 0)]


@pytest.mark.parametrize("bad", [FAILING, SLOW], ids=str)
def test_pinned_requests_do_not_steer_other_clients(bad: Outcome) -> None:
    instance = warmed_up(3)
    worker = instance.workers[0]

    def attack() -> None:
        attempt = Attempt(worker, worker.endpoints[0])
        attempt.set_aside(was_selected=False)
        instance.clock.call_later(bad.seconds, partial(attempt.end, bad.status))
        instance.clock.call_later(0.02, attack)

    attack()

    assert instance.share_of_first(first_is(GOOD), 20, 20) > 0.85


@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize("bad", ATTACKS, ids=str)
def test_requests_timed_to_a_turn_do_not_steer_other_clients(bad: Outcome, count: int) -> None:
    """The attacker sends quick requests until the last backend responds, and then a bad one."""
    quick = Outcome(0.002)
    instance = warmed_up(count, usual=quick)
    instance.clock.advance(10)

    def attack(outcome: Outcome) -> None:
        is_next = instance.send(lambda _: outcome) == count - 1 and outcome is quick
        instance.clock.call_later(outcome.seconds + 0.01, partial(attack, bad if is_next else quick))

    attack(quick)

    assert instance.share_of_first(first_is(quick, quick), 20, 60) > 0.8


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("count", [2, 4])
def test_a_burst_of_timed_errors_starves_no_backend_afterwards(count: int, seed: int) -> None:
    instance, quick = Instance([1] * count, seed=seed), Outcome(0.002)
    for _ in range(30 * count):
        if in_sequence(instance, 1, quick) == [count - 1]:
            in_sequence(instance, 1, FAILING)

    served = in_sequence(instance, 50 * count, quick)

    assert min(map(served.count, range(count))) > 25
