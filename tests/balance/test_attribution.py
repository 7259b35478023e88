"""Attributing each status, reset, close and timeout to the backend, the request or neither."""

from typing import Any

import pytest

from lb.balance.failure_attribution import LOWEST_STATUS, Fault, classify_outcome, classify_stream_reset
from lb.balance.retry import Failure
from lb.http1.parser import grpc_to_http_status

NO_BLAME, WELL, REQUEST, BACKEND = Fault.NEUTRAL, Fault.SUCCESS, Fault.REQUEST, Fault.BACKEND

FAILURES = {
    Failure.REFUSED: BACKEND,
    Failure.CONNECT_TIMEOUT: BACKEND,
    Failure.DNS: NO_BLAME,
    Failure.TLS: BACKEND,
    Failure.RESET: BACKEND,
    Failure.CLOSED: BACKEND,
    Failure.TIMEOUT: BACKEND,
    Failure.BAD_RESPONSE: BACKEND,
    Failure.STREAM: BACKEND,
    Failure.UNPROCESSED: REQUEST,
    Failure.STALE: NO_BLAME,  # An idle connection closed, which is normal.
    Failure.LIMITED: NO_BLAME,  # The proxy's limits are not the backend's fault.
    Failure.DEADLINE: NO_BLAME,
    Failure.STATUS: None,  # The status code decides.
}
STATUSES = {
    WELL: [101, *range(200, 209), *range(300, 309), *range(400, 408), *range(409, 429), 431, 451],
    NO_BLAME: [408, 499],
    REQUEST: [429, 501, *range(505, 512), 520, 599],
    BACKEND: [500, 502, 503, 504],
}
CALLS = {
    "OK": (0, WELL),
    "CANCELLED": (1, NO_BLAME),
    "UNKNOWN": (2, BACKEND),
    "INVALID_ARGUMENT": (3, WELL),
    "DEADLINE_EXCEEDED": (4, BACKEND),  # Like a 504, it is excused at the deadline of its client.
    "NOT_FOUND": (5, WELL),
    "ALREADY_EXISTS": (6, WELL),
    "PERMISSION_DENIED": (7, WELL),
    "RESOURCE_EXHAUSTED": (8, REQUEST),
    "FAILED_PRECONDITION": (9, WELL),
    "ABORTED": (10, WELL),
    "OUT_OF_RANGE": (11, WELL),
    "UNIMPLEMENTED": (12, REQUEST),
    "INTERNAL": (13, BACKEND),
    "UNAVAILABLE": (14, BACKEND),
    "DATA_LOSS": (15, BACKEND),
    "UNAUTHENTICATED": (16, WELL),
    "none that there is": (17, BACKEND),
}


def test_every_failure_is_classified() -> None:
    assert set(FAILURES) == set(Failure)
    for failure, blame in FAILURES.items():
        assert blame in (None, classify_outcome(failure)), failure


@pytest.mark.parametrize("blame", STATUSES)
def test_http_statuses_are_classified(blame: Fault) -> None:
    assert {status for status in STATUSES[blame] if classify_outcome(status) is not blame} == set()
    assert blame is WELL or min(STATUSES[blame]) >= LOWEST_STATUS


def test_server_error_outside_the_outlier_statuses_is_the_fault_of_the_request() -> None:
    assert classify_outcome(500, statuses=(503,)) is REQUEST


@pytest.mark.parametrize("name", CALLS)
def test_grpc_statuses_are_classified(name: str) -> None:
    status, blame = CALLS[name]
    assert classify_outcome(grpc_to_http_status(b"%d" % status)) is blame


@pytest.mark.parametrize(
    ("fact", "failures"),
    [
        ("stalled", {Failure.RESET, Failure.CLOSED, Failure.STREAM}),
        ("unsupported", {Failure.TLS, Failure.STREAM}),
        ("crossed_goaway", {Failure.UNPROCESSED}),
    ],
)
def test_failures_explained_by_the_request_are_not_blamed_on_the_backend(
    fact: str, failures: set[Failure]
) -> None:
    facts: dict[str, Any] = {fact: True}
    changed = {each for each in FAILURES if classify_outcome(each, **facts) is not classify_outcome(each)}
    assert changed == failures
    assert {classify_outcome(each, **facts) for each in failures} == {NO_BLAME}


@pytest.mark.parametrize(
    ("code", "expected", "failure"),
    [
        (0, "", Failure.STREAM),
        (1, "", Failure.STREAM),
        (2, "", Failure.STREAM),  # INTERNAL_ERROR: a handler that crashed.
        (2, "timed", Failure.STREAM),
        (7, "", Failure.UNPROCESSED),  # REFUSED_STREAM
        (7, "answered", Failure.STREAM),
        (8, "", Failure.STREAM),  # CANCEL
        (8, "timed", Failure.DEADLINE),
        (11, "", Failure.STREAM),  # ENHANCE_YOUR_CALM
        (99, "", Failure.STREAM),
    ],
)
def test_stream_resets_are_classified(code: int, expected: str, failure: Failure) -> None:
    assert (
        classify_stream_reset(code, responded=expected == "answered", has_deadline=expected == "timed")
        is failure
    )
