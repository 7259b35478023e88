"""Timers with the same period expire together, however they were started."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.support.aligned_timers import aligned_delay


@given(st.floats(0, 1e7), st.sampled_from([0.01, 1.0, 2.0, 10.0]))
def test_delay_ends_at_a_multiple_and_is_never_much_shorter_than_the_period(
    now: float, period: float
) -> None:
    delay = aligned_delay(now, period)
    assert 0.899 * period < delay < 1.901 * period
    periods = (now + delay) / period
    assert periods == pytest.approx(round(periods), abs=0.001)


@pytest.mark.parametrize("now", [99.999, 100.0, 100.05])
def test_timer_that_fires_slightly_early_or_late_keeps_its_rate(now: float) -> None:
    assert now + aligned_delay(now, 1.0) == pytest.approx(101.0)
