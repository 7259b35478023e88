"""Overload detection and load shedding in a worker."""

from __future__ import annotations

import pytest

from lb.proxy.overload import SHED_MAX, LoadShedder
from lb.proxy.sockets.deadlines import TICK_S


@pytest.mark.parametrize(
    ("lags", "shed"),
    [
        ([0.0] * 10, 0.0),
        ([0.4] * 10, 0.0),
        ([0.6, 0.6], 0.0),
        ([0.6, 0.6, 0.6], 0.1),
        ([0.6] * 5, 0.3),
        ([0.6] * 30, SHED_MAX),
        ([0.6, 0.1] * 10, 0.0),  # Occasional lag is not overload.
        ([30.0, 30.0, 30.0], 0.0),  # The machine was suspended.
        ([0.6] * 5 + [0.3] * 5, 0.3),  # Between healthy and overloaded.
        ([0.6] * 5 + [0.1] * 5, 0.0),
    ],
)
def test_shedding_follows_loop_lag(lags: list[float], shed: float) -> None:
    load, now = LoadShedder(), 100.0
    load.update(now)
    for lag in lags:
        now += TICK_S + lag
        load.update(now)
    assert load.shed_ratio == pytest.approx(shed)


def test_sleep_of_an_idle_worker_is_not_lag() -> None:
    load = LoadShedder()
    for now in range(100, 120, 2):
        load.update(now, has_slept=True)
    assert (load.lag, load.shed_ratio) == (0.0, 0.0)
