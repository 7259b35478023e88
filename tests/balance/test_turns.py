"""The exact turns of `round_robin` and `least_requests`, also across retries and changes of the pool."""

import random

import pytest

from balance.backends import Backend, backends_of, many, names, serve
from balance.records import DROPPING, NOW, Draws, write
from lb.balance.auto import STREAM_KEY
from lb.balance.balancer import COMPARED_MAX, candidate_id
from lb.balance.least_requests import TURNS_SAVED_MAX, LeastRequests
from lb.balance.round_robin import (
    SCHEDULE_CANDIDATES_MAX,
    SCHEDULE_TURNS_MAX,
    RoundRobin,
    best_resume_position,
    build_weight_classes,
    candidate_waits_from_classes,
    pick_from_classes,
    smooth_schedule,
)

Waits = dict[str, float]  # By the backend's key.


def by_id(waits: Waits) -> dict[tuple[str, str], float]:
    return {candidate_id(Backend(key)): wait for key, wait in waits.items()}


def round_robin(backends: list[Backend], before: RoundRobin[Backend] | None = None) -> RoundRobin[Backend]:
    """Return a balancer that starts at the beginning of its schedule, unless it resumes `before`."""
    return RoundRobin(backends, Draws(0.0), before)


@pytest.mark.parametrize(
    ("weights", "is_smooth"),
    [
        ([5] + [1] * (SCHEDULE_CANDIDATES_MAX - 1), True),
        ([5] + [1] * SCHEDULE_CANDIDATES_MAX, False),
        ([SCHEDULE_TURNS_MAX - 3, 3], True),
        ([SCHEDULE_TURNS_MAX - 2, 3], False),
    ],
)
def test_only_a_small_pool_follows_the_smooth_schedule(weights: list[int], is_smooth: bool) -> None:
    backends = many(len(weights), [100 * weight for weight in weights])
    smooth = [backends[index] for index in smooth_schedule(weights)[:30]]

    assert (serve(round_robin(backends), 30) == smooth) is is_smooth


@pytest.mark.parametrize(
    ("pool", "picks", "waits"),
    [
        ("", 0, {}),
        ("a b", 1, {"b": 0, "a": 0.5}),
        ("a=2 b c", 1, {"b": 0, "c": 0.25, "a": 1}),
        ("a=3 b", 0, {"a": 0, "b": 0.5}),
    ],
)
def test_wait_is_a_fraction_of_the_interval_between_turns(pool: str, picks: int, waits: Waits) -> None:
    balancer = round_robin(backends_of(pool))
    serve(balancer, picks)

    assert balancer.waits_by_candidate() == by_id(waits)


@pytest.mark.parametrize(
    ("before", "picks", "after", "expected"),
    [
        ("a b c", 1, "a b c d", "b c d a"),
        ("a b c", 1, "c b a", "b a c b"),
        ("a=3 b", 1, "a=3 b", "a b a a"),
        ("a=3 b", 2, "a b=3", "b b b a"),
        ("a=3 b", 2, "c=3 b", "b c c c"),
        ("a=3 b", 2, "a=6 b=2", "b a a a"),
    ],
)
def test_round_robin_resumes_after_a_change(before: str, picks: int, after: str, expected: str) -> None:
    old = round_robin(backends_of(before))
    serve(old, picks)

    assert names(serve(round_robin(backends_of(after), old), 4)) == expected


@pytest.mark.parametrize(
    ("waits", "position"),
    [
        ({"a": 0}, 0),
        ({"a": 0.5}, 2),
        ({"a": 1}, 1),
        ({"b": 0.25}, 0),
        ({"b": 0.75}, 2),
        ({"a": 0, "b": 0.5}, 3),
    ],
)
def test_schedule_resumes_at_the_first_position_that_fits_best(waits: Waits, position: int) -> None:
    assert best_resume_position(backends_of("a b c a"), by_id(waits), Draws()) == position


@pytest.mark.parametrize("pool", ["a b", "a=2 b", "a=5000 b=5001"])
def test_new_round_robin_starts_anywhere(pool: str) -> None:
    assert {names(serve(RoundRobin(backends_of(pool), random.Random(seed)), 1)) for seed in range(10)} == {
        "a",
        "b",
    }


@pytest.mark.parametrize(
    ("before", "after", "turns"),
    [
        ({"b": 0, "d": 0.25}, {"b": 0, "c": 1 / 3, "a": 2 / 3, "d": 0.25}, "b d d c d d a d d b"),
        ({"c": 0.25, "d": 1}, {"c": 1 / 12, "a": 5 / 12, "b": 0.75, "d": 0}, "d c d d a d d b d d"),
        ({"a": 9, "d": 0.5}, {"a": 0.25, "b": 7 / 12, "c": 11 / 12, "d": 0}, "d d a d d b d d c d"),
    ],
)
def test_weight_classes_resume_from_the_waits(before: Waits, after: Waits, turns: str) -> None:
    classes = build_weight_classes(backends_of("a b c d=6"), by_id(before), Draws())

    assert candidate_waits_from_classes(classes) == pytest.approx(by_id(after))
    assert names([pick_from_classes(classes) for _ in range(10)]) == turns


def test_weight_classes_with_the_same_turn_are_unordered() -> None:
    first, second = build_weight_classes(backends_of("a b=2"), {}, Draws(0.0))

    assert (first < second, second < first) == (False, False)


@pytest.mark.parametrize("pool", ["a=5 b=3", "a=5001 b=3001"])
def test_rebuild_before_every_request_changes_no_turn(pool: str) -> None:
    backends = backends_of(pool)
    balancer = round_robin(backends)
    for expected in serve(round_robin(backends), 8):
        assert balancer.pick() is expected
        balancer = round_robin(backends, balancer)


def test_retries_take_turns_without_using_those_of_first_attempts() -> None:
    backends = backends_of("a b c d")
    old = round_robin(backends)
    serve(old, 2)
    balancer = round_robin(backends, old)

    assert names(serve(balancer, 2, backends[:1])) == "c d"
    assert names(serve(balancer, 1)) == "c"
    assert names(serve(balancer, 2, backends[:1])) == "b c"


def test_retries_from_a_far_heavier_backend_are_spread() -> None:
    backends = backends_of("a=1000 b c d")

    assert names(serve(round_robin(backends), 3, backends[:1])) == "b c d"


def test_empty_pool_has_no_backend_for_a_retry() -> None:
    assert round_robin([]).pick([Backend("removed")]) is None


@pytest.mark.parametrize(
    ("pool", "in_flight", "turns", "tries", "expected"),
    [
        ("a b", [1, 1], [0.0], 0, "a"),
        ("a b", [1, 0], [0.0], 0, "b"),
        ("a=2 b", [1, 0], [0.0], 0, "a"),
        ("a=2 b=4", [1, 1], [0.0], 0, "b"),
        ("a=2 b=4", [1, 2], [0.0], 0, "a"),
        ("a b c", [5, 1, 0], [0.0], 0, "c"),
        ("a b c", [5, 0, 0], [0.0], 0, "b"),
        ("a b c", [5, 0, 0], [0.0, 0.5, 0.25], 0, "c"),
        ("a b c", [0, 0, 5], [0.5, 0.5, 0.0], 0, "a"),
        ("a b c", [0, 5, 2], [0.0], 1, "c"),
        ("a b*", [0, 0], [0.0], 1, "b"),
        ("a b", [0, 0], [0.0], 2, "-"),
    ],
)
def test_least_requests_compares_the_load_by_weight_and_then_the_turn(
    pool: str, in_flight: list[int], turns: list[float], tries: int, expected: str
) -> None:
    backends = backends_of(pool)
    for backend, count in zip(backends, in_flight, strict=True):
        backend.in_flight = count

    assert names([LeastRequests(backends, Draws(*turns)).pick(backends[:tries])]) == expected


@pytest.mark.parametrize(("key", "expected"), [(b"", "b"), (STREAM_KEY, "a")])
def test_least_requests_moves_no_stream_to_a_backend_that_drops_them(key: bytes, expected: str) -> None:
    a, b = backends = backends_of("a b")
    a.in_flight = 1
    a.load.start()
    write(b.load, **DROPPING)

    assert names([LeastRequests(backends, Draws(0.0)).pick((), key, NOW)]) == expected


@pytest.mark.parametrize(
    ("size", "idle", "expected"),
    [(40, [29], 0), (40, [30], 30), (40, [5], 5), (40, [6], 0), (COMPARED_MAX, [1, 15], 1)],
)
def test_least_requests_compares_a_random_window_of_a_large_pool(
    size: int, idle: list[int], expected: int
) -> None:
    backends = many(size)
    for index, backend in enumerate(backends):
        backend.in_flight = int(index not in idle)

    assert LeastRequests(backends, Draws(0.75)).pick() is backends[expected]


@pytest.mark.parametrize(("missed", "turn"), [(1, 0), (21, 20 - TURNS_SAVED_MAX / 2)])
def test_busy_backend_saves_only_a_few_turns(missed: int, turn: float) -> None:
    backends = backends_of("a=2 b")
    balancer = LeastRequests(backends, Draws(0.0))
    for _ in range(missed):
        balancer.on_request_start(backends[1])

    assert balancer.next_turns() == by_id({"a": turn, "b": missed})


def test_least_requests_keeps_all_turns_and_gives_a_new_backend_the_next_round() -> None:
    backends = backends_of("a b*")
    old = LeastRequests(backends, Draws(0.0))
    serve(old, 3, backends[:1])
    serve(old, 5)

    new = LeastRequests(backends_of("a b c=2"), Draws(0.5), old)

    assert new.next_turns() == by_id({"a": 5, "b": 3, "c": 3.25})
    assert names(serve(new, 4)) == "b c c b"


def test_least_requests_compares_nothing_on_the_turn_of_an_idle_backend() -> None:
    balancer, before = LeastRequests(many(5), Draws(0.0)), Backend.looks
    balancer.pick()

    assert Backend.looks == before + 1
