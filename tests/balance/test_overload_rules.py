"""The rules of the automatic limit and of the queue's order, without requests."""

from math import inf

import pytest

from lb.balance import queue_order
from lb.balance.overload.figures import BINS, COHORT_SIZE, PLACES, WORDS, Figures, whole_places
from lb.balance.overload.governor import Change, Governor, Phase
from lb.balance.overload.kinds import KINDS_MAX, RequestKinds
from lb.balance.overload.trend import Trend, Window
from lb.balance.record_table import RECORD_WORDS
from lb.http.request_kind import is_auxiliary_path, request_kind

TICK_S = 0.25
WINDOW_S = 0.5  # In this time, `Script` ends enough requests for one window.


@pytest.mark.parametrize(
    ("target", "kind"),
    [
        (b"/", b"GET /"),
        (b"*", b"GET /"),
        (b"/shop/item/17?x=a.css", b"GET /shop"),
        (b"/a/b/logo.png?v=2", b"GET /*.png"),
        (b"/" + b"a" * 500 + b".css", b"GET /*.css"),
        (b"/index.php", b"GET /index.php"),
        (b"/api/orders/17", b"GET /api/orders"),
        (b"/shop.Orders/List", b"GET /shop.Orders/List"),
        (b"/" + b"a" * 500, b"GET /" + b"a" * 199),
    ],
)
def test_similar_requests_have_one_kind(target: bytes, kind: bytes) -> None:
    assert request_kind(b"GET", target) == kind


def test_the_kind_of_an_asset_still_looks_like_one() -> None:
    assert is_auxiliary_path(request_kind(b"GET", b"/a/b/font.woff2?v=2"))
    assert not is_auxiliary_path(request_kind(b"GET", b"/a/b/report.json"))


def learn(kinds: RequestKinds, *durations: float, backlog_s: float = 0.0, start: float = 0.0) -> bool | None:
    """Record consecutive requests of one kind, and return whether it is exempt."""
    for seconds in durations:
        kinds.record(b"a", start, seconds, backlog_s)
        start += seconds
    return kinds.is_exempt(b"a")


@pytest.mark.parametrize(
    ("durations", "backlog_s", "is_exempt"),
    [
        ((), 0, None),
        ((0.1,), 0, True),
        ((1,), 0, False),
        ((0.1, 1, 1), 0, True),
        ((0.1, 1, 1, 1), 0, False),
        ((0.1, 1, 1, 1), 5, True),
        ((0.1, *[1, 1, 1, 0.1] * 9), 0, False),
        ((1, *[0.1] * 15), 0, True),
    ],
)
def test_a_kind_is_exempt_while_it_is_prompt(
    durations: tuple[float, ...], backlog_s: float, is_exempt: bool | None
) -> None:
    assert learn(RequestKinds(), *durations, backlog_s=backlog_s) is is_exempt


def test_a_stall_that_delays_many_responses_ends_no_exemption() -> None:
    kinds = RequestKinds()
    learn(kinds, 0.01)
    for number in range(100):
        kinds.record(b"a", 1 + number / 100, 3 - number / 100, 0.0)

    assert kinds.is_exempt(b"a")


def test_a_kind_that_has_bypassed_the_backlog_keeps_its_margin_under_the_limit() -> None:
    kinds = RequestKinds()
    learn(kinds, 0.4, backlog_s=5)

    assert learn(kinds, *[0.4] * 20)
    assert not learn(kinds, *[2] * 3, start=99)


@pytest.mark.parametrize(
    ("seconds", "is_served", "is_spared"), [(1, True, True), (2, True, False), (1, False, False)]
)
def test_a_trial_spares_a_kind_that_was_served_ahead_of_the_backlog(
    seconds: float, is_served: bool, is_spared: bool
) -> None:
    kinds = RequestKinds()
    kinds.record(b"a", 0, seconds, 2, is_served=is_served)
    learn(kinds, *[0.5] * 20)

    assert kinds.is_exempt(b"a", before_trial_s=3) is is_spared
    assert not kinds.is_exempt(b"a")


def test_unique_paths_do_not_displace_a_kind_in_use() -> None:
    kinds = RequestKinds()
    for number in range(3 * KINDS_MAX):
        kinds.record(b"%d" % number, 0, 1, 0)
        if number % 100 == 0:
            learn(kinds, 0.01)

    assert (kinds.is_exempt(b"a"), kinds.is_exempt(b"0")) == (True, None)


@pytest.mark.parametrize(
    ("latencies", "responses", "rate"),
    [
        ((1, 1.5, 2), (100, 100, 100), 100),
        ((2, 2.1, 2.2), (100, 100, 100), 0),
        ((0.3, 2, 2), (100, 100, 100), 0),
        ((1, 1.5, 2), (100, 150, 200), 0),
        ((1, 2.5, 1.5), (100, 100, 100), 0),
    ],
    ids=["backlog", "steady", "jump", "more throughput", "falling again"],
)
def test_only_a_gradual_rise_at_the_same_throughput_is_a_backlog(
    latencies: tuple[float, ...], responses: tuple[int, ...], rate: float
) -> None:
    trend = Trend()
    for latency_s, served in zip(latencies, responses, strict=True):
        trend.add(Window(latency_s, served, served, 1.0))

    assert trend.saturated_rate() == rate


def new_figures() -> Figures:
    figures = Figures([0.0] * WORDS, [0.0] * BINS)
    figures.open_cohort(-inf)
    return figures


def test_the_latency_is_the_lower_quartile_and_missing_responses_are_slow() -> None:
    figures = new_figures()
    for seconds in (1, 1, 1, 1, 30, 30, 30, 9999):
        figures.record_end(0, seconds, is_served=True)

    assert figures.latency_s(8) == pytest.approx(1, rel=0.2)
    assert figures.latency_s(20) == pytest.approx(30, rel=0.2)
    assert figures.latency_s(40) == inf


@pytest.mark.parametrize(("places", "whole"), [(0.1, 1), (1.7, 1), (1.8, 2), (40, 40)])
def test_a_backend_has_whole_places(places: float, whole: int) -> None:
    assert whole_places(places) == whole


class Script:
    """Shows a governor 40 requests per second, which take as long as the test says."""

    def __init__(self) -> None:
        self.figures, self.now = new_figures(), 1000.0
        self.governor = Governor(self.figures, self.now)
        self.changes: list[Change] = []

    @property
    def places(self) -> float:
        return self.figures.words[PLACES]

    def play(self, seconds: float, latency_s: float, *, served: int = 10, held: int = 1) -> Phase:
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for number in range(10):
                self.figures.record_start(self.now - 0.001)
                self.figures.record_end(self.now - 0.001, latency_s, is_served=number < served)
            in_flight = 2 * self.places or 40 * latency_s
            if change := self.governor.step(self.now, in_flight, held if self.places else 0, 2):
                self.changes.append(change)
        return self.governor.phase

    def pile_up(self) -> None:
        for latency_s in (1, 1.5, 2, 3, 4):
            assert self.play(1, latency_s) is Phase.WATCH

    def collapse(self) -> None:
        self.pile_up()
        assert self.play(2, 4, served=0) is Phase.TRIAL

    def recover(self) -> None:
        self.collapse()
        assert self.play(1.5, 0.2) is Phase.HOLD

    def until(self, phase: Phase, latency_s: float, served: int = 10) -> None:
        assert any(self.play(TICK_S, latency_s, served=served) is phase for _ in range(200))


def test_no_trial_starts_while_most_clients_are_served() -> None:
    script = Script()
    script.pile_up()

    assert script.play(60, 5, served=6) is Phase.WATCH
    assert not script.changes


@pytest.mark.parametrize("before_s", [0.6, 2, 5])
def test_no_trial_starts_if_the_backends_hang(before_s: float) -> None:
    script = Script()
    script.play(10, before_s)

    assert script.play(60, 5, served=0) is Phase.WATCH


def test_no_trial_starts_if_a_few_clients_give_up_during_a_stall() -> None:
    script = Script()
    script.pile_up()

    for _ in range(200):
        script.now += TICK_S
        script.figures.record_end(script.now - 5, 5, is_served=False)
        assert script.governor.step(script.now, 200, 0, 2) is None


def test_a_trial_needs_two_windows_of_collapse_in_a_row() -> None:
    script = Script()
    script.pile_up()
    for _ in range(20):
        assert script.play(WINDOW_S, 4, served=0) is Phase.WATCH
        assert script.play(WINDOW_S, 4, served=6) is Phase.WATCH

    assert script.play(2 * WINDOW_S, 4, served=0) is Phase.TRIAL


def test_a_backlog_that_has_been_cleared_justifies_no_trial() -> None:
    script = Script()
    script.pile_up()
    script.play(5, 0.3)

    assert script.play(20, 4, served=0) is Phase.WATCH


def test_old_evidence_justifies_no_trial() -> None:
    script = Script()
    script.pile_up()
    script.play(70, 0.3, served=9)

    assert script.play(20, 4, served=0) is Phase.WATCH


def test_a_trial_without_effect_ends_and_is_not_repeated_without_new_evidence() -> None:
    script = Script()
    script.collapse()

    assert script.play(300, 4, served=0) is Phase.WATCH
    assert script.places == 0
    assert script.changes == [Change.STARTED, Change.NO_EFFECT]


def test_the_limit_grows_while_responses_are_prompt_and_ends_without_a_queue() -> None:
    script = Script()
    script.recover()
    before = script.places
    script.play(3, 0.2)
    assert script.places > 2 * before

    assert script.play(11, 0.2, held=0) is Phase.WATCH
    assert (script.places, script.changes) == (0, [Change.STARTED, Change.CALM])


@pytest.mark.parametrize(("after_s", "remains"), [(0.6, True), (1.2, False)])
def test_a_cut_is_undone_unless_it_shortens_the_responses(after_s: float, remains: bool) -> None:
    script = Script()
    script.recover()
    script.play(2, 0.2)
    script.until(Phase.CUT, 1.2)
    cut = script.places
    script.until(Phase.HOLD, after_s)

    assert (script.places < 1.5 * cut) is remains
    assert (script.governor.ceiling_s < 1.2) is remains


def test_a_second_collapse_under_the_limit_gets_a_new_trial() -> None:
    script = Script()
    script.recover()
    script.until(Phase.TRIAL, 4, served=0)

    assert script.changes == [Change.STARTED]


def test_a_round_ends_even_if_its_requests_are_lost_with_their_worker() -> None:
    script = Script()
    script.recover()
    script.figures.words[COHORT_SIZE] += 1000
    script.until(Phase.CUT, 0.2)


@pytest.mark.parametrize("is_successor", [True, False])
def test_a_successor_keeps_the_limit(is_successor: bool) -> None:
    script = Script()
    script.recover()
    places = script.places
    governor = Governor(script.figures, script.now, is_successor=is_successor)

    assert (governor.phase, script.places) == ((Phase.HOLD, places) if is_successor else (Phase.WATCH, 0))


def test_a_successor_starts_the_trial_for_which_its_predecessor_had_the_evidence() -> None:
    script, undisturbed = Script(), Script()
    undisturbed.collapse()
    script.pile_up()
    script.governor = Governor(script.figures, script.now, is_successor=True)

    assert script.play(2, 4, served=0) is Phase.TRIAL
    assert script.places == undisturbed.places


@pytest.mark.parametrize(("latency_s", "served", "phase"), [(0.2, 10, Phase.HOLD), (4, 0, Phase.WATCH)])
def test_a_successor_completes_a_trial(latency_s: float, served: int, phase: Phase) -> None:
    script, undisturbed = Script(), Script()
    for each in (script, undisturbed):
        each.collapse()
    script.governor = Governor(script.figures, script.now, is_successor=True)
    for each in (script, undisturbed):
        each.until(phase, latency_s, served)

    assert (script.changes, script.places) == (undisturbed.changes, undisturbed.places)


@pytest.mark.parametrize(
    ("turns", "give_ups", "is_reversed"), [(0, 2, False), (0, 3, True), (100, 9, False), (100, 11, True)]
)
def test_the_newest_request_goes_first_once_a_tenth_of_the_clients_give_up(
    turns: int, give_ups: int, is_reversed: bool
) -> None:
    words = [0.0] * RECORD_WORDS
    for _ in range(turns):
        queue_order.record_turn(words, 100.0)
    for _ in range(give_ups):
        queue_order.record_give_up(words, 100.0)

    assert queue_order.is_newest_first(words, 109.0) is is_reversed
    assert not queue_order.is_newest_first(words, 111.0)
