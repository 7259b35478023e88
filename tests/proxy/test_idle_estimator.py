"""Learning a backend's idle timeout from its closes: `lb.proxy.backends.idle_estimator`."""

from math import inf

import pytest

from lb.proxy.backends.idle_estimator import OBSERVATION_TTL_S, IdleTimeoutEstimator


@pytest.mark.parametrize(
    ("closes", "now", "allowed", "suits"),
    [
        # Columns include (idle time, time) of each close, the idle limit afterwards, and the idle
        # times that are safe for non-retryable requests.
        ([], 0, inf, None),
        ([(2.0, 0)], 0, 1.5, (0.02, 1.49)),
        ([(2.0, 0)], 60, 3.0, (0.02, 1.49)),  # A longer idle time is probed, but not with a POST.
        ([(2.0, 0), (2.0, 60)], 60, 1.5, (0.02, 1.49)),
        ([(3.0, 0), (2.0, 0), (2.5, 0)], 0, 1.5, (0.02, 1.49)),
        ([(0.1, 0), (2.0, 300)], 300, 1.5, (0.02, 1.49)),  # A restart closed one connection early.
        ([(0.001, 0)], 0, inf, (0.02, 3.0)),  # The backend closes immediately or never.
        ([(2.0, 0), (0.001, 0)], 0, 1.5, (0.02, 1.49)),
        ([(2.0, 0)], OBSERVATION_TTL_S, inf, None),
        ([(2.0, 0), *((0.001, 500 * n) for n in range(200))], 99_500, inf, (0.02, 9.0)),
        ([(2.0, 0), (3.0, OBSERVATION_TTL_S)], OBSERVATION_TTL_S, 2.25, (0.02, 2.24)),
    ],
)
def test_idle_limit_stays_below_observed_closes(
    closes: list[tuple[float, float]], now: float, allowed: float, suits: tuple[float, float] | None
) -> None:
    limit = IdleTimeoutEstimator()
    for idled, when in closes:
        limit.record_close(idled, 1000 + when)

    assert limit.max_idle_s(1000 + now) == pytest.approx(allowed)
    assert (1000 + now < limit.valid_until) == (suits is not None)
    if suits is not None:
        assert limit.is_safe_idle_time(suits[0])
        assert limit.is_safe_idle_time(suits[1])
        assert not limit.is_safe_idle_time(0.019)
        assert allowed == inf or not limit.is_safe_idle_time(suits[1] + 0.02)


def test_large_clock_values_are_handled() -> None:
    now = 1e9
    limit = IdleTimeoutEstimator()

    limit.record_close(0.001, now)  # This shows only that the backend closes connections.
    assert limit.max_idle_s(now + 1) == inf

    limit.record_close(2.0, now + 1)
    assert limit.max_idle_s(now + 1) == 1.5
