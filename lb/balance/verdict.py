"""
Classifies the result of a request or an attempt, and decides where that counts as a failure.

The metrics, the dashboard, a deploy's analysis and the automatic limit all count the result of `judge`, as
`_FAILS_AFTER` weighs it. Whether a single backend gets the blame is another question, which
`failure_attribution` answers. Times are in seconds.
"""

from enum import Enum
from math import inf
from typing import Final, NamedTuple

from lb.balance.client_deadline_failures import has_reached_deadline
from lb.balance.retry import Failure


class Verdict(Enum):
    """How a request has ended."""

    SERVED = "served"
    REJECTED = "rejected"  # A 4xx status, which the request has earned.
    THROTTLED = "throttled"  # 429.
    ERROR = "error"  # A 5xx status, from the backend or from Accord.
    BROKEN = "broken"  # The connection to the backend has failed, or its response.
    TIMED_OUT = "timed out"  # 504, or the end of a timeout or of the client's deadline.
    ABANDONED = "abandoned"  # The client has left while it was waiting for the response.
    CANCELLED = "cancelled"  # The request has ended for a reason that is unrelated to the backends.


class _Waits(NamedTuple):
    """For each reader, the wait after which a verdict is a failure."""

    metrics: float
    deploy: float
    limit: float


SLOW_S: Final = 0.5  # A shorter wait is no sign of a backlog.
# A client that leaves soon has probably changed its mind, and a rollback needs the most certainty.
# The limit ignores prompt errors, which would hide a backlog, and broken attempts, which are usually retried.
_FAILS_AFTER: Final = {
    Verdict.SERVED: _Waits(metrics=inf, deploy=inf, limit=inf),
    Verdict.REJECTED: _Waits(metrics=inf, deploy=inf, limit=inf),
    Verdict.THROTTLED: _Waits(metrics=inf, deploy=0.0, limit=SLOW_S),
    Verdict.ERROR: _Waits(metrics=0.0, deploy=0.0, limit=SLOW_S),
    Verdict.BROKEN: _Waits(metrics=0.0, deploy=0.0, limit=inf),
    Verdict.TIMED_OUT: _Waits(metrics=0.0, deploy=0.0, limit=SLOW_S),
    Verdict.ABANDONED: _Waits(metrics=0.9, deploy=3.0, limit=SLOW_S),
    Verdict.CANCELLED: _Waits(metrics=inf, deploy=inf, limit=inf),
}
CLIENT_CLOSED: Final = "client_closed"
_BY_STATUS: Final = {
    408: Verdict.CANCELLED,
    429: Verdict.THROTTLED,
    499: Verdict.CANCELLED,
    504: Verdict.TIMED_OUT,
}
RESPONDED: Final = ("ok", Failure.STATUS.value)  # The outcomes of a complete response.
_TIMEOUTS: Final = (Failure.TIMEOUT.value, Failure.DEADLINE.value)


def judge(outcome: str, status: int, waited_s: float = 0.0, timeout_s: float = inf) -> Verdict:
    """
    Return the verdict on a request or an attempt.

    Args:
        outcome: As in the access log.
        status: That of the response or its gRPC equivalent, or 0 if there was none.
        waited_s: How long the client has waited for a response, or 0 if it was not waiting for one, as in
            an upload, a long poll or an open stream.
        timeout_s: The timeout that the client has announced.
    """
    verdict = (
        _judge_status(status) if outcome in RESPONDED else _judge_interruption(outcome, status, waited_s)
    )
    is_late = waited_s > 0 and has_reached_deadline(waited_s, timeout_s)
    return Verdict.TIMED_OUT if is_late and not is_answer(verdict) else verdict


def _judge_status(status: int) -> Verdict:
    if status < 400:
        return Verdict.SERVED
    return _BY_STATUS.get(status, Verdict.REJECTED if status < 500 else Verdict.ERROR)


def _judge_interruption(outcome: str, status: int, waited_s: float) -> Verdict:
    if waited_s > 0 and outcome in _TIMEOUTS:
        return Verdict.TIMED_OUT
    if outcome.startswith("backend_"):
        return Verdict.BROKEN
    if status >= 500:
        return Verdict.ERROR
    return Verdict.ABANDONED if waited_s > 0 and outcome == CLIENT_CLOSED else Verdict.CANCELLED


def is_answer(verdict: Verdict) -> bool:
    """Whether the client has received a response that a working backend would send."""
    return verdict is Verdict.SERVED or verdict is Verdict.REJECTED


def has_failed(verdict: Verdict, waited_s: float) -> bool:
    """Whether the metrics and the dashboard count a failure."""
    return waited_s >= _FAILS_AFTER[verdict].metrics


def fails_deploy(verdict: Verdict, waited_s: float) -> bool:
    """Whether a deploy counts a failure of the version. `is_answer` decides what counts as a success."""
    return waited_s >= _FAILS_AFTER[verdict].deploy


def suggests_backlog(verdict: Verdict, waited_s: float) -> bool:
    """Whether the automatic limit counts a failure. `is_answer` decides what counts as a success."""
    return waited_s >= _FAILS_AFTER[verdict].limit
