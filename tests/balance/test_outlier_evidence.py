"""The comparison of endpoints, on simulated traffic."""

import random
from collections.abc import Callable

import pytest

from lb.balance import outlier_evidence as evidence
from lb.balance.record_table import RECORD_WORDS

ERRORS = 5


def first_outlier(
    size: int, fails: Callable[[int, int], bool], *, interval_s: float = 0.01, requests: int = 2000
) -> tuple[int, int] | None:
    """Send requests in turn, which fail if `fails(request, endpoint)`. Return the outlier and its run."""
    pool = [[0.0] * RECORD_WORDS for _ in range(size)]
    rng = random.Random(3)
    for number in range(requests):
        index, now = number % size, 100 + number * interval_s
        for suspect in range(size):
            if evidence.is_spot_check_due(pool[suspect], pool[index], ERRORS, now, rng):
                index = suspect
                pool[index][evidence.CHECKED_AT] = now
                break
        if not fails(number, index):
            evidence.record_success(pool[index], now)
            continue
        run = evidence.record_failure(pool[index], now)
        if evidence.is_outlier(pool[index], pool[:index] + pool[index + 1 :], ERRORS, now, timed_out=False):
            return index, run
    return None


@pytest.mark.parametrize("interval_s", [0.0001, 3600.0])
@pytest.mark.parametrize("size", [2, 4, 16])
def test_broken_endpoint_is_found_at_any_rate(size: int, interval_s: float) -> None:
    assert first_outlier(size, lambda _, index: index == 1, interval_s=interval_s) in {
        (1, ERRORS),
        (1, ERRORS + 1),
    }


def test_broken_majority_is_found() -> None:
    found = first_outlier(4, lambda _, index: index > 0, requests=40)

    assert found is not None
    assert found[0] > 0


def test_broken_endpoint_is_found_although_a_page_fails_everywhere() -> None:
    rng = random.Random(1)

    found = first_outlier(4, lambda number, index: (index == 1 and number > 500) or rng.random() < 0.2)

    assert found is not None
    assert found[0] == 1
    assert ERRORS < found[1] < 50


@pytest.mark.parametrize("fraction", [0.05, 0.3, 0.5, 0.9, 1.0])
@pytest.mark.parametrize("size", [2, 4])
def test_page_that_fails_everywhere_makes_no_outlier(size: int, fraction: float) -> None:
    rng = random.Random(2)

    assert first_outlier(size, lambda *_: rng.random() < fraction, requests=5000) is None


@pytest.mark.parametrize(
    "pattern", ["x.", "x...", "xx..", "xxx.", "." * 200 + "x" * 30, "x...x..." + "x" * 40]
)
@pytest.mark.parametrize("size", [2, 4])
def test_failures_in_step_with_the_turns_make_no_outlier(size: int, pattern: str) -> None:
    assert first_outlier(size, lambda number, _: pattern[number % len(pattern)] == "x") is None


def test_timeouts_do_not_wait_for_that_of_the_spot_check() -> None:
    suspect, witness = [0.0] * RECORD_WORDS, [0.0] * RECORD_WORDS
    for _ in range(ERRORS):
        evidence.record_failure(suspect, 1.0)
    evidence.record_success(witness, 60.0)
    suspect[evidence.CHECKED_AT] = 61.0

    assert not evidence.is_outlier(suspect, [witness], ERRORS, 62.0, timed_out=True)
    assert not evidence.is_outlier(suspect, [witness], ERRORS, 64.0, timed_out=False)
    assert evidence.is_outlier(suspect, [witness], ERRORS, 64.0, timed_out=True)


@pytest.mark.parametrize("is_broken", [False, True])
def test_random_checks_confirm_only_a_fault_of_the_endpoint(is_broken: bool) -> None:
    """The client knows which requests take part. Unless the endpoint is broken, it makes those fail."""
    checks, now, scores = evidence.RandomChecks(random.Random(4)), 100.0, set()
    for _ in range(300):
        suspect, witness = [0.0] * RECORD_WORDS, [0.0] * RECORD_WORDS
        suspect[evidence.SCORE] = evidence.SCORE_START
        evidence.record_success(witness, now)
        while checks.is_draw_due(suspect, witness, now := now + 1):
            endpoint = suspect if checks.draw(suspect, now) else witness
            if endpoint is suspect or not is_broken:
                checks.record_failure(endpoint, now)
        scores.add(suspect[evidence.SCORE])

    assert scores == {evidence.SCORE_CONFIRMED if is_broken else evidence.SCORE_CLEARED}
