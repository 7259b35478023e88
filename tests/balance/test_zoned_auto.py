"""Single selections of `auto` with zones. Backends whose names start with `l` are in the instance's zone."""

import random
from collections import Counter
from collections.abc import Mapping
from math import inf, log

import pytest
from hypothesis import given
from hypothesis import strategies as st

from balance.backends import Backend, backends_of, names
from balance.records import DOUBTFUL, FAILING, NOW, Figures, endpoint, write
from lb.balance.auto import STREAM_KEY
from lb.balance.load import PROBE_S_MAX, PROBE_TURNS
from lb.balance.zoned_auto import LOCAL_RUN, REVIEW_S, ZonedAuto

RECENT_ERROR: Figures = {"DEBT": 1, "DEBT_S": 0.1, "FAILED_AT": NOW, "MARKED_UNTIL": inf}


def pool(text: str, records: Mapping[str, Figures] | None = None) -> list[Backend]:
    backends = backends_of(text)
    figures = [
        {"ANSWERED_AT": NOW, "SELECTED_AT": NOW, **(records or {}).get(each.key, {})} for each in backends
    ]
    first = endpoint(*figures, REMOTE_MEAN_UNTIL=NOW + 1)
    for backend, load in zip(backends, first.upstream.peers, strict=True):
        backend.load, load.is_local = load, backend.key.startswith("l")
    return backends


def zoned(backends: list[Backend]) -> ZonedAuto[Backend]:
    return ZonedAuto(backends, random.Random(1))


def picks(balancer: ZonedAuto[Backend], count: int = 12, now: float = NOW, key: bytes = b"") -> Counter[str]:
    return Counter(names([balancer.pick((), key, now) for _ in range(count)]).split())


def takes(seconds: float) -> Figures:
    return {"LATENCY": log(seconds)}


def test_local_backends_share_the_requests_by_weight() -> None:
    assert picks(zoned(pool("l1=3 d1=9 l2 d2"))) == {"l1": 9, "l2": 3}


@pytest.mark.parametrize(
    ("local", "distant", "expected"),
    [
        ({"ACTIVE": 1}, {}, "d"),
        ({"ACTIVE": 2}, {"ACTIVE": 1}, "l"),
        ({"ACTIVE": 3}, {"ACTIVE": 1}, "d"),
        ({"ACTIVE": 110}, {"ACTIVE": 100}, "l"),
        ({"ACTIVE": 111}, {"ACTIVE": 100}, "d"),
        ({"ACTIVE": 110}, {"REMOTE_MEAN": 100}, "l"),
        ({"REMOTE_MEAN": 111}, {"REMOTE_MEAN": 100}, "d"),
        ({"ACTIVE": 9}, DOUBTFUL, "l"),
        ({"ACTIVE": 9}, {"ERROR_RATE": 0.5, "MARKED_UNTIL": inf}, "l"),
    ],
)
def test_request_crosses_for_a_backend_that_is_less_busy_than_chance_explains(
    local: Figures, distant: Figures, expected: str
) -> None:
    assert picks(zoned(pool("l d", {"l": local, "d": distant}))) == {expected: 12}


def test_means_of_the_other_members_expire() -> None:
    assert picks(zoned(pool("l d", {"l": {"REMOTE_MEAN": 9}})), now=NOW + 1) == {"l": 12}


@pytest.mark.parametrize(
    ("local", "distant", "is_preferred"),
    [
        (takes(0.125), takes(0.1), True),
        (takes(0.135), takes(0.1), False),
        (takes(0.1), {}, False),
        ({}, takes(0.1), True),
        (takes(0.1), {**takes(0.01), **DOUBTFUL}, False),
        ({"ERROR_RATE": 0.0625}, {}, True),
        ({"ERROR_RATE": 0.12}, {}, False),
        ({"ERROR_RATE": 0.3}, {"ERROR_RATE": 0.2}, True),
        (DOUBTFUL, {}, False),
    ],
)
def test_zone_is_preferred_only_while_it_serves_as_well(
    local: Figures, distant: Figures, is_preferred: bool
) -> None:
    served = picks(zoned(pool("l d", {"l": local, "d": distant})))

    assert served == ({"l": 12} if is_preferred else {"l": 6, "d": 6})


def test_one_implausibly_fast_backend_does_not_make_the_zone_look_slow() -> None:
    records = {"l": takes(0.1), "d1": takes(0.1), "d2": {**takes(0.01), **DOUBTFUL}}

    assert picks(zoned(pool("l d1 d2", records))) == {"l": 12}


def test_preference_returns_with_the_next_review() -> None:
    backends = pool("l d", {"l": takes(0.9), "d": takes(0.1)})
    balancer = zoned(backends)
    assert picks(balancer)["d"]

    write(backends[0].load, **takes(0.1))

    assert picks(balancer, now=NOW + REVIEW_S) == {"l": 12}


@pytest.mark.parametrize("fault", [RECENT_ERROR, {"ACTIVE": 1, "ANSWERED_AT": 0}])
def test_failing_or_silent_zone_loses_its_advantage_over_busy_ones(fault: Figures) -> None:
    assert picks(zoned(pool("l d", {"l": fault, "d": {"REMOTE_MEAN": 50}})))["d"] >= 8


def test_zone_avoids_its_own_failing_backend_but_still_probes_it() -> None:
    due_a_probe = {**FAILING, "SELECTED_AT": 0, "SKIPPED": PROBE_TURNS, "ACTIVE": 1}

    assert picks(zoned(pool("l1 l2 d", {"l1": due_a_probe}))) == {"l1": 1, "l2": 11}


def test_few_requests_cross_to_keep_the_distant_figures_current() -> None:
    backends = pool("l d")
    balancer = zoned(backends)
    assert picks(balancer, 1000)["d"] == 1

    balancer = ZonedAuto(backends, random.Random(2), balancer)

    assert picks(balancer, 1000, NOW + PROBE_S_MAX - 0.1)["d"] == 0
    assert picks(balancer, 1000, NOW + PROBE_S_MAX)["d"] == 1


def test_streams_ignore_zones_and_take_no_turns_from_requests() -> None:
    balancer = zoned(pool("l1 l2 d1 d2"))
    streams, requests = Counter[str](), Counter[str]()
    for _ in range(8):
        streams += picks(balancer, 1, key=STREAM_KEY)
        requests += picks(balancer, 1)

    assert streams == {"l1": 2, "l2": 2, "d1": 2, "d2": 2}
    assert requests == {"l1": 4, "l2": 4}


@pytest.mark.parametrize(
    ("tried", "record", "expected"),
    [("d1", {}, {"l1", "l2"}), ("l1", {}, {"l2"}), ("l1", RECENT_ERROR, {"l2", "d1", "d2"})],
)
def test_retry_after_a_local_failure_ignores_zones_but_a_full_backend_changes_nothing(
    tried: str, record: Figures, expected: set[str]
) -> None:
    backends = pool("l1 l2 d1 d2", {tried: record})
    balancer, avoided = zoned(backends), [each for each in backends if each.key == tried]

    assert {names([balancer.pick(avoided, b"", NOW)]) for _ in range(LOCAL_RUN)} == expected


@given(
    st.lists(
        st.tuples(
            st.sampled_from("ld"),
            st.sampled_from(["", "=0", "=5", "*"]),
            st.sampled_from([{}, FAILING, DOUBTFUL, RECENT_ERROR, {"ACTIVE": 3}, takes(0.1), takes(2)]),
            st.booleans(),
        ),
        min_size=1,
        max_size=8,
    )
)
def test_zones_never_isolate_and_never_promote_a_backup(rows: list[tuple[str, str, Figures, bool]]) -> None:
    text = " ".join(f"{zone}{index}{suffix}" for index, (zone, suffix, _, _) in enumerate(rows))
    backends = pool(text, {f"{row[0]}{index}": row[2] for index, row in enumerate(rows)})
    tried = [backend for backend, row in zip(backends, rows, strict=True) if row[3]]
    left = [each for each in backends if each.weight and each not in tried]
    allowed = [each for each in left if not each.backup] or left

    found = zoned(backends).pick(tried, b"", NOW)

    assert found in allowed if allowed else found is None
