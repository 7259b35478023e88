"""The rules for leaving a level: its evidence, its patience, the comparison and the return."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf

import pytest

from lb.balance.failover import MOVES_MAX, MOVES_PER_ENDPOINT, MOVES_WHILE_CONNECTING, moves_per_step
from lb.balance.load_figures import LEVEL_SERVED_AT, LEVEL_TRIED_AT, SELECTED_AT
from lb.balance.outlier import INCONCLUSIVE, PASSED, REJECTED, ROUNDS, STATUS, TIMEOUT, Ejection
from lb.balance.record_table import RECORD_WORDS, Words
from lb.balance.standby import patience
from lb.balance.standby.comparison import (
    ROUNDS_MAX,
    UNCONFIRMED_HOLD_S,
    LevelComparison,
    LevelFacts,
    LevelStage,
    ProbedPages,
)
from lb.balance.standby.evidence import RECENT_S, RECENT_SUCCESSES, STRANGERS_MAX, PageEvidence, Visit
from lb.balance.standby.known_pages import KNOWN_PAGES_MAX, MEMORY_S, RENEW_S, KnownPages
from lb.balance.standby.patience import SILENCE_S_MAX, SILENCE_S_MIN, STEP_S_MIN, Patience
from lb.balance.standby.returning import ANY_TRIAL_S, TrialRisk, is_trial_due, take_probe_turn

ERRORS = 5
START = 1000.0
SHORTEST = Patience(STEP_S_MIN, SILENCE_S_MIN, SILENCE_S_MIN)


def words() -> Words:
    return memoryview(bytearray(8 * RECORD_WORDS)).cast("d")


# --- Evidence ---


def visit_of(name: str, host: bytes = b"a") -> Visit:
    """A name in capitals is a request with credentials, and one with `!` is a write."""
    return Visit((host, "/" + name), has_credentials=name.isupper(), is_read="!" not in name)


def evidence_after(history: str) -> tuple[PageEvidence, float, float]:
    """Play words such as `+cart` for a success and `-cart` for a failure. `+` alone is the home page."""
    evidence, served_at, now = PageEvidence(), 0.0, START
    for word in history.split():
        now += 1
        if word == "later":
            now += RECENT_S
        elif word[0] == "+":
            evidence.record_success(visit_of(word[1:]), now)
            served_at = now
        else:
            evidence.record_failure(visit_of(word[1:]), served_at, now)
    return evidence, served_at, now


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("+cart +news -cart -news", True),
        ("+cart +news -cart", False),
        ("+cart +news " + "-cart " * 50, False),  # The other page may still work.
        ("+cart " + "-bad -worse -worst " * 20, False),  # These have never worked.
        ("+ +cart +news - -cart", False),  # `/` and one more URL.
        ("+cart +news +user -cart +user -cart -news", False),  # The first is known to be broken.
        ("+cart +news +user -cart +user +cart -cart -news", True),
        ("+cart +news -cart -news +user", False),
        ("+only" + " -only" * (ERRORS - 1), False),
        ("+only" + " -only" * ERRORS, True),
        ("-cart " * ERRORS, True),  # The level has never worked.
        ("+ +only" + " -only" * ERRORS, True),  # The probes ask for `/`.
        ("+cart +news +APP -cart -news", False),  # The users who are logged in may still be served.
        ("+cart +news +APP -cart -APP", True),
        ("+cart +news +APP later -cart -news", True),
        ("+rare" + " +only" * RECENT_SUCCESSES + " -only" * ERRORS, True),
        ("+rare" + " +only" * 9 + " -only" * ERRORS, False),
        ("+order!" + " +only" * RECENT_SUCCESSES + " -only" * ERRORS, False),
        ("+rare later +only" + " -only" * ERRORS, True),
    ],
)
def test_only_pages_that_used_to_work_show_a_failure(history: str, expected: bool) -> None:
    evidence, served_at, now = evidence_after(history)

    assert evidence.shows_failure(ERRORS, served_at, now) is expected


def test_a_page_that_clients_do_not_ask_for_is_left_to_its_probe() -> None:
    evidence, served_at, now = evidence_after("+cart +news" + " -cart" * ERRORS)
    evidence.probed = {(b"a", "/news")}

    assert evidence.shows_failure(ERRORS, served_at, now)


def test_one_page_on_two_hosts_is_one_page() -> None:
    evidence = PageEvidence()
    for page in ((b"a", "/cart"), (b"b", "/cart"), (b"a", "/news")):
        evidence.record_success(Visit(page), START)

    assert evidence.record_failure(visit_of("cart"), START, START + 1)
    assert evidence.record_failure(visit_of("cart", b"b"), START, START + 1)
    assert not evidence.shows_failure(ERRORS, START, START + 1)


@pytest.mark.parametrize("count", [STRANGERS_MAX - 1, STRANGERS_MAX])
def test_many_unknown_pages_count_on_a_site_whose_urls_hardly_repeat(count: int) -> None:
    known = " ".join(f"+known{number}" for number in range(20))
    evidence, served_at, now = evidence_after(known + "".join(f" -new{each}" for each in range(count)))
    unanswered = [visit_of(f"new{each}") for each in range(count)]

    assert evidence.shows_failure(ERRORS, served_at, now) is (count == STRANGERS_MAX)
    assert evidence.shows_silence(unanswered, ERRORS, now) is (count == STRANGERS_MAX)


def test_the_pages_of_a_level_that_was_left_count_again_in_its_next_outage() -> None:
    evidence, _, now = evidence_after("+cart +news -cart -news")
    evidence.end_run(forgives=True)

    assert not evidence.shows_failure(ERRORS, now, now)
    assert evidence.record_failure(visit_of("cart"), now, now + 1)


@pytest.mark.parametrize(
    ("unanswered", "expected"),
    [("cart news", True), ("cart", False), ("cart " * 9, False), ("poll wait sync watch feed", False)],
)
def test_only_pages_that_used_to_work_show_a_silence(unanswered: str, expected: bool) -> None:
    evidence, _, now = evidence_after("+cart +news")
    pages = [visit_of(name) for name in unanswered.split()]

    assert evidence.shows_silence(pages, ERRORS, now) is expected


@pytest.mark.parametrize("seed", range(20))
def test_no_order_of_requests_turns_the_home_page_and_one_other_into_evidence(seed: int) -> None:
    rng = random.Random(seed)
    history = ["+", "+search", "+cart"]
    for _ in range(200):
        history.append(rng.choice(["-", "-search", "-never"] * 5 + ["+cart"]))
        evidence, served_at, now = evidence_after(" ".join(history))
        assert not evidence.shows_failure(ERRORS, served_at, now)


# --- Patience ---


def silence_s(level: Words, now: float, usual_s: float = 0.0, timeout_s: float = inf) -> float:
    return patience.patience_for(level, usual_s, 0.0, timeout_s, now).silence_s


def test_a_level_that_proves_to_be_only_busy_gets_longer_for_a_time() -> None:
    level = words()
    patience.record_stall(level, START + 1)
    patience.record_answer(level, START, START + 7, is_served=True)

    assert silence_s(level, START + 86_400) > 7
    assert silence_s(level, START + 7 + patience.BUSY_MEMORY_S) == SILENCE_S_MIN


@pytest.mark.parametrize(("stalled_at", "started"), [(0.0, START), (START - 1, START)])
def test_a_slow_response_proves_nothing_unless_a_probe_stalled_meanwhile(
    stalled_at: float, started: float
) -> None:
    level = words()
    patience.record_stall(level, stalled_at)
    patience.record_answer(level, started, START + 30, is_served=True)

    assert silence_s(level, START + 30) == SILENCE_S_MIN


def test_slow_applications_get_longer_up_to_their_timeout() -> None:
    assert patience.patience_for(words(), 0.02, 0.02, inf, START) == SHORTEST
    assert patience.patience_for(words(), 3.0, 60.0, inf, START) == Patience(2.0, 9.0, 10.0)
    assert silence_s(words(), START, usual_s=3.0, timeout_s=2.0) == 2.0
    assert silence_s(words(), START, usual_s=1e6) <= SILENCE_S_MAX


def test_a_refusal_is_an_answer_but_ends_no_run_of_failures() -> None:
    level = words()
    patience.record_answer(level, START, START + 1, is_served=False)

    assert level[LEVEL_SERVED_AT] == 0


# --- Known pages ---


def test_a_busy_host_does_not_displace_the_page_of_a_quiet_one() -> None:
    known: KnownPages[str] = KnownPages()
    known.add((b"quiet", b"/"), "quiet", START)
    for number in range(50):
        known.add((b"busy", b"/%d" % number), f"busy {number}", START + number)

    probes = known.probes(START + 50)
    assert (len(probes), probes[0], probes[-1]) == (KNOWN_PAGES_MAX, "busy 49", "quiet")
    assert [known.wants((b"quiet", b"/"), START + each) for each in (1, RENEW_S)] == [False, True]
    assert known.probes(START + 50 + MEMORY_S) == []


# --- The comparison ---


@dataclass(frozen=True)
class Page:
    path: str
    is_home: bool = False
    has_worked: bool = True


HOME, KNOWN = Page("/", is_home=True, has_worked=False), Page("/known")
TICK_S = 0.01
HANGS = "hangs"

type Answers = Callable[[str, Page, float], str]  # By the endpoint, the page and the seconds so far.


@dataclass
class Outcome:
    stage: LevelStage
    seconds: float
    held_s: float
    released: int
    probes: list[tuple[str, str]]


def compare(
    pool: Answers | str,
    standby: Answers | str = PASSED,
    *,
    is_stall: bool = False,
    has_requests: bool = True,
    home: Page = HOME,
    known: Sequence[Page] = (KNOWN,),
    facts: Callable[[float], LevelFacts] = lambda _: LevelFacts(0.0, 0.0, has_failed=True, is_busy=False),
) -> Outcome:
    """Run a comparison of the endpoints a and b with s. A probe takes one tick, unless it `HANGS`."""
    waits = SHORTEST
    comparison = LevelComparison("ab", "s", ProbedPages(home, known, KNOWN), waits, START, is_stall=is_stall)
    outcome, pending = Outcome(LevelStage.FIRST, 0.0, 0.0, 0, []), []
    for tick in range(3000):
        outcome.seconds, now = tick * TICK_S, START + tick * TICK_S
        for due_at, question, result in pending:
            question.result = result if now >= due_at else ""
        current = facts(outcome.seconds)
        for question in comparison.advance(current, now):
            answers = standby if question.endpoint == "s" else pool
            result = (
                answers
                if isinstance(answers, str)
                else answers(question.endpoint, question.page, now - START)
            )
            pending.append(
                (now + waits.silence_s, question, TIMEOUT) if result == HANGS else (now, question, result)
            )
            outcome.probes.append((question.endpoint, question.page.path))
        outcome.stage = comparison.stage
        if comparison.stage in (LevelStage.KEEP, LevelStage.LEAVE):
            return outcome
        outcome.held_s += TICK_S * comparison.holds_requests(current, now)
        if has_requests and comparison.wants_release(current, now):
            comparison.record_release(now)
            outcome.released += 1
    raise AssertionError("the comparison does not end")


def without_evidence(_: float) -> LevelFacts:
    return LevelFacts(0.0, 0.0, has_failed=False, is_busy=False)


def test_a_working_home_page_costs_one_probe() -> None:
    outcome = compare(PASSED)

    assert (outcome.stage, outcome.probes) == (LevelStage.KEEP, [("a", "/")])


def test_a_level_that_fails_every_round_between_two_passes_of_the_standby_is_left() -> None:
    outcome = compare(STATUS)

    assert outcome.stage is LevelStage.LEAVE
    assert (outcome.probes.count(("b", "/")), outcome.probes.count(("s", "/"))) == (ROUNDS, 2)
    assert 2 * STEP_S_MIN < outcome.seconds < 3 * STEP_S_MIN
    assert outcome.held_s == pytest.approx(outcome.seconds)


@pytest.mark.parametrize(
    ("pool", "standby"),
    [
        pytest.param(STATUS, STATUS, id="the standby fails too"),
        pytest.param(STATUS, INCONCLUSIVE, id="the standby is in maintenance"),
        pytest.param(STATUS, lambda _, __, at: STATUS if at > 0.2 else PASSED, id="the standby fails later"),
        pytest.param(INCONCLUSIVE, PASSED, id="maintenance"),
        pytest.param(lambda name, *_: PASSED if name == "b" else STATUS, PASSED, id="one survivor"),
        pytest.param(lambda name, *_: REJECTED if name == "b" else STATUS, PASSED, id="an API's survivor"),
        pytest.param(lambda _, page, __: STATUS if page is HOME else PASSED, PASSED, id="only / is broken"),
        pytest.param(lambda _, __, at: STATUS if at < 0.4 else PASSED, PASSED, id="a brief failure"),
        pytest.param(lambda _, page, __: STATUS if page is HOME else REJECTED, PASSED, id="another host"),
        pytest.param(REJECTED, PASSED, id="everything needs a login"),
        pytest.param(
            lambda _, page, __: REJECTED if page is HOME else STATUS,
            REJECTED,
            id="the standby lacks the page",
        ),
    ],
)
def test_any_doubt_keeps_the_level(pool: Answers | str, standby: Answers | str) -> None:
    assert compare(pool, standby).stage is LevelStage.KEEP


def test_an_api_is_judged_by_a_page_that_has_worked() -> None:
    def api(_: str, page: Page, __: float) -> str:
        return REJECTED if page is HOME else STATUS

    outcome = compare(api)

    assert (outcome.stage, outcome.probes[-1]) == (LevelStage.LEAVE, ("s", "/known"))
    assert compare(api, facts=without_evidence).probes == [("a", "/")]


def test_probes_alone_leave_no_level_and_held_requests_go_on_one_by_one() -> None:
    outcome = compare(STATUS, facts=without_evidence)

    assert (outcome.stage, outcome.probes.count(("b", "/"))) == (LevelStage.KEEP, ROUNDS_MAX)
    assert 1 < outcome.released < ROUNDS_MAX


def test_one_request_tests_a_level_whose_home_page_is_slow() -> None:
    assert compare(HANGS).released == 1


def test_one_request_tests_a_stalled_level_if_no_known_page_can() -> None:
    tested = compare(HANGS, is_stall=True, known=(), facts=without_evidence)
    untested = compare(HANGS, is_stall=True, known=(), facts=without_evidence, has_requests=False)

    assert (tested.released, tested.stage, untested.stage) == (1, LevelStage.LEAVE, LevelStage.KEEP)


def test_a_standby_must_have_the_home_page_if_the_level_had_one() -> None:
    assert compare(STATUS, REJECTED).stage is LevelStage.LEAVE
    assert compare(STATUS, REJECTED, home=Page("/", is_home=True)).stage is LevelStage.KEEP


def test_a_frozen_standby_does_not_prolong_the_hold() -> None:
    outcome = compare(STATUS, HANGS)

    assert (outcome.stage, outcome.held_s) == (LevelStage.KEEP, pytest.approx(UNCONFIRMED_HOLD_S, abs=0.02))


def test_a_new_request_that_is_served_keeps_the_level() -> None:
    def facts(at: float) -> LevelFacts:
        served_at = START + 0.3 if at > 0.3 else 0.0
        return LevelFacts(served_at, served_at, has_failed=True, is_busy=False)

    assert compare(STATUS, facts=facts).stage is LevelStage.KEEP


@pytest.mark.parametrize(
    ("last_s", "expected"), [(0.4, LevelStage.LEAVE), (6.0, LevelStage.LEAVE), (inf, LevelStage.KEEP)]
)
def test_responses_to_older_requests_postpone_the_verdict(last_s: float, expected: LevelStage) -> None:
    outcome = compare(STATUS, facts=lambda at: LevelFacts(START + min(at, last_s), 0.0, True, False))

    assert (outcome.stage, outcome.seconds > 0.9) == (expected, True)


def test_a_level_that_is_still_at_work_gets_the_time_to_finish() -> None:
    outcome = compare(STATUS, facts=lambda _: LevelFacts(0.0, 0.0, has_failed=True, is_busy=True))

    assert (outcome.stage, outcome.seconds > SILENCE_S_MIN) == (LevelStage.LEAVE, True)


def test_a_silent_level_is_left_after_its_time_and_nothing_is_held_before_the_probe_stalls() -> None:
    outcome = compare(HANGS, is_stall=True, facts=without_evidence)

    assert (outcome.stage, outcome.released) == (LevelStage.LEAVE, 0)
    assert SILENCE_S_MIN < outcome.held_s < outcome.seconds - STEP_S_MIN


def test_any_response_ends_a_silence() -> None:
    def facts(at: float) -> LevelFacts:
        return LevelFacts(START + 3 if at > 3 else 0.0, 0.0, has_failed=False, is_busy=True)

    outcome = compare(HANGS, is_stall=True, facts=facts)

    assert (outcome.stage, outcome.seconds) == (LevelStage.KEEP, pytest.approx(3, abs=0.05))


def test_slow_requests_beside_a_broken_home_page_are_no_stall() -> None:
    outcome = compare(STATUS, is_stall=True, facts=without_evidence)

    assert (outcome.stage, outcome.held_s) == (LevelStage.KEEP, 0)


@pytest.mark.parametrize("seed", range(200))
def test_every_comparison_ends_and_no_level_is_left_after_passing_a_probe(seed: int) -> None:
    rng = random.Random(seed)
    results = rng.choices([STATUS, HANGS, "connect", PASSED, REJECTED], [9, 3, 3, 1, 1], k=4)
    given: list[str] = []

    def pool(*_: object) -> str:
        given.append(rng.choice(results))
        return given[-1]

    facts = LevelFacts(0.0, 0.0, has_failed=rng.random() < 0.7, is_busy=rng.random() < 0.3)
    outcome = compare(pool, is_stall=rng.random() < 0.3, facts=lambda _: facts)

    assert outcome.stage is LevelStage.KEEP or PASSED not in given


# --- Returning, and moving a queue ---


@pytest.mark.parametrize(
    ("risk", "cause", "after_s", "expected"),
    [
        (TrialRisk.NONE, "connect", 0.5, False),
        (TrialRisk.NONE, "connect", 1.5, True),
        (TrialRisk.UNLESS_STATUS, STATUS, 0.5, False),
        (TrialRisk.UNLESS_STATUS, STATUS, 1.5, True),
        (TrialRisk.UNLESS_STATUS, TIMEOUT, ANY_TRIAL_S - 1, False),
        (TrialRisk.PROMISING, STATUS, 0.0, True),
        (TrialRisk.PROMISING, TIMEOUT, 1.5, False),
        (TrialRisk.ALL, STATUS, ANY_TRIAL_S - 1, False),
        (TrialRisk.ALL, TIMEOUT, ANY_TRIAL_S, True),
    ],
)
def test_a_trial_that_can_cost_a_request_is_rare(
    risk: TrialRisk, cause: str, after_s: float, expected: bool
) -> None:
    level, endpoint = words(), words()
    level[LEVEL_TRIED_AT] = endpoint[SELECTED_AT] = START

    assert is_trial_due(level, endpoint, Ejection(1.0, 2.0, 1, cause, 0), risk, START + after_s) is expected


def test_no_trial_is_due_before_the_pause_has_ended() -> None:
    ejection = Ejection(START, START + 60, 1, STATUS, 0)

    assert not any(is_trial_due(words(), words(), ejection, risk, START + 59) for risk in TrialRisk)


def test_other_workers_probe_only_if_the_reporter_does_not() -> None:
    level = words()
    turns = [(0, True), (0.5, True), (1.5, False), (1.6, True), (5, False)]

    taken = [take_probe_turn(level, START + at, is_reporter=is_reporter) for at, is_reporter in turns]

    assert taken == [True, False, False, True, True]


@pytest.mark.parametrize(
    ("are_connecting", "expected"),
    [
        ([False], MOVES_PER_ENDPOINT),
        ([True, False], MOVES_WHILE_CONNECTING + MOVES_PER_ENDPOINT),
        ([False] * 5000, MOVES_MAX),
        ([], MOVES_PER_ENDPOINT),  # The requests must get their error.
    ],
)
def test_a_queue_moves_as_fast_as_its_next_backends_accept(are_connecting: list[bool], expected: int) -> None:
    assert moves_per_step(are_connecting) == expected
