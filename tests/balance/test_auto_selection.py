"""Single selections of `auto`, from given records and random numbers."""

from collections import Counter
from collections.abc import Mapping
from math import inf

import pytest

from balance.backends import Backend, backends_of, many, names
from balance.records import DOUBTFUL, DROPPING, FAILING, NOW, Draws, Figures, endpoint, read, write
from lb.balance.auto import DOUBTFUL_REDRAWS, LOSSES_KEPT, STREAM_KEY, Auto, Schedule
from lb.balance.balancer import COMPARED_MAX
from lb.balance.load import PROBE_TURNS
from lb.balance.round_robin import SCHEDULE_CANDIDATES_MAX, SCHEDULE_TURNS_MAX, smooth_schedule


def pool(text: str, **records: Figures) -> list[Backend]:
    """Return the backends of one upstream, all of which have just responded."""
    backends = backends_of(text)
    first = endpoint(*({"ANSWERED_AT": NOW, **records.get(each.key, {})} for each in backends))
    for backend, load in zip(backends, first.upstream.peers, strict=True):
        backend.load = load
    return backends


def requests(count: float) -> Figures:
    return {"ACTIVE": count}


def streams(count: int) -> Figures:
    return {"LASTING": count}


def turns_of(weights: list[int]) -> list[int]:
    schedule = Schedule(weights)
    return [schedule.index_at(turn) for turn in range(schedule.length)]


@pytest.mark.parametrize(
    ("weights", "is_smooth"),
    [
        ([1] * 40, True),
        ([2] + [1] * (SCHEDULE_CANDIDATES_MAX - 1), True),
        ([2] + [1] * SCHEDULE_CANDIDATES_MAX, False),
        ([SCHEDULE_TURNS_MAX - 3, 3], True),
        ([SCHEDULE_TURNS_MAX - 2, 3], False),
    ],
)
def test_every_schedule_is_exact_but_only_a_small_one_is_smooth(weights: list[int], is_smooth: bool) -> None:
    turns = turns_of([10 * weight for weight in weights])

    assert Counter(turns) == dict(enumerate(weights))
    assert (turns == smooth_schedule(weights)) is is_smooth


def test_large_schedule_has_no_bursts() -> None:
    turns = "".join(map(str, turns_of([2501, 2499])))

    assert turns.startswith("00101")
    assert "000" not in turns
    assert "111" not in turns


@pytest.mark.parametrize(
    ("backends", "records", "expected"),
    [
        ("a b", {"a": requests(0.5)}, "a"),
        ("a b", {"a": requests(1)}, "b"),
        ("a b c", {"a": requests(3), "b": requests(2), "c": requests(1)}, "c"),
        ("a=2 b", {"a": requests(2)}, "a"),
        ("a=2 b", {"a": requests(3)}, "b"),
        ("a=2 b=2", {"a": requests(1)}, "b"),
        ("a=3 b c=2", {"a": requests(9)}, "b"),  # The first idle backend is good enough.
        ("a b", {"a": requests(9), "b": DOUBTFUL}, "a"),
        ("a b", {"a": FAILING, "b": DOUBTFUL}, "b"),
        ("a b", {"a": requests(1), "b": DROPPING}, "b"),
        ("a b", {"a": streams(9)}, "a"),
        ("a b", {"a": {**FAILING, "SKIPPED": PROBE_TURNS}}, "a"),
    ],
)
def test_request_on_the_turn_of_the_first_backend(
    backends: str, records: Mapping[str, Figures], expected: str
) -> None:
    assert names([Auto(pool(backends, **records), Draws(0.0)).pick((), b"", NOW)]) == expected


@pytest.mark.parametrize(
    ("backends", "records", "expected"),
    [
        ("a b", {"a": streams(1)}, "b"),
        ("a b", {"a": streams(1), "b": streams(1)}, "a"),
        ("a b c", {"a": streams(5), "b": streams(1), "c": streams(2)}, "b"),
        ("a=2 b", {"a": streams(1)}, "a"),
        ("a=2 b=2", {"a": streams(1)}, "b"),
        ("a b", {"a": streams(9), "b": requests(2)}, "b"),
        ("a b", {"a": streams(9), "b": requests(3)}, "a"),
        ("a b", {"a": streams(9), "b": DOUBTFUL}, "a"),
        ("a b", {"a": streams(9), "b": FAILING}, "a"),
        ("a b", {"a": requests(1), "b": DROPPING}, "a"),
        ("a b", {"a": FAILING, "b": DROPPING}, "b"),
        ("a b", {"a": requests(3), "b": streams(9)}, "b"),
    ],
)
def test_stream_on_the_turn_of_the_first_backend(
    backends: str, records: Mapping[str, Figures], expected: str
) -> None:
    assert names([Auto(pool(backends, **records), Draws(0.0)).pick((), STREAM_KEY, NOW)]) == expected


@pytest.mark.parametrize("key", [b"", STREAM_KEY])
def test_retry_avoids_an_idle_backend_that_it_has_tried_and_uses_no_turn(key: bytes) -> None:
    a, b, c = backends = pool("a b c", a=requests(5), c=requests(2))

    assert Auto(backends, Draws(0.0)).pick([b], key, NOW) is c
    assert (read(a.load, "TURN"), read(a.load, "LOSSES")) == (0, 0)


@pytest.mark.parametrize(
    ("draws", "tried", "expected"), [([0.0, 0.0, 0.7], 1, "c"), ([0.0], 1, "b"), ([0.0], 3, "d")]
)
def test_retry_draws_again_and_then_searches_in_order(draws: list[float], tried: int, expected: str) -> None:
    backends = pool("a b c d*")

    assert names([Auto(backends, Draws(*draws)).pick(backends[:tried], b"", NOW)]) == expected


@pytest.mark.parametrize(("random_until", "expected"), [(NOW, "b c a"), (NOW + 1, "b b b")])
def test_turns_are_drawn_or_follow_a_random_start(random_until: float, expected: str) -> None:
    backends = pool("a b c")
    write(backends[0].load.upstream, RANDOM_UNTIL=random_until)
    balancer = Auto(backends, Draws(0.5))

    assert names([balancer.pick((), b"", NOW) for _ in range(3)]) == expected

    write(backends[0].load.upstream, RANDOM_UNTIL=inf)
    assert names([balancer.pick((), b"", random_until) for _ in range(3)]) == "b b b"


@pytest.mark.parametrize(
    ("record", "random_until", "draw", "expected"),
    [
        (DOUBTFUL, inf, 0.0, "b"),
        (DOUBTFUL, inf, DOUBTFUL_REDRAWS, "a"),
        ({}, inf, 0.0, "a"),
        (DOUBTFUL, 0, 0.0, "a"),
    ],
)
def test_random_turn_of_a_doubtful_backend_is_sometimes_drawn_again(
    record: Figures, random_until: float, draw: float, expected: str
) -> None:
    backends = pool("a b", a={**record, "TURN": 2})
    write(backends[0].load.upstream, RANDOM_UNTIL=random_until)
    backends[0].load.cost(NOW)

    assert names([Auto(backends, Draws(0.0, draw, 0.9)).pick((), b"", NOW)]) == expected


@pytest.mark.parametrize(
    ("random_until", "draw", "expected"), [(0, 0.0, "a"), (0, 0.9, "c"), (inf, 0.35, "a"), (inf, 0.65, "c")]
)
def test_any_idle_backend_can_take_a_lost_turn(random_until: float, draw: float, expected: str) -> None:
    backends = pool("a b c", a={"TURN": 1}, b=requests(1))
    write(backends[0].load.upstream, RANDOM_UNTIL=random_until)

    assert names([Auto(backends, Draws(draw)).pick((), b"", NOW)]) == expected


@pytest.mark.parametrize(("idle", "expected"), [(COMPARED_MAX - 1, COMPARED_MAX - 1), (COMPARED_MAX, 0)])
def test_only_a_window_of_a_large_pool_is_compared(idle: int, expected: int) -> None:
    backends = many(COMPARED_MAX + 1)
    for index, backend in enumerate(backends):
        write(backend.load, ACTIVE=int(index != idle))

    assert Auto(backends, Draws(0.0)).pick((), b"", NOW) is backends[expected]


@pytest.mark.parametrize(
    ("is_busy", "before", "after", "is_random"),
    [(True, 0.5, 1.5, False), (True, 1, 1, True), (False, 1, LOSSES_KEPT, False), (False, 0.1, 0, False)],
)
def test_turns_become_random_if_a_backend_keeps_losing_its_own(
    is_busy: bool, before: float, after: float, is_random: bool
) -> None:
    a, _ = backends = pool("a b", a={"ACTIVE": int(is_busy), "LOSSES": before})
    Auto(backends, Draws(0.0)).pick((), b"", NOW)

    assert (read(a.load, "LOSSES"), read(a.load.upstream, "RANDOM_UNTIL") > NOW) == (after, is_random)


def test_turn_that_a_backend_keeps_is_not_counted_as_skipped() -> None:
    a, _ = backends = pool("a b", a=FAILING, b=FAILING)

    assert Auto(backends, Draws(0.0)).pick((), b"", NOW) is a
    assert read(a.load, "SKIPPED") == 0


@pytest.mark.parametrize(("tries", "expected"), [(0, "a"), (1, "-")])
def test_only_backend_needs_no_draw(tries: int, expected: str) -> None:
    backends = pool("a")

    assert names([Auto(backends, Draws()).pick(backends[:tries], b"", NOW)]) == expected


@pytest.mark.parametrize(("after", "is_reused"), [("c=2 d", True), ("a b=2", False), ("", False)])
def test_schedule_is_reused_for_the_same_weights(after: str, is_reused: bool) -> None:
    old = Auto(backends_of("a=2 b"), Draws())

    assert (Auto(backends_of(after), Draws(), old)._schedule is old._schedule) is is_reused


def test_turn_of_an_idle_backend_uses_only_the_first_record() -> None:
    a, b = backends = pool("a b", b=DOUBTFUL)

    assert Auto(backends, Draws(0.0)).pick((), b"", NOW) is a
    assert read(a.load, "TURN") == 1
    assert not b.load.is_doubtful  # A read of its record would have set this.


def test_end_of_the_random_turns_is_not_read_again_before_it_arrives() -> None:
    backends = pool("a b c")
    balancer = Auto(backends, Draws(0.5))
    for random_until in (inf, 0, 0):
        write(backends[0].load.upstream, RANDOM_UNTIL=random_until)
        assert balancer.pick((), b"", NOW) is backends[1]
