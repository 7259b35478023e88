"""
Classifies the outcome of an attempt by the party at fault.

Outlier ejection, the balancers, metrics and `lb status` all use `whose`, so none of them penalises
a backend for something that the client or the proxy did. `end_of_stream` maps an HTTP/2 stream
reset to an outcome.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from lb.balance.retry import Failure


class Blame(Enum):
    """What the outcome of an attempt implies about its backend."""

    NOBODY = "nobody"  # nothing: the client or proxy ended it, or it never arrived
    WELL = "well"  # the backend responded normally
    REQUEST = "request"  # only this request failed: balancers penalise it, but no ejection
    BACKEND = "backend"  # other requests would fail too: counts towards outlier ejection


# Statuses with a special classification. Any other status from 500 up is a REQUEST failure.
_STATUSES: Final = {
    408: Blame.NOBODY,  # The client was too slow.
    499: Blame.NOBODY,  # The client disconnected.
    429: Blame.REQUEST,
    502: Blame.BACKEND,
    503: Blame.BACKEND,
    504: Blame.BACKEND,
}
LOWEST_STATUS: Final = min(_STATUSES)  # lower statuses are WELL, so callers can skip `whose`
_FAILURES: Final = {
    Failure.STALE: Blame.NOBODY,  # The request raced with the close of an idle connection.
    Failure.LIMITED: Blame.NOBODY,
    Failure.DEADLINE: Blame.NOBODY,
    Failure.UNPROCESSED: Blame.REQUEST,
    Failure.STREAM: Blame.REQUEST,
}
# How servers react to a stalled client, and to a protocol that they do not support.
_GIVEN_UP: Final = frozenset({Failure.RESET, Failure.CLOSED, Failure.STREAM})
_REFUSED: Final = frozenset({Failure.TLS, Failure.STREAM})
# HTTP/2 error codes (RFC 9113 7).
_REFUSED_STREAM: Final = 7
_CANCEL: Final = 8


def whose(
    end: Failure | int, *, stalled: bool = False, strange: bool = False, parted: bool = False
) -> Blame:
    """
    Decide whether an attempt counts against its backend.

    Only `Blame.BACKEND` counts towards outlier ejection.

    Args:
        end: The HTTP status, or the failure that prevented a response.
        stalled: The client stopped in mid-request. Excuses a reset or close.
        strange: The upstream is not known to serve such requests, as when a browser calls a gRPC
            server. Excuses a TLS failure or RST_STREAM.
        parted: The request crossed the GOAWAY of a working connection. Excuses
            `Failure.UNPROCESSED`.
    """
    if not isinstance(end, Failure):
        return _STATUSES.get(end, Blame.WELL if end < 500 else Blame.REQUEST)
    if (stalled and end in _GIVEN_UP) or (strange and end in _REFUSED):
        return Blame.NOBODY
    if parted and end is Failure.UNPROCESSED:
        return Blame.NOBODY
    return _FAILURES.get(end, Blame.BACKEND)


def end_of_stream(code: int, *, answered: bool, timed: bool) -> Failure:
    """
    Classify an RST_STREAM from a backend. Like a 500, it fails only one request.

    Args:
        code: The HTTP/2 error code.
        answered: The response had already started.
        timed: The client set a deadline, which gRPC servers enforce by cancelling the stream.
    """
    if code == _REFUSED_STREAM and not answered:
        return Failure.UNPROCESSED
    return Failure.DEADLINE if code == _CANCEL and timed else Failure.STREAM
