"""
Decides whether an upstream's queue serves its oldest or its newest request first.

If clients give up in a queue, the oldest request is that of the next client to leave, so serving it wastes
the backend's work. Patient clients keep their order, because the oldest requests might otherwise never
be served.

The workers share the counts in the upstream's load record. Every `now` is monotonic time in seconds.
"""

from math import exp
from typing import Final

from lb.balance.load_figures import NEWEST_FIRST_UNTIL, QUEUE_COUNTED_AT, QUEUE_GIVE_UPS, QUEUE_TURNS
from lb.balance.record_table import Words

MEMORY_S: Final = 10.0  # The time constant of the counts, and for how long the order stays reversed.
GIVE_UPS_MIN: Final = 2.5  # Three clients must leave within a few seconds.
GIVE_UP_RATIO: Final = 0.1  # Per request that got a place. Half as many keep the order reversed.
TURN_S: Final = 1.0  # While the newest request goes first, a client's turn counts against it for this long.


def is_newest_first(upstream: Words, now: float) -> bool:
    """Whether the clients have recently been giving up."""
    until: float = upstream[NEWEST_FIRST_UNTIL]
    return now < until


def record_turn(upstream: Words, now: float) -> None:
    """Count a request that has left the queue for a backend."""
    _fade(upstream, now)
    upstream[QUEUE_TURNS] += 1.0


def record_give_up(upstream: Words, now: float) -> None:
    """Count a client that has had to wait for a place, and has left before its response."""
    _fade(upstream, now)
    upstream[QUEUE_GIVE_UPS] += 1.0
    ratio = GIVE_UP_RATIO / 2 if is_newest_first(upstream, now) else GIVE_UP_RATIO
    if upstream[QUEUE_GIVE_UPS] >= max(GIVE_UPS_MIN, ratio * upstream[QUEUE_TURNS]):
        upstream[NEWEST_FIRST_UNTIL] = now + MEMORY_S


def newness(arrived_at: float, last_turn_at: float, workers: int) -> float:
    """
    Return the time by which a client's newest request is ranked while the latest goes first.

    A client that floods always has the newest request. A request therefore counts as older by the time
    that was left of its client's last turn when it arrived. The client has its own turns in each of the
    `workers`, so each must last that many times as long.
    """
    return arrived_at - max(0.0, last_turn_at + TURN_S * workers - arrived_at)


def _fade(upstream: Words, now: float) -> None:
    age_s: float = now - upstream[QUEUE_COUNTED_AT]
    factor = exp(-max(0.0, age_s) / MEMORY_S)
    upstream[QUEUE_COUNTED_AT] = now
    upstream[QUEUE_TURNS] *= factor
    upstream[QUEUE_GIVE_UPS] *= factor
