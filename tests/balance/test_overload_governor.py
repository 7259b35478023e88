"""The phases of the automatic limit, without requests."""

from math import inf

import pytest

from lb.balance.overload.figures import (
    BEFORE_TRIAL_S,
    BINS,
    COHORT_SIZE,
    LATENCY_S,
    PLACE_S,
    PLACES,
    REVIEW_AT,
    WORDS,
    Figures,
    whole_places,
)
from lb.balance.overload.governor import CALM_S, Change, Governor, Phase

TICK_S = 0.25
BACKENDS = 2


def about(value: float) -> object:
    """The histogram rounds latencies, and the usual rate is reduced by its noise."""
    return pytest.approx(value, rel=0.15)


def new_figures() -> Figures:
    figures = Figures([0.0] * WORDS, [0.0] * BINS)
    figures.open_cohort(-inf)
    return figures


def test_the_latency_is_the_lower_quartile_and_missing_responses_are_slow() -> None:
    figures = new_figures()
    for seconds in (1, 1, 1, 1, 30, 30, 30, 9999):
        figures.record_end(0, seconds, is_served=True)

    assert figures.latency_s(8) == about(1)
    assert figures.latency_s(20) == about(30)
    assert figures.latency_s(40) == inf


@pytest.mark.parametrize(("places", "whole"), [(0.1, 1), (1.7, 1), (1.8, 2), (40, 40)])
def test_a_backend_has_whole_places(places: float, whole: int) -> None:
    assert whole_places(places) == whole


class Script:
    """Shows a governor `rate` requests in each tick, which take as long as the test says."""

    def __init__(self, rate: int = 10) -> None:
        self.figures, self.now, self.rate = new_figures(), 1000.0, rate
        self.governor = Governor(self.figures, self.now)
        self.changes: list[Change] = []
        self.held = 1
        self.busy = 1.0  # The part of the places that is taken.

    @property
    def places(self) -> float:
        return self.figures.words[PLACES]

    @property
    def limit(self) -> tuple[float, float]:
        return self.places, self.figures.words[PLACE_S]

    def tick(self, latency_s: float, served: float = 1.0, *, age_s: float = 0.001) -> Phase:
        self.now += TICK_S
        for number in range(self.rate):
            self.figures.record_start(self.now - age_s)
            self.figures.record_end(self.now - age_s, latency_s, is_served=number < served * self.rate)
        held = self.held if self.places else 0
        if change := self.governor.step(self.now, self.busy * BACKENDS * self.places, held, BACKENDS):
            self.changes.append(change)
        return self.governor.phase

    def play(self, seconds: float, latency_s: float, served: float = 1.0) -> Phase:
        return [self.tick(latency_s, served) for _ in range(round(seconds / TICK_S))][-1]

    def until(self, phase: Phase, latency_s: float, served: float = 1.0) -> float:
        """Return the seconds until the governor is in `phase`."""
        return TICK_S * next(count for count in range(1, 9999) if self.tick(latency_s, served) is phase)

    def round(self, latency_s: float, served: float = 1.0) -> Phase:
        """Play until the limit has been set again."""
        began = self.governor._window_from
        return next(
            phase
            for _ in range(999)
            if (phase := self.tick(latency_s, served)) and self.governor._window_from > began
        )

    def collapse(self, usual_s: float = 0.5, patience_s: float = 8.0) -> None:
        self.play(10, usual_s)
        self.until(Phase.TRICKLE, patience_s, served=0)

    def grow(self, usual_s: float = 0.5) -> None:
        self.collapse(usual_s)
        self.until(Phase.GROW, usual_s)

    def hold(self) -> None:
        """Reach a limit with a ceiling of about 1.5 s."""
        self.grow()
        self.play(1, 0.5)
        self.until(Phase.HOLD, 2.5)


@pytest.fixture
def script() -> Script:
    return Script()


# WATCH and TRICKLE


def test_no_trial_starts_while_most_clients_are_served(script: Script) -> None:
    script.play(10, 0.5)
    script.rate = 5

    assert script.play(60, 5, served=0.6) is Phase.WATCH
    assert (script.limit, script.changes, script.figures.words[LATENCY_S]) == ((0, inf), [], about(5))


def test_a_trial_starts_if_only_a_few_clients_are_still_served(script: Script) -> None:
    script.play(10, 0.5)

    assert script.until(Phase.TRICKLE, 8, served=0.1) < 2


def test_the_end_of_a_limit_needs_new_evidence(script: Script) -> None:
    script.collapse()
    script.governor.release(Change.CALM)

    assert script.until(Phase.TRICKLE, 8, served=0) == 1


@pytest.mark.parametrize(("rate", "seconds"), [(1, 4), (10, 1)])
def test_a_window_needs_enough_requests_and_time(rate: int, seconds: float) -> None:
    assert Script(rate).until(Phase.TRICKLE, 8, served=0) == seconds


@pytest.mark.parametrize(("rate", "limit"), [(10, (2.25, 1)), (1, (1, 4.7))])
def test_a_trial_admits_an_eighth_of_the_usual_rate(rate: int, limit: tuple[float, float]) -> None:
    script = Script(rate)
    script.collapse()

    assert script.limit == about(limit)
    assert (script.places > 2) is (rate == 10)
    assert script.figures.words[BEFORE_TRIAL_S] == about(8)


def test_without_a_usual_rate_the_load_is_taken_for_twice_the_capacity() -> None:
    script = Script(2)
    script.play(0.5, 8, served=0)
    script.until(Phase.TRICKLE, 8, served=0)

    assert script.limit == about((1, 4))


def test_a_trickle_that_serves_nobody_ends_and_is_not_repeated_at_once(script: Script) -> None:
    script.collapse()

    assert script.until(Phase.WATCH, 1, served=0) == about(60 + 8 * 8)
    assert (script.limit, script.changes) == ((0, inf), [Change.STARTED, Change.NO_EFFECT])
    assert script.until(Phase.TRICKLE, 8, served=0) == about(10)


def test_a_limit_that_holds_nothing_is_not_announced(script: Script) -> None:
    script.held = 0
    script.play(30, 0.5)
    script.collapse()

    assert script.until(Phase.WATCH, 8, served=0) == CALM_S + TICK_S
    assert script.changes == []


def test_a_trial_whose_load_ends_is_not_called_useless(script: Script) -> None:
    script.collapse()
    script.play(5, 8, served=0)
    script.rate = script.held = 0

    assert script.until(Phase.WATCH, 0) == CALM_S + TICK_S
    assert script.changes == [Change.STARTED, Change.CALM]


def test_one_served_request_of_the_trickle_ends_it(script: Script) -> None:
    script.collapse()

    assert script.tick(0.5, served=0.1) is Phase.TRICKLE  # Not all workers had the limit yet.
    assert script.tick(0.5, served=0.1) is Phase.GROW


@pytest.mark.parametrize(("served", "phase"), [(0.75, Phase.TRICKLE), (0.8, Phase.GROW)])
def test_so_does_the_end_of_a_stall(served: float, phase: Phase) -> None:
    script = Script(20)
    script.collapse()

    assert [script.tick(7, served, age_s=60) for _ in range(8)][-1] is phase


# GROW


@pytest.mark.parametrize(("usual_s", "places"), [(0.5, 18 * 2.5), (3, 18 * 4)])
def test_the_usual_traffic_is_then_admitted_at_once(script: Script, usual_s: float, places: float) -> None:
    script.grow(usual_s)

    assert script.limit == about((places, 8))


def test_the_first_requests_without_a_backlog_count_at_once(script: Script) -> None:
    script.grow(0.2)
    before = script.places

    script.tick(0.2)

    assert script.places > before


def test_a_tick_without_responses_changes_nothing(script: Script) -> None:
    script.grow()
    before, script.rate = script.limit, 0

    assert (script.play(5, 0), script.limit) == (Phase.GROW, before)


def test_a_quiet_site_grows_by_its_own_rate() -> None:
    script = Script(1)
    script.grow(0.1)
    for _ in range(20):
        script.rate = 0
        script.play(0.75, 0)
        script.rate = 1
        script.tick(0.1)

    assert script.places < 4  # One request per second needs two on each backend.


@pytest.mark.parametrize(("held", "added"), [(1, 5), (0, 0)])
def test_each_served_client_adds_a_place_while_others_wait(script: Script, held: int, added: int) -> None:
    script.grow(0.2)
    script.play(1, 0.5)
    script.held = held

    for _ in range(4):
        before = script.places
        script.tick(0.5)
        assert script.places - before == pytest.approx(added)


@pytest.mark.parametrize(("latency_s", "tolerated_s"), [(0.5, 4), (4, 6)])
def test_the_places_stop_at_what_can_be_served_in_half_the_patience(
    script: Script, latency_s: float, tolerated_s: float
) -> None:
    script.grow()

    assert script.play(20, latency_s) is Phase.GROW
    assert script.places == about(40 * tolerated_s / BACKENDS)
    before, script.rate = script.places, 2
    script.play(3, latency_s)
    assert script.places == before


def test_a_site_that_has_recovered_raises_no_alarm(script: Script) -> None:
    script.grow()
    script.held = 0

    assert not script.figures.shows_overload
    script.until(Phase.WATCH, 0.5)
    assert script.changes == [Change.STARTED, Change.CALM]


@pytest.mark.parametrize(("latency_s", "phase"), [(7.5, Phase.WATCH), (5.5, Phase.GROW)])
def test_a_trial_fails_at_once_unless_the_latency_has_fallen(
    script: Script, latency_s: float, phase: Phase
) -> None:
    script.grow()

    assert script.play(0.5, latency_s) is phase
    assert (Change.NO_EFFECT in script.changes) is (phase is Phase.WATCH)


@pytest.mark.parametrize(
    ("lowest_s", "latency_s", "ceiling_s"),
    [(0.5, 1.6, 0), (0.5, 2.5, 1.5), (0.1, 2.5, 0.8), (2, 2.5, 0), (2, 3.6, 4), (4, 7.5, 6)],
)
def test_the_limit_holds_once_the_latency_rises_again(
    script: Script, lowest_s: float, latency_s: float, ceiling_s: float
) -> None:
    script.grow()
    script.play(1, lowest_s)
    script.held, before = 0, script.places

    assert script.play(0.5, latency_s) is Phase.GROW
    phase = script.play(0.5, latency_s)

    assert script.figures.shows_overload is (phase is Phase.HOLD) is (ceiling_s > 0)
    if ceiling_s:
        assert script.governor.ceiling_s == about(ceiling_s)
        assert script.limit == (before / 2, about(4 * max(latency_s, ceiling_s)))
        assert script.figures.words[BEFORE_TRIAL_S] == 0


def test_single_slow_windows_confirm_nothing(script: Script) -> None:
    script.grow()

    assert {script.play(0.5, latency_s) for latency_s in (0.5, 2.5) * 9} == {Phase.GROW}


def test_a_limit_that_has_held_nothing_raises_no_alarm(script: Script) -> None:
    script.held = 0
    script.hold()

    assert not script.figures.shows_overload


def test_each_trial_starts_afresh(script: Script) -> None:
    script.hold()
    assert script.governor.release(Change.SWITCHED_OFF) is Change.SWITCHED_OFF
    assert script.governor.release(Change.SWITCHED_OFF) is None

    script.grow(3)

    assert script.play(2, 3) is Phase.GROW
    assert not script.figures.shows_overload
    assert script.changes == [Change.STARTED] * 2


def test_a_trial_that_finds_a_backlog_resets_the_pause(script: Script) -> None:
    script.collapse()
    script.until(Phase.WATCH, 8, served=0)
    script.play(20, 0.5)
    script.hold()
    script.until(Phase.WATCH, 0.5, served=0)

    assert script.until(Phase.TRICKLE, 8, served=0) == about(10)


# Reviews


@pytest.mark.parametrize("reach", [Script.grow, Script.hold])
def test_a_limit_ends_if_the_admitted_requests_keep_failing(script: Script, reach: object) -> None:
    reach(script)

    assert script.until(Phase.WATCH, 0.5, served=0.5) == about(CALM_S + 2 * 8)
    assert script.changes == [Change.STARTED, Change.NO_EFFECT]


def test_a_limit_that_has_helped_gets_one_more_trial_if_its_requests_fail(script: Script) -> None:
    script.hold()
    assert script.play(100, 1.2, served=0.6) is Phase.HOLD
    script.play(script.figures.words[REVIEW_AT] - script.now + TICK_S, 1.2)

    assert script.until(Phase.TRICKLE, 1.2, served=0.5) == about(CALM_S + 8)
    assert script.figures.words[BEFORE_TRIAL_S] == about(8)
    assert script.figures.shows_overload

    script.until(Phase.WATCH, 0.5, served=0.5)
    assert script.changes == [Change.STARTED, Change.NO_EFFECT]


# HOLD and CUT


@pytest.mark.parametrize(
    ("latency_s", "held", "growth"), [(0.2, 1, 2), (0.6, 1, 1.5), (1.2, 1, 1.2), (0.2, 0, 1)]
)
def test_the_limit_grows_faster_the_lower_the_latency(
    script: Script, latency_s: float, held: int, growth: float
) -> None:
    script.hold()
    before, script.held = script.places, held

    assert script.round(latency_s) is Phase.HOLD
    assert script.limit == about((growth * before, 4 * 1.5))


@pytest.mark.parametrize("busy", [0.5, 1, 2])
def test_a_cut_halves_the_places_that_are_in_use(script: Script, busy: float) -> None:
    script.hold()
    before, script.busy = script.places, busy

    assert script.round(3) is Phase.CUT
    assert script.limit == (min(1, busy) * before / 2, about(4 * 3))


@pytest.mark.parametrize(
    ("latency_s", "phase", "factor", "ceiling_s"),
    [
        (1.2, Phase.HOLD, 0.6, 1.5),
        (2, Phase.CUT, 0.25, 1.5),
        (2.8, Phase.HOLD, 1, 3.6),
        (9, Phase.HOLD, 1, 3.9),
    ],
)
def test_a_cut_is_undone_unless_it_shortens_the_responses(
    script: Script, latency_s: float, phase: Phase, factor: float, ceiling_s: float
) -> None:
    script.hold()
    before = script.places
    script.round(3)

    assert script.round(latency_s) is phase
    assert (script.places, script.governor.ceiling_s) == (pytest.approx(factor * before), about(ceiling_s))


def test_a_later_rise_gets_a_new_cut(script: Script) -> None:
    script.hold()
    script.round(3)
    script.round(1.2)

    assert script.round(3) is Phase.CUT


def test_a_stall_does_not_raise_the_ceiling(script: Script) -> None:
    script.hold()
    script.round(8, served=0.5)

    assert script.round(8, served=0.5) is Phase.HOLD
    assert script.governor.ceiling_s == about(1.5)


@pytest.mark.parametrize(("rate", "latency_s", "seconds"), [(1, 0.2, 4.5), (20, 0.2, 1), (20, 0.9, 1.75)])
def test_a_round_waits_for_enough_requests_and_for_their_latency(
    script: Script, rate: int, latency_s: float, seconds: float
) -> None:
    script.hold()
    began, script.rate = script.now, rate

    script.round(latency_s)

    assert script.now - began == seconds


def test_a_round_ends_even_if_its_requests_are_lost_with_their_worker(script: Script) -> None:
    script.hold()
    script.figures.words[COHORT_SIZE] += 1000

    assert script.until(Phase.CUT, 0.2) == about(4 * 2.5)


# Another worker takes over.


@pytest.mark.parametrize("is_successor", [True, False])
def test_a_successor_keeps_the_limit(script: Script, is_successor: bool) -> None:
    script.hold()
    kept = Phase.HOLD, (script.places, about(4 * 1.5)), True

    governor = Governor(script.figures, script.now, is_successor=is_successor)

    assert (governor.phase, script.limit, script.figures.shows_overload) == (
        kept if is_successor else (Phase.WATCH, (0, inf), False)
    )


def test_a_successor_announces_only_the_end(script: Script) -> None:
    script.hold()
    script.governor, script.held = Governor(script.figures, script.now, is_successor=True), 0

    assert script.until(Phase.WATCH, 0.5) == CALM_S + TICK_S
    assert script.changes == [Change.STARTED, Change.CALM]


@pytest.mark.parametrize(("helps_s", "phase"), [(0, Phase.WATCH), (30, Phase.TRICKLE)])
@pytest.mark.parametrize(("reach", "patience_s"), [(Script.collapse, 8), (Script.hold, 4 * 2.5)])
def test_a_successor_reviews_the_limit(
    script: Script, reach: object, patience_s: float, helps_s: float, phase: Phase
) -> None:
    reach(script)
    script.governor = Governor(script.figures, script.now, is_successor=True)
    script.play(helps_s + TICK_S, 1.2, served=helps_s > 0)

    assert script.until(phase, 1.2, served=0) < 150
    assert script.figures.words[BEFORE_TRIAL_S] == about(patience_s if helps_s else 0)
    assert script.changes.count(Change.NO_EFFECT) == (phase is Phase.WATCH)


def test_a_successor_starts_a_trial_if_nobody_is_served(script: Script) -> None:
    script.play(10, 0.5)
    script.governor = Governor(script.figures, script.now, is_successor=True)
    assert script.governor.phase is Phase.WATCH

    assert script.play(2, 4, served=0) is Phase.TRICKLE


def test_a_successor_completes_a_trial(script: Script) -> None:
    script.collapse()
    before = script.places
    script.governor = Governor(script.figures, script.now, is_successor=True)

    script.until(Phase.GROW, 0.5)

    assert script.places == before
