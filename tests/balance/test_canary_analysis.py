"""The rules that compare the two versions of a deploy."""

from collections.abc import Iterable

import pytest

from lb.balance.canary_analysis import (
    GROUPS,
    Analysis,
    StepCounts,
    Tally,
    analyze,
    groups_for_percentage,
    slow_threshold,
)

ALL = range(GROUPS)


def step(failures: dict[int, int], active: Iterable[int] = ALL, *, proven: bool = True) -> StepCounts:
    """Return counters with 10 requests for each active group."""
    counts = StepCounts()
    for group in active:
        counts.requests[group] = 10
        counts.failures[group] = failures.get(group, 0)
        counts.earlier_requests[group] = counts.earlier_successes[group] = 10 if proven else 0
    return counts


def each(groups: Iterable[int], failures: int) -> dict[int, int]:
    return dict.fromkeys(groups, failures)


CASES = {
    "a good release": (step({}), 26, Analysis.PASSED),
    "no traffic": (step({}, ()), 26, Analysis.UNVERIFIED),
    "four active groups": (step({}, range(4)), 26, Analysis.INCONCLUSIVE),
    "five active groups": (step({}, range(5)), 26, Analysis.PASSED),
    "traffic only on the old version": (step({}, range(26, GROUPS)), 26, Analysis.UNVERIFIED),
    "one bad client": (step({3: 10}), 26, Analysis.PASSED),
    "the only client fails ten requests": (step({3: 10}, [3]), 26, Analysis.UNVERIFIED),
    "three failing groups can be chance": (step(each(range(3), 2)), 26, Analysis.PASSED),
    "four failing groups cannot": (step(each(range(4), 2)), 26, Analysis.FAILING),
    "a larger step needs more groups": (step(each(range(11), 2)), 128, Analysis.PASSED),
    "twelve groups at half": (step(each(range(12), 2)), 128, Analysis.FAILING),
    "both versions fail": (step(each(ALL, 10)), 26, Analysis.UNVERIFIED),
    "less than twice as many failures": (step(each(ALL, 2) | each(range(26), 3)), 26, Analysis.PASSED),
    "only the old version fails": (step(each(range(26, GROUPS), 10)), 26, Analysis.PASSED),
    "every request fails": (step(each(range(26), 10)), 26, Analysis.BROKEN),
    "two proven groups fail": (step(each([1, 2], 10), [1, 2, 99]), 26, Analysis.BROKEN),
    "two unproven groups fail": (step(each([1, 2], 10), [1, 2, 99], proven=False), 26, Analysis.UNVERIFIED),
    "most fail at the last step": (step(each(range(129), 10)), GROUPS, Analysis.BROKEN),
    "half fail at the last step": (step(each(range(128), 10)), GROUPS, Analysis.PASSED),
}


@pytest.mark.parametrize(("counts", "new_groups", "expected"), CASES.values(), ids=CASES.keys())
def test_failures(counts: StepCounts, new_groups: int, expected: Analysis) -> None:
    assert analyze(counts, new_groups, is_step_over=True) is expected


NONE, GOOD, FAILED, REJECTED = Tally(), Tally(20, 0, 20), Tally(20, 20, 0), Tally(20, 0, 0)
MOMENTS = ("during the step", "after the step time", "after the extension")
# The results of each group before and now, the groups on the new version, and when to roll back.
FEW_CLIENTS = {
    "one client fails": ({1: (GOOD, FAILED)}, GROUPS, "during the step"),
    "one client fails 11 of 20": ({1: (GOOD, Tally(20, 11, 9))}, GROUPS, "during the step"),
    "one client fails 10 of 20": ({1: (GOOD, Tally(20, 10, 10))}, GROUPS, None),
    "one client gets 4xx": ({1: (GOOD, REJECTED)}, GROUPS, "during the step"),
    "it always got 4xx": ({1: (REJECTED, REJECTED)}, GROUPS, None),
    "it got 4xx, and now fails": ({1: (REJECTED, FAILED)}, GROUPS, "during the step"),
    "it always failed": ({1: (FAILED, FAILED)}, GROUPS, None),
    "it fails a little more": ({1: (Tally(20, 9, 11), Tally(20, 12, 8))}, GROUPS, None),
    "it fails its 19 requests": ({1: (GOOD, Tally(19, 19, 0))}, GROUPS, "after the extension"),
    "it fails its only request": ({1: (GOOD, Tally(1, 1, 0))}, GROUPS, None),
    "it fails in an early step": ({1: (GOOD, FAILED)}, 26, "after the step time"),
    "another succeeds once": ({1: (GOOD, FAILED), 2: (NONE, Tally(1, 0, 1))}, GROUPS, None),
    "another only gets 4xx": ({1: (GOOD, FAILED), 2: (NONE, REJECTED)}, GROUPS, "during the step"),
    "another is idle": ({1: (GOOD, FAILED), 2: (GOOD, NONE)}, GROUPS, "after the step time"),
    "another has yet to move": ({1: (GOOD, FAILED), 99: (GOOD, GOOD)}, 26, None),
    "two get 4xx": ({1: (GOOD, REJECTED), 2: (GOOD, REJECTED), 99: (GOOD, GOOD)}, 26, "during the step"),
    "both known clients get 4xx, and only a new one succeeds": (
        {1: (GOOD, REJECTED), 2: (GOOD, REJECTED), 3: (NONE, GOOD)},
        GROUPS,
        "during the step",
    ),
    "the first old group fails too": ({1: (GOOD, FAILED), 26: (GOOD, FAILED)}, 26, None),
    "the first old group is no second witness": (
        {1: (GOOD, REJECTED), 26: (GOOD, REJECTED)} | dict.fromkeys(range(30, 40), (GOOD, GOOD)),
        26,
        None,
    ),
    "both versions fail": ({1: (GOOD, FAILED), 99: (GOOD, FAILED)}, 26, None),
    "a new client fails": ({1: (NONE, FAILED)}, GROUPS, "after the step time"),
    "a new client fails in an early step": ({1: (NONE, FAILED)}, 26, None),
    "a new client fails, and a known one is idle": (
        {1: (NONE, FAILED), 2: (GOOD, NONE)},
        GROUPS,
        "after the extension",
    ),
    "a scanner visits an idle site": ({1: (NONE, REJECTED)}, GROUPS, None),
}


@pytest.mark.parametrize(("clients", "new_groups", "expected"), FEW_CLIENTS.values(), ids=FEW_CLIENTS.keys())
def test_few_clients(clients: dict[int, tuple[Tally, Tally]], new_groups: int, expected: str | None) -> None:
    counts = StepCounts()
    for group, (before, now) in clients.items():
        counts.earlier_requests[group], counts.earlier_failures[group] = before.requests, before.failures
        counts.earlier_successes[group] = before.successes
        counts.requests[group], counts.failures[group] = now.requests, now.failures
        counts.rejected[group] = now.requests - now.failures - now.successes

    rollbacks = (
        moment
        for at, moment in enumerate(MOMENTS)
        if analyze(counts, new_groups, is_step_over=at > 0, is_final=at > 1).requires_rollback
    )

    assert next(rollbacks, None) == expected


@pytest.mark.parametrize(
    ("old", "expected"),
    [(GOOD, Analysis.BROKEN), (Tally(4, 0, 4), Analysis.BROKEN), (REJECTED, Analysis.UNVERIFIED)],
)
def test_the_old_versions_totals_replace_the_results_that_an_upgrade_lost(
    old: Tally, expected: Analysis
) -> None:
    counts = StepCounts()
    counts.requests[1] = counts.rejected[1] = 20

    assert analyze(counts, GROUPS, is_step_over=True, is_final=True, old=old) is expected


def test_a_scanners_earlier_request_does_not_hide_that_results_were_lost() -> None:
    counts = StepCounts()
    counts.earlier_requests[2] = 1
    counts.requests[1] = counts.rejected[1] = 20

    assert analyze(counts, GROUPS, is_step_over=True, is_final=True, old=Tally(5, 0, 4)) is Analysis.BROKEN


@pytest.mark.parametrize(("is_final", "expected"), [(False, Analysis.UNVERIFIED), (True, Analysis.BROKEN)])
def test_a_small_sample_decides_at_the_end_if_groups_are_drawn_for_each_request(
    is_final: bool, expected: Analysis
) -> None:
    counts = StepCounts()
    counts.earlier_requests[:4] = counts.earlier_successes[:4] = [1] * 4
    counts.requests[10:30] = counts.rejected[10:30] = [1] * 20

    analysis = analyze(
        counts, GROUPS, is_step_over=True, is_final=is_final, by_request=True, old=Tally(4, 0, 4)
    )

    assert analysis is expected


def test_a_small_sample_of_other_clients_does_not_make_a_scanner_suspicious() -> None:
    counts = StepCounts()
    counts.earlier_requests[2] = counts.earlier_successes[2] = 4
    counts.requests[1] = counts.rejected[1] = 20

    analysis = analyze(counts, GROUPS, is_step_over=True, is_final=True, old=Tally(4, 0, 4))

    assert analysis is Analysis.UNVERIFIED


def test_the_volume_of_a_bad_client_does_not_matter() -> None:
    counts = step({})
    counts.requests[3] = counts.failures[3] = 1_000_000

    assert not analyze(counts, 26, is_step_over=True).requires_rollback


def test_a_split_by_request_ignores_a_groups_earlier_results() -> None:
    counts = step(each(range(26), 10))

    assert analyze(counts, 26, is_step_over=False, by_request=True) is Analysis.FAILING
    assert analyze(step(each(ALL, 10)), GROUPS, is_step_over=False, by_request=True) is Analysis.UNVERIFIED
    assert analyze(step(each(ALL, 10)), GROUPS, is_step_over=True, by_request=True) is Analysis.BROKEN


@pytest.mark.parametrize(
    ("rejected", "expected"),
    [
        (each(range(26), 10), Analysis.REJECTING),
        (each(range(26), 4), Analysis.PASSED),
        (each(ALL, 10), Analysis.UNVERIFIED),
        ({3: 10}, Analysis.PASSED),
    ],
    ids=["the new version", "a minority of the requests", "both versions", "one client"],
)
def test_4xx_responses(rejected: dict[int, int], expected: Analysis) -> None:
    counts = step({})
    counts.rejected = [rejected.get(group, 0) for group in ALL]

    assert analyze(counts, 26, is_step_over=False) is expected


def test_latency_is_compared_only_at_the_end_of_a_step() -> None:
    counts = step({})
    counts.timed = [10] * GROUPS
    counts.slow = [5 if group < 26 else 1 for group in ALL]

    assert analyze(counts, 26, is_step_over=False) is Analysis.PASSED
    assert analyze(counts, 26, is_step_over=True) is Analysis.SLOW


def test_the_next_step_remembers_only_results_on_the_old_version() -> None:
    counts = step({1: 9, 30: 7}, [1, 30])
    counts.earlier_requests[40] = 3

    after = counts.for_next_step(26)

    earlier = [(after.earlier_requests[group], after.earlier_failures[group]) for group in (1, 30, 40)]
    assert earlier == [(10, 0), (10, 7), (3, 0)]
    assert [after.earlier_successes[group] for group in (1, 30)] == [10, 3]
    assert not any(after.requests + after.failures)


def test_step_sizes_and_the_slow_threshold() -> None:
    assert [groups_for_percentage(percentage) for percentage in (1, 10, 50, 100)] == [3, 26, 128, 256]
    assert slow_threshold(0.1) == pytest.approx(0.16)
