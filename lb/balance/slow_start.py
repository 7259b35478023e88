"""
Slow start: gradually increases the traffic to a new or recovered backend.

The effective weight is weight * max(0.1, age / window). All weights are multiplied by `STEPS` so
that fractional weights are integers, and the schedule is rebuilt only when a backend advances a
step. If warming backends make up more than half of the pool's weight, slow start is skipped,
because the others could not carry the load.

Slow start does not apply to `hash`, where each step would move keys between backends.
"""

from collections.abc import Mapping, Sequence
from typing import Final

STEPS: Final = 20
WEIGHT_FRACTION_MIN: Final = 0.1


def ramp_multiplier(age: float, window: float) -> int:
    """Return a backend's weight multiplier, out of `STEPS`. Both arguments are in seconds."""
    return max(int(STEPS * WEIGHT_FRACTION_MIN), min(STEPS, int(STEPS * age / window)))


def slow_start_weights(
    weights: Sequence[int], ages: Mapping[int, float], window: float
) -> tuple[list[int], bool]:
    """
    Return the effective weights, and whether any backend is still warming up.

    `ages` maps the indexes of recently added backends to their age in seconds. The weights are
    always scaled by `STEPS`, so that the state a balancer carries over stays in proportion.
    """
    steps = {index: count for index, age in ages.items() if (count := ramp_multiplier(age, window)) < STEPS}
    if 2 * sum(weights[index] for index in steps) > sum(weights):
        steps = {}
    warm = [weight and max(1, weight * steps.get(index, STEPS)) for index, weight in enumerate(weights)]
    return warm, bool(steps)
