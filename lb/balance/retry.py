"""
Decides whether a failed attempt may be retried (RFC 9110 9.2.2).

The decision depends on whether the request may have had an effect. If nothing was written, any
request may be retried. If something was written, only an idempotent request that can be replayed in
full may be. Once a response has started, no request may be. A response timeout is retried only
on request, because the work may still be running and a second copy would slow it down further.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Final

RETRIES_MIN: Final = 3  # the budget always allows this many concurrent retries
BURST_INTERVAL_S: Final = 10.0  # once per this interval, all in-flight requests may be retried
REFUSALS_MAX: Final = 16  # limit on the attempts of a request that backends keep refusing
REPLAY_BYTES_MAX: Final = 64 * 1024
SAME_BACKEND_DELAY_S: Final[tuple[float, ...]] = (0.025, 0.25)
# Delayed requests are retried at multiples of this, so that they share a wake-up.
RETRY_STEP_S: Final = 0.025


class Failure(Enum):
    """The way in which an attempt failed. The value appears in the access log."""

    REFUSED = "backend_refused"
    CONNECT_TIMEOUT = "backend_connect_timeout"
    DNS = "backend_dns"  # DNS did not confirm a container's address
    TLS = "backend_tls"  # certificate verification or TLS negotiation failed
    STALE = "backend_stale"  # a pooled connection died before the first response byte
    RESET = "backend_reset"
    CLOSED = "backend_closed"
    TIMEOUT = "backend_timeout"
    BAD_RESPONSE = "backend_bad_response"
    LIMITED = "resource_limited"  # the proxy ran out of file descriptors, ports or memory
    UNPROCESSED = "backend_unprocessed"  # an HTTP/2 backend reported that it did not process it
    STREAM = "backend_reset_stream"  # an HTTP/2 stream was reset; its connection continues
    STATUS = "backend_status"  # a response that is discarded because of its status
    DEADLINE = "client_timeout"  # the backend enforced a deadline that the client set


# Failures in which the backend cannot have processed any part of the request.
_UNSENT: Final = frozenset(
    {Failure.REFUSED, Failure.CONNECT_TIMEOUT, Failure.DNS, Failure.TLS, Failure.LIMITED, Failure.UNPROCESSED}
)
# With `limits.wait_for_backend`, a request returns to the queue after these failures.
CONNECT_FAILURES: Final = frozenset({Failure.REFUSED, Failure.CONNECT_TIMEOUT, Failure.DNS})
CONNECT_OUTCOMES: Final = frozenset(each.value for each in CONNECT_FAILURES)
_STALE_OUTCOME: Final = Failure.STALE.value
_RETRIABLE: Final = frozenset({Failure.STALE, Failure.RESET, Failure.CLOSED, Failure.STREAM, Failure.STATUS})
# The operator has asked for another backend after these failures, although the first one is still up.
CONFIGURED_FAILURES: Final = frozenset({Failure.STATUS, Failure.TIMEOUT})
# These failures happen to healthy backends, so they are no reason to use a backup.
ROUTINE_FAILURES: Final = frozenset({Failure.STALE, Failure.UNPROCESSED, Failure.LIMITED})


class RetryDecision(Enum):
    """A retry decision."""

    NO = "no"
    YES = "yes"
    FREE = "free"  # retry without counting an attempt or using the budget
    ELSEWHERE = "elsewhere"  # like FREE, but only on a backend that has not been tried


def is_safe_to_retry(
    failure: Failure, *, wrote: bool, idempotent: bool, replayable: bool, responded: bool
) -> bool:
    """
    Whether it is safe to send the request again, ignoring the attempt limit and the budget.

    Args:
        failure: How the attempt failed.
        wrote: At least one byte was written to the connection.
        idempotent: The request is idempotent.
        replayable: All body data that was sent is still buffered.
        responded: Part of a response, including a 1xx, was sent to the client.
    """
    if responded or not replayable:
        return False
    if failure in _UNSENT or (not wrote and failure in _RETRIABLE):
        return True
    return idempotent and failure in _RETRIABLE


def decide_retry(
    failure: Failure,
    outcomes: Sequence[str],
    attempts: int,
    *,
    wrote: bool,
    idempotent: bool,
    replayable: bool,
    responded: bool,
) -> RetryDecision:
    """
    Decide whether to retry, ignoring the budget. See `is_safe_to_retry` for the flags.

    `outcomes` holds the outcome of every attempt so far, ending with `failure`, and `attempts` is
    the configured limit. The first stale pooled connection is free, because it implies nothing
    about the backend. A refused connection costs the backend nothing, so such a request may still
    go to untried backends after `attempts` is used up.
    """
    allowed = is_safe_to_retry(
        failure, wrote=wrote, idempotent=idempotent, replayable=replayable, responded=responded
    )
    if not allowed:
        return RetryDecision.NO
    stale = outcomes.count(_STALE_OUTCOME)
    if failure is Failure.STALE and stale == 1:
        return RetryDecision.FREE
    if failure is Failure.UNPROCESSED and len(outcomes) < REFUSALS_MAX:
        return RetryDecision.FREE
    if len(outcomes) - min(stale, 1) < attempts:
        return RetryDecision.YES
    if failure in (Failure.REFUSED, Failure.DNS) and len(outcomes) < REFUSALS_MAX:
        return RetryDecision.ELSEWHERE
    return RetryDecision.NO


def ends_affinity(failure: Failure, *, wrote: bool) -> bool:
    """
    Whether the retry of a request with affinity goes to another backend.

    One broken connection does not show that a backend is down. If it is, the retry cannot connect, and
    moves then. `wrote` means that at least one byte was written to the connection.
    """
    if failure in ROUTINE_FAILURES:
        return False
    return not wrote or failure in _UNSENT or failure in CONFIGURED_FAILURES


def without_connect_failures(outcomes: Sequence[str]) -> list[str]:
    """Return the outcomes that count as attempts for a request that may still wait for a backend."""
    return [each for each in outcomes if each not in CONNECT_OUTCOMES]


# The metric label of each failure. `FAILURE_STATUSES` has the response status if it is not 502.
ERROR_KINDS: Final = {
    Failure.REFUSED: "connect",
    Failure.CONNECT_TIMEOUT: "connect",
    Failure.DNS: "connect",
    Failure.TLS: "tls",
    Failure.STALE: "reset",
    Failure.RESET: "reset",
    Failure.CLOSED: "reset",
    Failure.TIMEOUT: "timeout",
    Failure.BAD_RESPONSE: "protocol",
    Failure.LIMITED: "resource_limited",
    Failure.UNPROCESSED: "unprocessed",
    Failure.STREAM: "reset",
    Failure.STATUS: "status",
}
FAILURE_STATUSES: Final = {
    Failure.TIMEOUT: 504,
    Failure.CONNECT_TIMEOUT: 504,
    Failure.DNS: 503,
    Failure.LIMITED: 503,
    Failure.DEADLINE: 408,
}


class RetryBudget:
    """
    Limits one worker's concurrent retries for an upstream to a fraction of its active requests.

    A backend that dies may have been serving any number of those requests, and all of them should
    be retried. Once per `BURST_INTERVAL_S`, the budget therefore allows as many retries as there
    were active requests, regardless of the fraction.
    """

    __slots__ = ("_burst", "_since", "ratio", "retrying")

    def __init__(self, ratio: float) -> None:
        self.ratio = ratio
        self.retrying = 0
        self._burst = 0
        self._since = float("-inf")

    def allows_retry(self, active: int, now: float) -> bool:
        """Whether the budget allows another retry, with `active` requests in flight."""
        if now - self._since >= BURST_INTERVAL_S:
            self._since = now
            self._burst = active
        return self._burst > 0 or self.is_below_ratio(active)

    def is_below_ratio(self, active: int) -> bool:
        """Like `allows_retry`, but without the allowance for a backend that has died."""
        return self.retrying < max(RETRIES_MIN, int(active * self.ratio))

    def acquire(self) -> None:
        """Count a retry. The caller decrements `retrying` when it ends."""
        self.retrying += 1
        self._burst -= 1
