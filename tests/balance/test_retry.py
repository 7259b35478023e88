"""When a failed attempt may be retried (RFC 9110, 9.2.2), and the retry budget."""

import pytest

from lb.balance.retry import (
    BURST_INTERVAL_S,
    RETRIES_MIN,
    Failure,
    RetryBudget,
    RetryDecision,
    decide_retry,
    ends_affinity,
    is_safe_to_retry,
    without_connect_failures,
)

UNSENT = (
    Failure.REFUSED,
    Failure.CONNECT_TIMEOUT,
    Failure.DNS,
    Failure.TLS,
    Failure.LIMITED,
    Failure.UNPROCESSED,
)
LOST = (Failure.STALE, Failure.RESET, Failure.CLOSED, Failure.STREAM, Failure.STATUS)
NEVER = (Failure.TIMEOUT, Failure.BAD_RESPONSE, Failure.DEADLINE)


@pytest.mark.parametrize("failure", Failure)
@pytest.mark.parametrize("wrote", [False, True])
@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("replayable", [False, True])
@pytest.mark.parametrize("begun", [False, True])
def test_retry_decision_for_every_case(
    failure: Failure, wrote: bool, idempotent: bool, replayable: bool, begun: bool
) -> None:
    allowed = is_safe_to_retry(
        failure, wrote=wrote, idempotent=idempotent, replayable=replayable, responded=begun
    )

    if begun or not replayable or failure in NEVER:
        assert not allowed
    elif failure in UNSENT or not wrote:
        assert allowed
    else:
        assert failure in LOST
        assert allowed == idempotent


def retries(budget: RetryBudget, active: int, now: float) -> int:
    """Count the retries that the budget allows at `now`."""
    allowed = 0
    while budget.allows_retry(active, now):
        budget.acquire()
        allowed += 1
    return allowed


def test_budget_is_a_fraction_with_a_minimum() -> None:
    budget = RetryBudget(0.2)
    retries(budget, 1, 0.0)
    budget.retrying = 0

    assert retries(budget, 100, 1.0) == 20
    budget.retrying = 0
    assert retries(budget, 5, 1.0) == RETRIES_MIN


def test_all_in_flight_requests_may_be_retried_once_per_period() -> None:
    budget = RetryBudget(0.2)

    assert retries(budget, 100, 0.0) == 100
    assert retries(budget, 100, BURST_INTERVAL_S - 1) == 0
    assert retries(budget, 100, BURST_INTERVAL_S) == 100


@pytest.mark.parametrize(
    ("ends", "attempts", "decision"),
    [
        (["backend_refused"], 2, RetryDecision.YES),
        (["backend_refused"], 1, RetryDecision.ELSEWHERE),
        (["backend_refused", "backend_refused"], 2, RetryDecision.ELSEWHERE),
        (["backend_refused"] * 16, 2, RetryDecision.NO),
        (["backend_reset", "backend_reset"], 2, RetryDecision.NO),
        (["backend_stale"], 1, RetryDecision.FREE),
        (["backend_refused", "backend_stale"], 2, RetryDecision.FREE),
        (["backend_stale", "backend_stale"], 2, RetryDecision.YES),
        (["backend_stale", "backend_refused"], 2, RetryDecision.YES),
        (["backend_stale", "backend_reset", "backend_reset"], 2, RetryDecision.NO),
        (["backend_unprocessed"] * 15, 1, RetryDecision.FREE),
        (["backend_unprocessed"] * 16, 1, RetryDecision.NO),
        (["backend_timeout"], 9, RetryDecision.NO),
    ],
)
def test_attempts_are_counted_but_one_stale_connection_is_free(
    ends: list[str], attempts: int, decision: RetryDecision
) -> None:
    failure = Failure(ends[-1])

    got = decide_retry(
        failure, ends, attempts, wrote=False, idempotent=True, replayable=True, responded=False
    )

    assert got is decision


def test_affinity_ends_unless_only_a_connection_has_failed() -> None:
    routine = {Failure.STALE, Failure.UNPROCESSED, Failure.LIMITED}
    unreachable = {Failure.REFUSED, Failure.CONNECT_TIMEOUT, Failure.DNS, Failure.TLS}
    configured = {Failure.STATUS, Failure.TIMEOUT}

    assert {each for each in Failure if ends_affinity(each, wrote=False)} == set(Failure) - routine
    assert {each for each in Failure if ends_affinity(each, wrote=True)} == unreachable | configured


def test_failed_connections_are_no_attempts_for_a_waiting_request() -> None:
    outcomes = ["backend_refused", "backend_reset", "backend_connect_timeout"]

    assert without_connect_failures(outcomes) == ["backend_reset"]


def test_new_budget_allows_the_minimum_without_a_burst() -> None:
    budget = RetryBudget(0.2)
    for _ in range(RETRIES_MIN):
        assert budget.is_below_ratio(1)
        budget.acquire()

    assert not budget.is_below_ratio(1)
