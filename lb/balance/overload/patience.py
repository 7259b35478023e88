"""
Finds the queued requests whose clients are more patient than those that give up.

Without the limit, such clients may well be served, so it must not bury them under those that leave anyway.
The workers share the figures in the upstream's load record, because each sees too few clients.
"""

from math import inf
from typing import Final

from lb.balance.load_figures import AVERAGE_PATIENCE_S, LONGEST_PATIENCE_S
from lb.balance.record_table import Words

OUTLAST_FACTOR: Final = 1.2  # A trial admits a request after this many times the longest wait in vain.
PATIENT_FACTOR: Final = 2.0  # A request gets the next place after this many times the average one.
GAIN: Final = 1 / 16


def record_give_up(upstream: Words, waited_s: float) -> None:
    """Count a client that has left or timed out, after waiting this long in the queue and in a backend."""
    average_s: float = upstream[AVERAGE_PATIENCE_S]
    upstream[AVERAGE_PATIENCE_S] = average_s + GAIN * (waited_s - average_s) if average_s else waited_s


def record_departure(upstream: Words, waited_s: float) -> None:
    """Like `record_give_up`, for a client that has left the queue."""
    upstream[LONGEST_PATIENCE_S] = max(upstream[LONGEST_PATIENCE_S], waited_s)
    record_give_up(upstream, waited_s)


def forget_departures(upstream: Words) -> None:
    """Prepare for the next trial."""
    upstream[LONGEST_PATIENCE_S] = 0.0


def admitted_after_s(upstream: Words, before_trial_s: float) -> float:
    """Return the wait after which a trial admits a request without a place, given the latency before it."""
    longest_s: float = upstream[LONGEST_PATIENCE_S]
    # Unless a client has left, none has been outlasted.
    return OUTLAST_FACTOR * max(longest_s, before_trial_s) if longest_s else inf


def first_after_s(upstream: Words) -> float:
    """Return the wait after which a request goes before the newest one."""
    average_s: float = upstream[AVERAGE_PATIENCE_S]
    return PATIENT_FACTOR * average_s if average_s else inf
