"""Attributing each status, reset, close and timeout to the backend, the request or neither."""

from __future__ import annotations

import pytest

from lb.balance.attribution import LOWEST_STATUS, Blame, end_of_stream, whose
from lb.balance.retry import Failure
from lb.http1.parser import status_of_call

NOBODY, WELL, REQUEST, BACKEND = Blame.NOBODY, Blame.WELL, Blame.REQUEST, Blame.BACKEND

FAILURES = {
    Failure.REFUSED: BACKEND,
    Failure.CONNECT_TIMEOUT: BACKEND,
    Failure.TLS: BACKEND,
    Failure.RESET: BACKEND,
    Failure.CLOSED: BACKEND,
    Failure.TIMEOUT: BACKEND,
    Failure.BAD_RESPONSE: BACKEND,
    Failure.STREAM: REQUEST,  # The connection survives, as it does after a 500.
    Failure.UNPROCESSED: REQUEST,
    Failure.STALE: NOBODY,  # An idle connection closed, which is normal.
    Failure.LIMITED: NOBODY,  # The proxy's limits are not the backend's fault.
    Failure.DEADLINE: NOBODY,
    Failure.STATUS: None,  # The status code decides.
}
STATUSES = {
    WELL: [101, *range(200, 209), *range(300, 309), *range(400, 408), *range(409, 429), 431, 451],
    NOBODY: [408, 499],
    REQUEST: [429, 500, 501, *range(505, 512), 520, 599],
    BACKEND: [502, 503, 504],
}
CALLS = {
    "OK": (0, WELL),
    "CANCELLED": (1, NOBODY),
    "UNKNOWN": (2, REQUEST),
    "INVALID_ARGUMENT": (3, WELL),
    "DEADLINE_EXCEEDED": (4, NOBODY),
    "NOT_FOUND": (5, WELL),
    "ALREADY_EXISTS": (6, WELL),
    "PERMISSION_DENIED": (7, WELL),
    "RESOURCE_EXHAUSTED": (8, REQUEST),
    "FAILED_PRECONDITION": (9, WELL),
    "ABORTED": (10, WELL),
    "OUT_OF_RANGE": (11, WELL),
    "UNIMPLEMENTED": (12, REQUEST),
    "INTERNAL": (13, REQUEST),
    "UNAVAILABLE": (14, BACKEND),
    "DATA_LOSS": (15, REQUEST),
    "UNAUTHENTICATED": (16, WELL),
    "none that there is": (17, REQUEST),
}


def test_every_failure_is_classified() -> None:
    assert set(FAILURES) == set(Failure)
    for failure, blame in FAILURES.items():
        assert blame in (None, whose(failure)), failure


@pytest.mark.parametrize("blame", STATUSES)
def test_http_statuses_are_classified(blame: Blame) -> None:
    assert {status for status in STATUSES[blame] if whose(status) is not blame} == set()
    assert blame is WELL or min(STATUSES[blame]) >= LOWEST_STATUS


@pytest.mark.parametrize("name", CALLS)
def test_grpc_statuses_are_classified(name: str) -> None:
    status, blame = CALLS[name]
    assert whose(status_of_call(b"%d" % status)) is blame


@pytest.mark.parametrize(
    ("fact", "failures"),
    [
        ("stalled", {Failure.RESET, Failure.CLOSED, Failure.STREAM}),
        ("strange", {Failure.TLS, Failure.STREAM}),
        ("parted", {Failure.UNPROCESSED}),
    ],
)
def test_failures_explained_by_the_request_are_not_blamed_on_the_backend(
    fact: str, failures: set[Failure]
) -> None:
    changed = {each for each in FAILURES if whose(each, **{fact: True}) is not whose(each)}
    assert changed == failures
    assert {whose(each, **{fact: True}) for each in failures} == {NOBODY}


@pytest.mark.parametrize(
    ("code", "said", "failure"),
    [
        (0, "", Failure.STREAM),
        (1, "", Failure.STREAM),
        (2, "", Failure.STREAM),  # INTERNAL_ERROR: a handler that crashed.
        (7, "", Failure.UNPROCESSED),  # REFUSED_STREAM
        (7, "answered", Failure.STREAM),
        (8, "", Failure.STREAM),  # CANCEL
        (8, "timed", Failure.DEADLINE),
        (11, "", Failure.STREAM),  # ENHANCE_YOUR_CALM
        (99, "", Failure.STREAM),
    ],
)
def test_stream_resets_are_classified(code: int, said: str, failure: Failure) -> None:
    assert end_of_stream(code, answered=said == "answered", timed=said == "timed") is failure
