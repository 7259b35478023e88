"""
Decides whether an attempt was pinned, and what its end means for its endpoint's load record.

`failure_attribution` says who is at fault. A client can aim a pinned request, so each reader of outcomes
ignores some kinds of `Affinity`:

    Affinity     Load record   Outlier detection   Deploy
    NONE         counts        counts              counts
    KEY          counts        needs a probe       counts
    CONNECTION   ignores       needs a probe       counts
    SESSION      ignores       needs a probe       ignores it while both versions have traffic

A deploy counts pinned connections, because it would otherwise see only the 401 responses of each login.
"""

from enum import Enum
from typing import Final

from lb.balance.failure_attribution import LOWEST_STATUS, Fault
from lb.balance.load import EndpointLoad


class Affinity(Enum):
    """The say that a request has in the choice of its endpoint."""

    NONE = "none"
    KEY = "key"  # A balancer chooses, but by the request's key, or among the endpoints that a plugin allows.
    CONNECTION = "connection"  # The client has authenticated its connection with NTLM or Negotiate.
    SESSION = "session"  # A plugin has named the endpoint, as for a sticky session.


_SUCCESS: Final = Fault.SUCCESS  # An alias avoids the lookup of an Enum member on the hot path.


def classify_affinity(*, has_preferred: bool, has_pinned_connection: bool, is_keyed: bool) -> Affinity:
    """Return the strongest kind of affinity that a request has."""
    if has_preferred or has_pinned_connection:
        return Affinity.CONNECTION if has_pinned_connection else Affinity.SESSION
    return Affinity.KEY if is_keyed else Affinity.NONE


def record_outcome(
    load: EndpointLoad, fault: Fault, status: int, started: float, first_byte_s: float, now: float
) -> bool:
    """
    Record the end of an attempt that counts as load, and return whether it has succeeded.

    A status such as 404 is an error here although it is nobody's fault, because a broken backend may
    return it at once for every request.

    Args:
        status: The status of the response. It matters only if `fault` is SUCCESS.
        started: The start of the attempt, in monotonic seconds like `now`.
        first_byte_s: The time until the response began, or 0 if that is unknown.
    """
    if fault is _SUCCESS and status < LOWEST_STATUS:
        load.record_success(started, first_byte_s, now)
        return True
    if fault is not Fault.NEUTRAL:
        load.record_failure(now, is_refusal=fault is _SUCCESS)
    return False
