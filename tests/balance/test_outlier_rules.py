"""Each rule for the evidence against an endpoint, on records that are set by hand."""

import pytest

from balance.records import NOW, Draws, Figures
from lb.balance import outlier_evidence as evidence
from lb.balance.outlier_evidence import (
    CHECK_LOST_S,
    CHECK_OVERDUE_S,
    DRAWS_MAX,
    RANDOM_CHECK_SHARE,
    RATE_MIN,
    SCORE_CLEARED,
    SCORE_CONFIRMED,
    SCORE_START,
    RandomChecks,
)
from lb.balance.record_table import RECORD_WORDS

ERRORS = 5
HALF_FAIL: Figures = {"FAILURE_RATE": 0.5}  # A significant run is then 27 failures, with 13 spot checks.
CHECK_FAILED: Figures = {"CHECKED_AT": NOW - 1, "FAILED_CHECK_AT": NOW - 1}


def record(changes: Figures | None = None, **values: float) -> list[float]:
    """Return a record with the given words, which are named as in `outlier_evidence`."""
    words = [0.0] * RECORD_WORDS
    for name, value in {**values, **(changes or {})}.items():
        words[getattr(evidence, name)] = float(value)
    return words


@pytest.mark.parametrize("word", [evidence.ALL_FAILURES, evidence.CONNECT_FAILURES, evidence.UNEXPLAINED])
def test_success_ends_any_run_of_failures(word: int) -> None:
    words = record()
    assert [evidence.count(words, word) for _ in range(2)] == [1, 2]

    evidence.record_success(words, NOW)
    assert words == record(SUCCEEDED_AT=NOW)


def test_failure_rate_rises_faster_than_it_falls() -> None:
    words = record(SUCCEEDED_AT=NOW - 2, CHECKED_AT=NOW - 1)
    assert [evidence.record_failure(words, started) for started in (NOW - 3, NOW - 1)] == [1, 2]
    assert words == record(
        CHECK_FAILED, SUCCEEDED_AT=NOW - 2, SINCE=NOW - 2, FAILURES=2, FAILED_CHECKS=1, FAILURE_RATE=7 / 16
    )

    evidence.record_success(words, NOW - 9)
    assert words == record(SUCCEEDED_AT=NOW - 2, FAILURE_RATE=7 / 16 * 15 / 16)


def test_recovery_clears_the_evidence() -> None:
    words = record(FAILURES=9, SCORE=SCORE_CONFIRMED, FAILURE_RATE=1)
    evidence.reset_evidence(words, NOW)

    assert words == record(SUCCEEDED_AT=NOW)


@pytest.mark.parametrize(
    ("rate", "others", "expected"),
    [
        (1, [], False),
        (RATE_MIN, [0.0], False),
        (0.4, [0.1], False),
        (0.42, [0.1], True),
        (0.5, [0.0, 0.5], True),
        (0.5, [0.0, 0.5, 0.5], False),
    ],
)
def test_endpoint_stands_out_if_it_fails_far_more_than_the_median(
    rate: float, others: list[float], expected: bool
) -> None:
    assert evidence.fails_more(record(FAILURE_RATE=rate), others) is expected


@pytest.mark.parametrize(
    ("rate", "errors", "run"), [(RATE_MIN, 1, 1), (0.02, 1, 3), (0.02, 5, 5), (0.5, 5, 27), (0.9, 5, 875)]
)
def test_significant_run_grows_with_the_usual_failure_rate(rate: float, errors: int, run: int) -> None:
    assert evidence.significant_run(rate, errors) == run


@pytest.mark.parametrize(
    ("suspect", "witness", "draw", "is_due"),
    [
        ({}, {}, 0.0, True),
        ({"FAILURES": 1}, {}, 0.0, False),
        ({"FAILURES": 1, **CHECK_FAILED}, {}, 0.0, True),
        ({"CHECKED_AT": NOW - 1}, {}, 0.0, False),
        ({"CHECKED_AT": NOW - CHECK_LOST_S}, {}, 0.0, True),
        ({"SINCE": NOW}, {}, 0.0, False),
        (CHECK_FAILED, {"SUCCEEDED_AT": NOW - 1}, 0.0, False),
        ({"FAILURES": ERRORS, "FAILED_CHECKS": 1}, {}, 0.0, True),
        ({"FAILURES": ERRORS, "FAILED_CHECKS": 2}, {}, 0.0, False),
        ({"FAILURES": 13}, HALF_FAIL, 0.5, True),
        ({"FAILURES": 13}, HALF_FAIL, 0.4, False),
        ({"FAILURES": 12}, HALF_FAIL, 0.5, False),
    ],
)
def test_when_a_spot_check_is_due(suspect: Figures, witness: Figures, draw: float, is_due: bool) -> None:
    records = record(suspect, FAILURES=2), record(witness, SUCCEEDED_AT=NOW)

    assert evidence.is_spot_check_due(*records, ERRORS, NOW, Draws(draw)) is is_due


@pytest.mark.parametrize(
    ("suspect", "witness", "expected"),
    [
        ({"FAILED_CHECKS": 2}, {}, True),
        ({"FAILED_CHECKS": 1}, {}, False),
        ({"FAILED_CHECKS": 2, "FAILURES": ERRORS - 1}, {}, False),
        ({"FAILED_CHECKS": 2, "SINCE": NOW}, {}, False),
        ({"FAILED_CHECKS": 13, "FAILURES": 27}, HALF_FAIL, True),
        ({"FAILED_CHECKS": 12, "FAILURES": 27}, HALF_FAIL, False),
        ({"CHECKED_AT": NOW - CHECK_OVERDUE_S}, {}, False),
        ({"CHECKED_AT": 1}, {}, True),
    ],
)
def test_outlier_needs_a_run_a_witness_and_spot_checks(
    suspect: Figures, witness: Figures, expected: bool
) -> None:
    peers = [record(witness, SUCCEEDED_AT=NOW)] * 2

    assert (
        evidence.is_outlier(record(suspect, FAILURES=ERRORS), peers, ERRORS, NOW, timed_out=True) is expected
    )


@pytest.mark.parametrize(
    ("suspect", "witness", "is_due"),
    [
        (CHECK_FAILED, {}, True),
        ({"CHECKED_AT": NOW - 1}, {}, False),
        ({"CHECKED_AT": NOW - CHECK_OVERDUE_S}, {}, True),
        ({}, {"FAILURES": 1}, False),
        (CHECK_FAILED, {"SUCCEEDED_AT": NOW - 1}, False),
        ({"SCORE": SCORE_CLEARED}, {}, False),
        ({"SCORE": SCORE_CONFIRMED}, {}, False),
    ],
)
def test_when_a_random_check_is_due(suspect: Figures, witness: Figures, is_due: bool) -> None:
    records = record(suspect, SCORE=SCORE_START), record(witness, SUCCEEDED_AT=NOW)

    assert RandomChecks(Draws()).is_draw_due(*records, NOW) is is_due


@pytest.mark.parametrize(("draw", "goes_to_suspect"), [(0.0, True), (RANDOM_CHECK_SHARE, False)])
def test_only_one_of_simultaneous_requests_is_drawn(draw: float, goes_to_suspect: bool) -> None:
    checks, suspect = RandomChecks(Draws(draw)), record(SCORE=SCORE_START)

    assert checks.draw(suspect, NOW) is goes_to_suspect
    assert not checks.is_draw_due(suspect, record(SUCCEEDED_AT=NOW), NOW)


@pytest.mark.parametrize(
    ("score", "draws", "points"),
    [(SCORE_START, DRAWS_MAX, 1), (SCORE_START, DRAWS_MAX + 1, 0), (SCORE_CLEARED, 1, 0)],
)
def test_failure_scores_only_for_a_remembered_draw_and_an_undecided_suspect(
    score: float, draws: int, points: int
) -> None:
    checks, suspect = RandomChecks(Draws(0.0)), record(SCORE=score)
    for number in range(draws):
        checks.draw(suspect, NOW + number)
    checks.record_failure(suspect, NOW)

    assert suspect == record(SCORE=score + points)


def test_success_of_a_healthy_endpoint_writes_only_one_shared_word() -> None:
    words = {evidence.SUCCEEDED_AT: 0.0, evidence.FAILURE_RATE: 0.0}
    evidence.record_success(words, NOW)

    assert words == {evidence.SUCCEEDED_AT: NOW, evidence.FAILURE_RATE: 0.0}
