"""The rules that judge the new version of a deploy."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from lb.balance.verdict import GROUPS, StepCounts, Verdict, groups_for_percentage, judge, slow_threshold

ALL = range(GROUPS)


def step(failures: dict[int, int], active: Iterable[int] = ALL, *, proven: bool = True) -> StepCounts:
    """Return counters with 10 requests for each active group."""
    counts = StepCounts()
    for group in active:
        counts.requests[group] = 10
        counts.failures[group] = failures.get(group, 0)
        counts.earlier_requests[group] = 10 if proven else 0
    return counts


def each(groups: Iterable[int], failures: int) -> dict[int, int]:
    return dict.fromkeys(groups, failures)


CASES = {
    "a good release": (step({}), 26, Verdict.PASSED),
    "no traffic": (step({}, ()), 26, Verdict.UNKNOWN),
    "four active groups": (step({}, range(4)), 26, Verdict.UNKNOWN),
    "five active groups": (step({}, range(5)), 26, Verdict.PASSED),
    "traffic only on the old version": (step({}, range(26, GROUPS)), 26, Verdict.UNKNOWN),
    "one bad client": (step({3: 10}), 26, Verdict.PASSED),
    "the only client fails": (step({3: 10}, [3]), 26, Verdict.UNKNOWN),
    "three failing groups can be chance": (step(each(range(3), 2)), 26, Verdict.PASSED),
    "four failing groups cannot": (step(each(range(4), 2)), 26, Verdict.FAILING),
    "a larger step needs more groups": (step(each(range(11), 2)), 128, Verdict.PASSED),
    "twelve groups at half": (step(each(range(12), 2)), 128, Verdict.FAILING),
    "both versions fail": (step(each(ALL, 10)), 26, Verdict.PASSED),
    "less than twice as many failures": (step(each(ALL, 2) | each(range(26), 3)), 26, Verdict.PASSED),
    "only the old version fails": (step(each(range(26, GROUPS), 10)), 26, Verdict.PASSED),
    "every request fails": (step(each(range(26), 10)), 26, Verdict.BROKEN),
    "two proven groups fail": (step(each([1, 2], 10), [1, 2, 99]), 26, Verdict.BROKEN),
    "two unproven groups fail": (step(each([1, 2], 10), [1, 2, 99], proven=False), 26, Verdict.UNKNOWN),
    "most fail at the last step": (step(each(range(129), 10)), GROUPS, Verdict.BROKEN),
    "half fail at the last step": (step(each(range(128), 10)), GROUPS, Verdict.PASSED),
}


@pytest.mark.parametrize(("counts", "new_groups", "expected"), CASES.values(), ids=CASES.keys())
def test_failures(counts: StepCounts, new_groups: int, expected: Verdict) -> None:
    assert judge(counts, new_groups, is_step_over=True) is expected


def test_the_volume_of_a_bad_client_does_not_matter() -> None:
    counts = step({})
    counts.requests[3] = counts.failures[3] = 1_000_000

    assert not judge(counts, 26, is_step_over=True).requires_rollback


def test_a_split_by_request_only_compares_the_versions() -> None:
    counts = step(each(range(26), 10))

    assert judge(counts, 26, is_step_over=False, by_request=True) is Verdict.FAILING
    assert judge(step(each(ALL, 10)), GROUPS, is_step_over=True, by_request=True) is Verdict.UNKNOWN


def test_latency_is_compared_only_at_the_end_of_a_step() -> None:
    counts = step({})
    counts.timed = [10] * GROUPS
    counts.slow = [5 if group < 26 else 1 for group in ALL]

    assert judge(counts, 26, is_step_over=False) is Verdict.PASSED
    assert judge(counts, 26, is_step_over=True) is Verdict.SLOW


def test_the_next_step_remembers_only_results_on_the_old_version() -> None:
    counts = step({1: 9, 30: 7}, [1, 30])
    counts.earlier_requests[40] = 3

    after = counts.for_next_step(26)

    earlier = [(after.earlier_requests[group], after.earlier_failures[group]) for group in (1, 30, 40)]
    assert earlier == [(10, 0), (10, 7), (3, 0)]
    assert not any(after.requests + after.failures)


def test_step_sizes_and_the_slow_threshold() -> None:
    assert [groups_for_percentage(percentage) for percentage in (1, 10, 50, 100)] == [3, 26, 128, 256]
    assert slow_threshold(0.1) == pytest.approx(0.16)
