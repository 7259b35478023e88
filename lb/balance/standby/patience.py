"""
When a level last answered, and how long to wait for it.

A level whose workers are all busy looks like a frozen one until it answers. If it then completes a request
from before its silence, it has proved to be only busy, and may stay silent for longer in future.
The workers share these figures in the upstream's load record, which is the argument `level`.
"""

from math import exp, log
from typing import Final, NamedTuple

from lb.balance.load_figures import (
    BUSY_S,
    BUSY_UNTIL,
    FLOOR_S,
    LEVEL_ANSWERED_AT,
    LEVEL_SERVED_AT,
    LEVEL_STALLED_AT,
)
from lb.balance.record_table import Words

STEP_S_MIN: Final = 0.25
STEP_S_MAX: Final = 2.0
STEP_FACTOR: Final = 2.0  # A step is this many usual response times.
SILENCE_S_MIN: Final = 4.5
SILENCE_S_MAX: Final = 60.0
SILENCE_FACTOR: Final = 3.0  # A silence may last this many usual response times.
FINISH_S_MAX: Final = 10.0  # The longest that requests are held so that older ones can finish.
BUSY_MARGIN: Final = 1.5  # The next report may take longer than the last one.
BUSY_MEMORY_S: Final = 8 * 86_400.0  # This covers a weekly job.
LONGEST_FADE: Final = 0.9  # What remains of the longest duration after each shorter one.
USUAL_GAIN: Final = 1 / 8  # The weight of a sample in the usual response time.


class Patience(NamedTuple):
    """The waits of a comparison, in seconds."""

    step_s: float  # The wait after which a request or a probe has stalled.
    silence_s: float  # The timeout of a probe.
    finish_s: float  # How long a level that returns errors gets to finish its requests in flight.


def next_usual_s(usual_s: float, sample_s: float) -> float:
    """Include a page's response time in their geometric mean, which is 0 before the first one."""
    sample_s += FLOOR_S
    return exp(log(usual_s) + USUAL_GAIN * log(sample_s / usual_s)) if usual_s else sample_s


def next_longest_s(longest_s: float, sample_s: float) -> float:
    """Include a response's duration in the fading maximum of the recent ones."""
    return max(min(sample_s, SILENCE_S_MAX), LONGEST_FADE * longest_s)


def may_be_shedding(level: Words, longest_s: float, now: float) -> bool:
    """Whether a 503 from an endpoint with other requests in flight may only mean that it is full."""
    answered_at: float = level[LEVEL_ANSWERED_AT]
    return longest_s > STEP_S_MIN and now < answered_at + BUSY_MARGIN * longest_s


def step_for(usual_s: float) -> float:
    """Return `Patience.step_s` for a level whose pages usually take `usual_s`."""
    return min(max(STEP_S_MIN, STEP_FACTOR * usual_s), STEP_S_MAX)


def patience_for(level: Words, usual_s: float, longest_s: float, timeout_s: float, now: float) -> Patience:
    """Return the waits for a level. After `timeout_s`, its clients' requests time out as well."""
    silence_s = max(SILENCE_S_MIN, SILENCE_FACTOR * usual_s, BUSY_MARGIN * _busy_s(level, now))
    finish_s = min(max(SILENCE_S_MIN, BUSY_MARGIN * longest_s), FINISH_S_MAX)
    return Patience(step_for(usual_s), min(silence_s, timeout_s, SILENCE_S_MAX), finish_s)


def record_stall(level: Words, now: float) -> None:
    """Note that the level does not even answer a probe."""
    level[LEVEL_STALLED_AT] = now


def record_answer(level: Words, started: float, now: float, *, is_served: bool) -> None:
    """
    Note a response that is no failure, to a client's request that began at `started`.

    `is_served` is False for a refusal such as 404, which a broken application may still be able to give.
    """
    silent_since: float = max(started, level[LEVEL_ANSWERED_AT])
    if silent_since < level[LEVEL_STALLED_AT] and now - silent_since > _busy_s(level, now) / BUSY_MARGIN:
        level[BUSY_S] = max(now - silent_since, _busy_s(level, now))
        level[BUSY_UNTIL] = now + BUSY_MEMORY_S
    level[LEVEL_ANSWERED_AT] = now
    if is_served and started > level[LEVEL_SERVED_AT]:
        level[LEVEL_SERVED_AT] = started


def _busy_s(level: Words, now: float) -> float:
    busy_s: float = level[BUSY_S]
    return busy_s if now < level[BUSY_UNTIL] else 0.0
