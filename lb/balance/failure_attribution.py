"""
Classifies the outcome of an attempt by the party at fault.

Outlier ejection, the balancers, metrics and `lb status` all use `classify_outcome`, so none of them
penalises a backend for something that the client or the proxy did. `classify_stream_reset` maps an
HTTP/2 stream reset to an outcome.
"""

from enum import Enum
from typing import Final

from lb.balance.retry import Failure
from lb.model import OUTLIER_STATUSES


class Fault(Enum):
    """What the outcome of an attempt implies about its backend."""

    NEUTRAL = "neutral"  # nothing: the client or proxy ended it, or it never arrived
    SUCCESS = "success"  # the backend responded normally
    REQUEST = "request"  # only this request failed: balancers penalise it, but no ejection
    BACKEND = "backend"  # other requests may fail too: counts towards outlier ejection


# Statuses with a special classification. Others from 500 are REQUEST, unless `outlier.statuses` has them.
_STATUSES: Final = {
    408: Fault.NEUTRAL,  # The client was too slow.
    499: Fault.NEUTRAL,  # The client disconnected.
    429: Fault.REQUEST,
}
LOWEST_STATUS: Final = 400  # Lower statuses are SUCCESS, so callers can skip `classify_outcome`.
_FAILURES: Final = {
    Failure.STALE: Fault.NEUTRAL,  # The request raced with the close of an idle connection.
    Failure.DNS: Fault.NEUTRAL,
    Failure.LIMITED: Fault.NEUTRAL,
    Failure.DEADLINE: Fault.NEUTRAL,
    Failure.UNPROCESSED: Fault.REQUEST,
}
# How servers react to a stalled client, and to a protocol that they do not support.
_STALL_FAILURES: Final = frozenset({Failure.RESET, Failure.CLOSED, Failure.STREAM})
_PROTOCOL_FAILURES: Final = frozenset({Failure.TLS, Failure.STREAM})
# HTTP/2 error codes (RFC 9113 7).
_REFUSED_STREAM: Final = 7
_CANCEL: Final = 8


def classify_outcome(
    outcome: Failure | int,
    *,
    statuses: tuple[int, ...] = OUTLIER_STATUSES,
    stalled: bool = False,
    unsupported: bool = False,
    crossed_goaway: bool = False,
) -> Fault:
    """
    Decide whether an attempt counts against its backend.

    Only `Fault.BACKEND` counts towards outlier ejection.

    Args:
        outcome: The HTTP status, or the failure that prevented a response.
        statuses: The setting `outlier.statuses`.
        stalled: The client stopped in mid-request. Excuses a reset or close.
        unsupported: The upstream is not known to serve such requests, as when a browser calls a
            gRPC
            server. Excuses a TLS failure or RST_STREAM.
        crossed_goaway: The request crossed the GOAWAY of a working connection. Excuses
            `Failure.UNPROCESSED`.
    """
    if not isinstance(outcome, Failure):
        if outcome in statuses:
            return Fault.BACKEND
        return _STATUSES.get(outcome, Fault.SUCCESS if outcome < 500 else Fault.REQUEST)
    if (stalled and outcome in _STALL_FAILURES) or (unsupported and outcome in _PROTOCOL_FAILURES):
        return Fault.NEUTRAL
    if crossed_goaway and outcome is Failure.UNPROCESSED:
        return Fault.NEUTRAL
    return _FAILURES.get(outcome, Fault.BACKEND)


def classify_stream_reset(code: int, *, responded: bool, has_deadline: bool) -> Failure:
    """
    Classify an RST_STREAM from a backend.

    Args:
        code: The HTTP/2 error code.
        responded: The response had already started.
        has_deadline: The client set a deadline, which gRPC servers enforce by cancelling the
            stream.
    """
    if code == _REFUSED_STREAM and not responded:
        return Failure.UNPROCESSED
    return Failure.DEADLINE if code == _CANCEL and has_deadline else Failure.STREAM
