"""How errors and dropped streams count against an endpoint, and when it is tried again."""

from math import e, inf, log

import pytest

from balance.records import DROPPING, FAILING, NOW, Figures, endpoint, read, write
from lb.balance.load import (
    BRIEF_STREAM_S,
    DROPS_S,
    FILLING_RUN,
    FILLING_STEP_S,
    FRESH_S,
    GAIN,
    MARK_S,
    PROBE_S_MAX,
    PROBE_TURNS,
    RANDOM_S,
    SAMPLE_S,
    EndpointLoad,
)
from lb.balance.load_figures import FAILING_S, FLOOR_S, FORGET_S, typical_s

REQUEST_S = 0.1
TYPICAL = log(REQUEST_S + FLOOR_S)
SOME_URLS: Figures = {"ERROR_RATE": 0.6, "RATE_BEFORE_RUN": 0.6}  # The next error makes the rate 0.625.
FILLED: Figures = {**FAILING, "DEBT": 4, "RUN": FILLING_RUN}


@pytest.mark.parametrize(
    ("own", "other_rates", "errors", "is_refusal", "extra_s", "load_after"),
    [
        pytest.param({}, [0], 1, False, 0, 1, id="one error is no evidence"),
        pytest.param({}, [0], 2, False, 1.1, 2, id="two errors are a little evidence"),
        pytest.param({}, [0], 6, False, 20, 6, id="only this endpoint fails"),
        pytest.param({}, [], 6, False, 0, 6, id="no other endpoint"),
        pytest.param({}, [0.3], 6, False, 0, 6, id="all fail alike"),
        pytest.param({"ERROR_RATE": 0.6, "RUN": 9}, [0.1], 1, False, 8.45, 1, id="the others fail less"),
        pytest.param({}, [1, 1, 0], 6, False, 20, 6, id="a third of the others work"),
        pytest.param({}, [1, 1, 1, 0], 6, False, 0, 6, id="a quarter of the others work"),
        pytest.param({}, [0], 2, True, 0, 2, id="two missing pages"),
        pytest.param({}, [0], 3, True, 4.12, 3, id="all pages are missing"),
        pytest.param({"RATE_BEFORE_RUN": 0.1}, [0], 4, True, 0, 4, id="a run at the limit of chance"),
        pytest.param(SOME_URLS, [0], 6, True, 0, 6, id="some pages are missing"),
        pytest.param(SOME_URLS, [0], 18, False, 20, 2, id="some pages fail"),
        pytest.param(SOME_URLS, [0], 19, False, 20, 3, id="the remaining pages fail too"),
        pytest.param(SOME_URLS, [0, 0.15], 1, False, 20, 1, id="the others can take over"),
        pytest.param(SOME_URLS, [0, 0.625 / 4], 1, False, 0, 1, id="the others cannot take over"),
    ],
)
def test_errors_outlast_a_request_only_if_the_others_fail_less(
    *, own: Figures, other_rates: list[float], errors: int, is_refusal: bool, extra_s: float, load_after: int
) -> None:
    load = endpoint(own, *({"ERROR_RATE": rate} for rate in other_rates), TYPICAL=TYPICAL)
    assert load.cost(NOW) == 0
    for _ in range(errors):
        load.record_failure(NOW, is_refusal=is_refusal)

    assert load.cost(NOW) == load_after
    assert load.cost(NOW + REQUEST_S + extra_s) == pytest.approx(load_after / e, rel=0.005)


@pytest.mark.parametrize(
    ("rate", "marked_s", "is_random"),
    [(0, 8 * REQUEST_S, False), (0.008, 8 * REQUEST_S, False), (1 / 30, MARK_S, False), (0.04, MARK_S, True)],
)
def test_repeated_errors_are_remembered_and_make_the_turns_random(
    rate: float, marked_s: float, is_random: bool
) -> None:
    load = endpoint({"ERROR_RATE": rate}, {}, TYPICAL=TYPICAL)
    load.record_failure(NOW, is_refusal=True)

    assert read(load, "MARKED_UNTIL") == pytest.approx(NOW + marked_s)
    assert read(load.upstream, "RANDOM_UNTIL") == (NOW + RANDOM_S if is_random else 0)


@pytest.mark.parametrize(("left_s", "expected_s"), [(-1, -1), (-0.5, RANDOM_S), (5, RANDOM_S), (60, 60)])
def test_bad_request_prolongs_only_recent_random_turns(left_s: float, expected_s: float) -> None:
    upstream = endpoint(RANDOM_UNTIL=NOW + left_s).upstream
    upstream.note_bad_request(NOW)

    assert read(upstream, "RANDOM_UNTIL") == NOW + expected_s


def test_errors_can_be_ignored() -> None:
    load = endpoint()
    load.upstream.counts_errors = False
    load.record_failure(NOW)

    assert load.cost(NOW) == 0


@pytest.mark.parametrize(
    ("outcomes", "rate", "run"),
    [
        ("x", GAIN, 1),
        ("x.", GAIN * (1 - GAIN), 0),
        ("..x.", GAIN * (1 - GAIN), 0),
        ("x...", GAIN * (1 - GAIN), 0),  # The last two successes wait for the next sample or error.
        ("x...x", GAIN * (1 - GAIN) ** 4 + GAIN, 1),
    ],
)
def test_error_rate_counts_each_success_once(outcomes: str, rate: float, run: int) -> None:
    load = endpoint()
    for outcome in outcomes:
        if outcome == "x":
            load.record_failure(NOW)
        else:
            load.record_success(NOW, 0.0, NOW)

    assert (read(load, "ERROR_RATE"), read(load, "RUN")) == pytest.approx((rate, run))


@pytest.mark.parametrize(("rate", "is_kept"), [(GAIN / 99, True), (GAIN / 100, False)])
def test_negligible_error_rate_is_dropped(rate: float, is_kept: bool) -> None:
    load = endpoint({"ERROR_RATE": rate})
    load.record_failure(NOW)

    assert (read(load, "ERROR_RATE") > GAIN) is is_kept


@pytest.mark.parametrize(("started", "cost"), [(NOW, 0), (NOW - 1, 1)])
def test_only_a_later_request_suspends_the_errors_of_another_worker(started: float, cost: int) -> None:
    load = endpoint()
    load.record_success(NOW, 0.0, NOW)
    write(load, **FAILING, ERROR_RATE=0.5)
    assert load.cost(NOW) == 1

    load.record_success(started, 0.0, NOW)

    assert load.cost(NOW) == cost


@pytest.mark.parametrize(
    ("typical", "durations", "is_abandoned", "is_error", "is_sample"),
    [
        (TYPICAL, 3, False, False, False),
        (TYPICAL, 4, False, True, True),
        (0, 4, False, False, False),
        (0, 1, True, True, False),
    ],
)
def test_cancellation_counts_only_after_a_long_wait(
    typical: float, durations: int, is_abandoned: bool, is_error: bool, is_sample: bool
) -> None:
    load = endpoint(TYPICAL=typical)
    waited_s = durations * typical_s(load.upstream.words)
    load.record_cancellation(waited_s, 2 * waited_s, is_abandoned=is_abandoned)

    assert read(load, "RUN") == is_error
    assert read(load, "LATENCY") == pytest.approx(log(waited_s + FLOOR_S) if is_sample else 0)


@pytest.mark.parametrize(
    ("record", "is_broken"),
    [
        ({}, False),
        (FAILING, True),
        ({**FAILING, "PASSED_AT": NOW}, False),
        ({**FAILING, "DEBT": 0.26}, True),
        ({**FAILING, "DEBT": 0.25}, False),
        ({**FAILING, "DEBT_S": FAILING_S + 0.5}, False),
        ({"ACTIVE": 1, "ANSWERED_AT": NOW - 7}, False),
        ({"ACTIVE": 1, "ANSWERED_AT": NOW - 7.25}, True),
    ],
)
def test_failing_or_silent_endpoint_is_broken(record: Figures, is_broken: bool) -> None:
    assert endpoint(record, TYPICAL=log(0.5)).is_broken(NOW) is is_broken


@pytest.mark.parametrize(
    ("change", "limit", "is_filled"),
    [
        ({}, 4, True),
        ({}, 5, False),
        ({"DEBT_S": 1}, 1, False),
        ({"RATE_BEFORE_RUN": 0.6}, 1, False),
        ({"RUN": FILLING_RUN - 1}, 1, False),
        ({"RUN": FILLING_RUN + 2, "FAILED_AT": NOW - 3 * FILLING_STEP_S}, 1, True),
        ({"RUN": FILLING_RUN + 1, "FAILED_AT": NOW - 3 * FILLING_STEP_S}, 1, False),
    ],
)
def test_only_a_long_and_recent_run_of_errors_fills_the_limit(
    change: Figures, limit: int, is_filled: bool
) -> None:
    assert endpoint({**FILLED, **change}).is_filled_by_errors(limit, NOW) is is_filled


def test_probe_passes_a_filled_limit_however_often_it_asks() -> None:
    load = endpoint({**FILLED, "SKIPPED": PROBE_TURNS})

    assert [load.is_filled_by_errors(1, now) for now in (NOW, NOW, NOW + FRESH_S)] == [False, False, True]


def turns_until_probe(load: EndpointLoad, now: float = NOW) -> int | None:
    load.cost(now)
    return next((lost for lost in range(40) if not load.try_skip(now)), None)


@pytest.mark.parametrize(
    ("change", "unused_s", "lost"),
    [
        ({"ERROR_RATE": GAIN}, 0, 2),
        ({"ERROR_RATE": 4 * GAIN}, 0, 16),
        ({"DEBT_S": 1}, 0, 8),
        ({"ERROR_RATE": GAIN, "ACTIVE": 1}, 0, None),
        ({"ERROR_RATE": GAIN, "DEBT": 0.5}, 0.75, None),
        ({"DEBT": 3}, 2.75, None),
        ({"DEBT": 3}, 3, PROBE_TURNS),
        ({"DEBT": 50}, PROBE_S_MAX, PROBE_TURNS),
    ],
)
def test_pause_before_a_probe_grows_with_the_errors(
    change: Figures, unused_s: float, lost: int | None
) -> None:
    load = endpoint({**FAILING, "ERROR_RATE": 1, "SELECTED_AT": NOW - unused_s, **change})

    assert turns_until_probe(load) == lost


def test_endpoint_that_was_just_selected_needs_no_probe() -> None:
    load = endpoint(FAILING)
    load.start()

    assert turns_until_probe(load) is None


@pytest.mark.parametrize(
    ("skips", "later_s", "lost"), [(0, 1, None), (3, 1, PROBE_TURNS - 3), (3, PROBE_S_MAX, None)]
)
def test_busy_endpoint_is_probed_only_after_a_tick_in_which_it_lost_every_turn(
    skips: int, later_s: float, lost: int | None
) -> None:
    load = endpoint()
    for _ in range(skips):
        assert load.try_skip(NOW)
    load.on_tick(NOW, should_age=False)

    assert turns_until_probe(load, NOW + later_s) == lost


@pytest.mark.parametrize(
    ("others", "weights", "may_be_dropped", "drops"),
    [
        ([], [], True, False),
        ([3.9], [], True, True),
        ([4], [], True, False),
        ([0, 9], [], True, True),
        ([0, 9], [], False, False),
        ([0, 0, 9], [], False, True),
        ([2], [2, 1], True, False),
        ([7], [1, 2], True, True),
    ],
)
def test_five_brief_streams_are_compared_with_the_others_by_weight(
    others: list[float], weights: list[int], may_be_dropped: bool, drops: bool
) -> None:
    load = endpoint(*({**DROPPING, "BRIEF_STREAMS": count, "BRIEF_AT": NOW} for count in [4.0, *others]))
    for each, weight in zip(load.upstream.peers, weights, strict=False):
        each.weight = float(weight)
    load.record_stream_end(NOW, NOW, may_be_dropped=may_be_dropped)

    assert load.drops_streams(NOW + DROPS_S - 1) is drops
    assert not load.drops_streams(NOW + DROPS_S)


@pytest.mark.parametrize(
    ("open_s", "is_watched", "count"),
    [(BRIEF_STREAM_S, True, 1 / e + 1), (BRIEF_STREAM_S + 1, True, 1), (1, False, 1)],
)
def test_only_a_brief_stream_adds_to_the_fading_count(open_s: float, is_watched: bool, count: float) -> None:
    load = endpoint({"BRIEF_STREAMS": 1, "BRIEF_AT": NOW - FORGET_S})
    load.upstream.set_watched(is_watched)
    load.record_stream_end(NOW - open_s, NOW, may_be_dropped=True)

    assert read(load, "BRIEF_STREAMS") == pytest.approx(count)


@pytest.mark.parametrize(("later_s", "drops"), [(0, False), (SAMPLE_S, True)])
def test_streams_are_compared_once_per_interval(later_s: float, drops: bool) -> None:
    load = endpoint({}, {"BRIEF_STREAMS": 1, "BRIEF_AT": NOW})
    for now in (NOW, NOW + later_s):
        load.record_stream_end(NOW, now, may_be_dropped=True)

    assert load.drops_streams(NOW + 1) is drops


@pytest.mark.parametrize(
    ("drops_until", "requests_of_due", "is_stream", "expected"),
    [(0, 0, True, False), (inf, 1, True, True), (inf, 0, False, True), (inf, 1, False, False)],
)
def test_endpoint_that_drops_streams_takes_only_requests_from_a_busier_one(
    drops_until: float, requests_of_due: int, is_stream: bool, expected: bool
) -> None:
    load, due = endpoint({"DROPS_UNTIL": drops_until}, {"ACTIVE": requests_of_due}).upstream.peers

    assert load.only_looks_idle(due, NOW, is_stream=is_stream) is expected


@pytest.mark.parametrize(
    ("run", "run_of_due", "unused_s", "expected"),
    [(3, 0, 0, True), (2, 9, 29.9, False), (1, 0, 30, True), (0, 1, 30, True), (0, 0, 30, False)],
)
def test_errors_do_not_keep_a_busier_endpoint_unused(
    run: int, run_of_due: int, unused_s: float, expected: bool
) -> None:
    load, due = endpoint({"RUN": run}, {"RUN": run_of_due, "SELECTED_AT": NOW - unused_s}).upstream.peers

    assert load.only_looks_idle(due, NOW, is_stream=False) is expected


def test_long_unused_endpoint_is_due_only_one_request() -> None:
    load, due = endpoint({}, {"RUN": 1}).upstream.peers
    due.start()

    assert not load.only_looks_idle(due, NOW, is_stream=False)
