"""When a worker publishes its counts of attempts, and when an attempt stops counting as load."""

from math import inf, log

import pytest

from balance.records import FAILING, NOW, Figures, endpoint, read, write
from lb.balance.load import (
    FRESH_S,
    NOT_ACTIVE,
    RANDOM_S,
    RAPID_CHANGES,
    RECOUNT_EVERY,
    EndpointLoad,
    UpstreamLoad,
)
from lb.balance.load_figures import endpoint_record_name, upstream_record_name
from lb.balance.record_table import ABSENT_S, LEASE_S, RecordTable, table_bytes


def counts(load: EndpointLoad) -> tuple[float, float]:
    return read(load, "ACTIVE"), read(load, "LASTING")


def tick(load: EndpointLoad, now: float, *, has_answered: bool = True) -> None:
    load.has_answered = has_answered
    load.upstream.on_tick([load], now)


def in_workers(*slots: int) -> list[EndpointLoad]:
    """Return one endpoint as the workers in these slots see it."""
    memory = memoryview(bytearray(table_bytes(3, 2)))
    upstreams = [UpstreamLoad(RecordTable(memory, slot, 3, 2), "app", NOW) for slot in slots]
    return [EndpointLoad(upstream, "a", "a:1", NOW) for upstream in upstreams]


def open_request_and_stream(load: EndpointLoad) -> None:
    load.start()
    load.start()
    load.set_aside(NOW)


def test_recount_includes_the_latest_counts_of_every_worker() -> None:
    first, *others = in_workers(0, 1, 2)
    for load in others * 2:
        open_request_and_stream(load)
    assert counts(first) == (4, 4)

    write(first, ACTIVE=9, LASTING=9)
    first.publish_counts()
    assert counts(first) == (4, 4)

    EndpointLoad(others[0].upstream, "a", "a:1", NOW)  # The replacement of a killed worker.
    others[1].end(NOT_ACTIVE)
    first.publish_counts()
    assert counts(first) == (2, 1)

    for load in others:
        load.table.mark_present(NOW)
    first.table.mark_present(NOW + ABSENT_S)
    first.publish_counts()
    assert counts(first) == (0, 0)


def test_recount_includes_a_worker_that_has_not_ticked_yet() -> None:
    first, second = in_workers(0, 1)
    open_request_and_stream(second)

    first.table.mark_present(NOW)
    first.publish_counts()

    assert counts(first) == (1, 1)


def test_updates_between_recounts_grow_with_the_workers() -> None:
    [load] = in_workers(0)
    recounted = []
    for number in range(4 * RECOUNT_EVERY):
        write(load, ACTIVE=-9)
        load.start()
        if read(load, "ACTIVE") > 0:
            recounted.append(number)

    assert recounted == [0, 3 * RECOUNT_EVERY + 1]


def test_unwatched_counts_are_published_when_a_balancer_needs_them() -> None:
    load = endpoint()
    load.upstream.set_watched(False)
    open_request_and_stream(load)
    load.upstream.set_watched(False)
    assert counts(load) == (0, 0)

    load.upstream.set_watched(True)
    assert counts(load) == (1, 1)
    open_request_and_stream(load)
    assert counts(load) == (2, 2)


def test_ended_request_is_withdrawn_although_a_race_has_cleared_the_total() -> None:
    load, other = in_workers(0, 1)
    load.start()
    load.upstream.set_watched(False)
    load.end(NOW)
    write(load, ACTIVE=0)

    load.publish_counts()
    other.start()

    assert counts(other) == (1, 0)


@pytest.mark.parametrize(
    ("is_watched", "record", "in_flight"),
    [
        (True, {"ACTIVE": 3, "LASTING": 4}, 7),
        (False, {"ACTIVE": 3, "LASTING": 4}, 2),
        (True, {"ACTIVE": 0, "LASTING": 0}, 2),  # A race has lost this worker's updates.
        (True, {**FAILING, "DEBT": 1.4}, 3),
        (True, {**FAILING, "DEBT": 1.6}, 4),
        (True, {**FAILING, "MARKED_UNTIL": NOW}, 2),
    ],
)
def test_attempts_in_flight(is_watched: bool, record: Figures, in_flight: int) -> None:
    load = endpoint()
    load.upstream.set_watched(is_watched)
    open_request_and_stream(load)
    write(load, **record)

    assert load.in_flight(NOW) == in_flight


@pytest.mark.parametrize(
    ("changes", "read_at", "random_until", "lag"),
    [
        (RAPID_CHANGES, NOW + FRESH_S, inf, 1),
        (RAPID_CHANGES - 1, NOW + FRESH_S, inf, 0),
        (RAPID_CHANGES, NOW + FRESH_S + FRESH_S, inf, 0),
        (RAPID_CHANGES, NOW + FRESH_S, NOW + FRESH_S, 0),
    ],
)
@pytest.mark.parametrize("then", ["read", "tick"])
def test_only_a_rapid_count_lags_and_only_during_random_turns(
    changes: int, read_at: float, random_until: float, lag: int, then: str
) -> None:
    load = endpoint(RANDOM_UNTIL=random_until)
    load.cost(NOW)
    for _ in range(changes):
        load.start()
    load.cost(read_at)
    load.start()
    assert read(load, "ACTIVE") == changes + 1 - lag

    if then == "read":
        load.cost(NOW + 1)
    else:
        tick(load, NOW + 1)
    assert read(load, "ACTIVE") == changes + 1
    load.start()
    assert read(load, "ACTIVE") == changes + 2


def test_lag_is_limited_and_outlasts_an_unchanged_setting() -> None:
    load = endpoint(RANDOM_UNTIL=inf)
    load.cost(NOW)
    for _ in range(RAPID_CHANGES):
        load.start()
    load.cost(NOW + FRESH_S)
    load.upstream.set_watched(True)

    for published in (0, 0, 3):
        load.start()
        assert read(load, "ACTIVE") == RAPID_CHANGES + published


@pytest.mark.parametrize(
    ("typical_s", "ticks", "is_old"),
    [
        (0.01, [1.25, 2.5], True),
        (0.01, [1.25, 2.25], False),
        (0.01, [1, 2], False),
        (0.01, [0.75, 1.5, 2.25, 3], True),
        (0.5, [11, 22], True),
        (0.5, [11, 20], False),
    ],
)
def test_request_is_old_after_two_periods(typical_s: float, ticks: list[float], is_old: bool) -> None:
    last = NOW + ticks[-1]
    load = endpoint(TYPICAL=log(typical_s), RANDOM_UNTIL=last)
    assert not load.upstream.has_lasting
    load.start()
    for seconds in ticks:
        tick(load, NOW + seconds)

    assert counts(load) == ((0, 1) if is_old else (1, 0))
    assert load.upstream.has_lasting is is_old
    assert read(load.upstream, "RANDOM_UNTIL") == (last + RANDOM_S if is_old else last)

    load.end(NOW)
    tick(load, last)
    assert (counts(load), load.upstream.has_lasting) == ((0, 0), False)


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("+a silence silence silence", (1, 0)),
        ("silence silence +a silence silence", (1, 0)),
        ("period silence +a silence silence", (1, 0)),
        ("+a period +b period", (1, 1)),
        ("+a period +b period -a", (1, 0)),
        ("+a period +b period -b", (0, 1)),
        ("+a period +b -a period", (1, 0)),
        ("+a period +b -b period", (0, 1)),
        ("+a period -a period", (0, 0)),
        # The clock is coarse, so a request from just before a tick can have the time of that tick.
        ("wait +a tick -a period", (0, 0)),
        ("wait +a tick period -a", (0, 0)),
        ("wait +a tick period +b -a period", (0, 1)),
        ("wait +a tick +b +c -a period -b -c", (0, 0)),
        # A request can also report a start from before it was counted.
        ("period period +early -early period", (0, 0)),
        ("period period +a period +early -early period", (1, 0)),
    ],
)
def test_active_and_lasting_attempts(steps: str, expected: tuple[int, int]) -> None:
    """`+a` starts a request, and `-a` ends it. `silence` is a period without any response."""
    load, now, started = endpoint(), NOW, {"early": NOW}
    for step in steps.split():
        if step in ("wait", "period", "silence"):
            now += 2
        if step.startswith("+"):
            load.start()
            started.setdefault(step[1:], now)
        elif step.startswith("-"):
            load.end(started[step[1:]])
        elif step != "wait":
            tick(load, now, has_answered=step != "silence")

    assert counts(load) == expected


def test_only_the_next_tick_publishes_a_response_and_a_selection() -> None:
    load = endpoint({"SKIPPED": 3})
    load.on_tick(NOW, should_age=False)
    assert [read(load, name) for name in ("ANSWERED_AT", "SELECTED_AT", "SKIPPED")] == [0, 0, 3]

    load.start()
    tick(load, NOW + 1)
    load.on_tick(NOW + 2, should_age=False)
    assert [read(load, name) for name in ("ANSWERED_AT", "SELECTED_AT", "SKIPPED")] == [NOW + 1, NOW + 1, 0]


@pytest.mark.parametrize("was_selected", [False, True])
def test_pinned_request_is_no_selection(was_selected: bool) -> None:
    load = endpoint()
    load.start()
    load.set_aside(NOW, was_selected=was_selected)
    tick(load, NOW)

    assert read(load, "SELECTED_AT") == (NOW if was_selected else 0)


def test_tick_renews_the_leases() -> None:
    load = endpoint()
    tick(load, NOW + LEASE_S - 1)

    for name in (upstream_record_name("app"), endpoint_record_name("app", "0", "a:1")):
        assert load.table.find(name, NOW + LEASE_S + 1) is not None


@pytest.mark.parametrize(
    ("size", "samples"),
    [
        (0, [range(0)]),
        (8, [range(1, 8)]),
        (9, [range(1, 9, 2), range(2, 9, 2)]),
        (24, [range(1, 24, 3), range(2, 24, 3), range(3, 24, 3)]),
    ],
)
def test_successive_samples_cover_all_other_endpoints(size: int, samples: list[range]) -> None:
    load = endpoint(*[{}] * size)
    peers = load.upstream.peers = load.upstream.peers[:size]

    for sample in samples:
        assert load.upstream.peers_of(load) == [peers[index] for index in sample]


def test_samples_resume_after_the_pool_was_briefly_small() -> None:
    load = endpoint(*[{}] * 9)
    upstream, peers, samples = load.upstream, load.upstream.peers, []
    for size in (9, 8, 9):
        upstream.peers = peers[:size]
        samples.append(upstream.peers_of(load))

    assert samples == [peers[1::2], peers[1:8], peers[2::2]]


def test_idle_worker_leaves_the_recount_of_a_cleared_total_to_a_busy_one() -> None:
    idle, busy = in_workers(0, 1)
    busy.start()
    write(busy, ACTIVE=0)

    idle.publish_counts()
    assert counts(idle) == (0, 0)
    busy.publish_counts()
    assert counts(idle) == (1, 0)
