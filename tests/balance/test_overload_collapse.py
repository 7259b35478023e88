"""Which counts and latencies justify a trial of the automatic limit."""

from math import exp, inf

import pytest

from lb.balance.overload.collapse import PAUSE_S_MAX, PAUSE_S_MIN, USUAL_S, CollapseDetector
from lb.balance.overload.history import History, Period, Tick


class Seconds:
    """Shows a detector one tick and one window in each second."""

    def __init__(self) -> None:
        self.history = History()
        self.history.add(Tick(1000.0, 500.0, 400.0))
        self.detector = CollapseDetector(self.history)
        self.detector.on_tick()

    def play(self, served: int, failed: int, latency_s: float = 3.0, count: int = 1) -> list[bool]:
        """Return for each second whether a trial should start."""
        results = []
        for _ in range(count):
            last = self.history.last
            self.history.add(Tick(last.at + 1, last.ended + served + failed, last.served + served))
            self.detector.on_tick()
            results.append(self.detector.judge_window(latency_s, last.at + 1))
        return results


@pytest.fixture
def well() -> Seconds:
    """An upstream that has served 100 clients per second."""
    seconds = Seconds()
    seconds.play(100, 0, 0.2)
    return seconds


def test_a_trial_needs_two_failing_windows_in_a_row(well: Seconds) -> None:
    assert well.play(0, 100) + well.play(60, 40) + well.play(0, 100, count=2) == [False, False, False, True]


def test_the_first_window_starts_no_trial() -> None:
    assert Seconds().play(0, 100, count=2) == [False, True]


@pytest.mark.parametrize(
    ("served", "failed", "latency_s", "starts"),
    [
        (20, 0, 9, False),
        (21, 20, 9, False),
        (20, 20, 9, True),
        (20, 20, 1, False),
        (20, 20, 1.1, True),
        (68, 300, 9, False),
        (60, 300, 9, True),
    ],
)
def test_most_clients_must_give_up_late_and_fewer_be_served(
    well: Seconds, served: int, failed: int, latency_s: float, starts: bool
) -> None:
    assert any(well.play(served, failed, latency_s, count=20)) is starts


def test_a_quiet_upstream_must_miss_several_responses() -> None:
    seconds = Seconds()
    seconds.play(2, 0, count=32)

    assert seconds.play(0, 20, count=4) == [False, False, False, True]


def test_a_good_second_earns_no_credit(well: Seconds) -> None:
    well.play(900, 1000)

    assert well.play(0, 20) == [True]


def test_the_missing_responses_are_forgotten_once_the_upstream_is_well(well: Seconds) -> None:
    well.play(0, 100, count=5)
    well.play(30, 10)

    assert not any(well.play(70, 300, count=3))


def test_clients_that_have_always_given_up_start_no_trial_while_any_is_served() -> None:
    seconds = Seconds()

    assert not any(seconds.play(1, 63, count=100))
    assert seconds.play(0, 64, count=4) == [False, False, False, True]


def test_the_usual_figures_are_the_best_ones_and_the_rate_fades(well: Seconds) -> None:
    assert (well.detector.usual_rate, well.detector.usual_s) == (90, 0.2)

    well.play(16, 0, 0.5, count=30)
    assert (well.detector.usual_rate, well.detector.usual_s) == (pytest.approx(90 * exp(-30 / USUAL_S)), 0.2)

    well.play(400, 134)
    assert well.detector.usual_rate < 90


def test_the_usual_rate_is_an_average() -> None:
    seconds = Seconds()
    assert (seconds.detector.usual_rate, seconds.detector.usual_s) == (0, inf)
    seconds.play(0, 16, count=3)

    seconds.play(16, 0)

    assert seconds.detector.usual_rate == 3


def test_the_end_of_a_limit_discards_the_evidence(well: Seconds) -> None:
    well.play(0, 100, count=5)

    well.detector.restart()
    assert not any(well.play(70, 300, count=3))
    well.detector.restart()
    assert well.play(0, 100, count=2) == [False, True]


@pytest.mark.parametrize(("served", "starts"), [(10, False), (5, True)])
def test_after_a_failed_trial_only_a_far_deeper_collapse_counts(
    well: Seconds, served: int, starts: bool
) -> None:
    well.detector.record_refutation(1000.0)

    assert any(well.play(served, 100, count=30)) is starts


def test_the_pause_doubles_with_each_failed_trial_until_one_succeeds() -> None:
    seconds = Seconds()
    seconds.play(0, 300)

    def pause_s() -> int:
        seconds.detector.record_refutation(seconds.history.last.at)
        return next(count for count in range(1, 9999) if seconds.play(0, 300)[0])

    pauses = [pause_s() for _ in range(11)]
    seconds.detector.record_confirmation()

    assert pauses == [min(PAUSE_S_MAX, PAUSE_S_MIN * 2**each) for each in range(11)]
    assert pause_s() == PAUSE_S_MIN


def test_periods() -> None:
    history = History()
    history.add(Tick(10.0, 5.0, 3.0))
    assert (history.latest(), history.recent()) == (Period(0, 0, 0), Period(0, 0, 1))

    history.add(Tick(12.0, 9.0, 4.0))
    assert history.latest() == history.recent() == Period(4, 1, 2)

    history.add(Tick(12.5, 13.0, 8.0))
    history.add(Tick(13.0, 25.0, 20.0))
    assert history.latest() == Period(12, 12, 0.5)
    assert history.recent(1) == history.recent(16) == Period(16, 16, 1)
    assert history.recent(17) == Period(20, 17, 3)
    assert history.recent(17).given_up == 3
