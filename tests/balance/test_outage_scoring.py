"""The outage benchmark in `bench/balancing` scores and sums what its clients saw."""

from collections import Counter

import pytest
from balancing.outage_rows import report
from balancing.outage_rows.backends import POOL, STANDBY, Arrivals
from balancing.outage_rows.clients import Visit
from balancing.outage_rows.rows import ROWS, Harm, Loss
from balancing.outage_rows.scoring import Recording, Score, Sums, exit_status, score, sums

pytestmark = pytest.mark.pure_only("checks only files of the checkout")

BY_LABEL = {row.label: row for row in ROWS}
FAULT_AT = 100.0
REPAIRED_AT = 120.0
FROZEN = "outage 1 frozen"
FURTHER = "outage 2 503, but / is 404"


def visit(after_s: float, status: int = 200, body: str = POOL, seconds: float = 0.02) -> Visit:
    return Visit(FAULT_AT + after_s, seconds, "GET", status, body)


def failures(count: int) -> list[Visit]:
    return [visit(0.1, 503)] * count


def scored(label: str, *visits: Visit, subject: str = "failover", arrivals: Arrivals | None = None) -> Score:
    return score(BY_LABEL[label], subject, Recording(visits, arrivals or Arrivals(), FAULT_AT, REPAIRED_AT))


def test_rows_have_unique_labels_and_each_targeted_outage_has_a_kind() -> None:
    assert len(BY_LABEL) == len(ROWS)
    assert Counter(type(row.target) for row in ROWS) == {Loss: 33, Harm: 18, type(None): 3}
    assert all((row.kind is not None) == isinstance(row.target, Loss) for row in ROWS)


@pytest.mark.parametrize(
    ("visits", "expected"),
    [
        pytest.param([visit(1), visit(21)], Loss(0, 0, 0), id="no failure"),
        pytest.param([visit(2.5, 503), visit(1, 503)], Loss(2, 2.5, 0), id="failures in any order"),
        pytest.param([visit(1, 503), visit(3.5, 503)], Loss(2, 1, 0), id="failure after service is back"),
        pytest.param([visit(1, 0, "", seconds=10)], Loss(1, 1, 0), id="timeout counts from its start"),
        pytest.param([visit(1, seconds=4)], Loss(0, 5, 0), id="delay counts until its end"),
        pytest.param([visit(-0.01, 502)], Loss(1, 0, 0), id="in flight when the fault begins"),
        pytest.param([visit(5, body=STANDBY), visit(23, body=STANDBY)], Loss(0, 0, 3), id="late return"),
    ],
)
def test_loss(visits: list[Visit], expected: Loss) -> None:
    assert scored(FROZEN, *visits).figures == expected


@pytest.mark.parametrize(("label", "taken"), [("harm 1 / gives 500", 3), ("harm 1 sheds when full", 2)])
def test_errors_of_a_working_pool_count_unless_the_row_expects_them(label: str, taken: int) -> None:
    visits = [visit(1), visit(2, 503), visit(3, body=STANDBY), visit(4, 0, "")]

    assert scored(label, *visits, arrivals=Arrivals(at_standby=5)).figures == Harm(5, taken)


@pytest.mark.parametrize(
    ("subject", "failed", "status"),
    [("failover", 10, 0), ("failover", 11, 1), ("backup", 11, 1), ("nginx", 200, 0)],
)
def test_only_accord_has_targets(subject: str, failed: int, status: int) -> None:
    assert exit_status([scored(FROZEN, *failures(failed), subject=subject)], was_busy=False) == status


@pytest.mark.parametrize(("rows", "status"), [(10, 0), (11, 1)])
def test_sum_can_miss_although_each_row_meets_its_target(rows: int, status: int) -> None:
    assert exit_status([scored(FROZEN, *failures(10))] * rows, was_busy=False) == status


def test_further_outage_misses_only_if_a_post_arrives_twice() -> None:
    lossy = scored(FURTHER, *failures(160))
    repeating = scored(FURTHER, arrivals=Arrivals(posts=Counter({b"1": 1, b"2": 3})))

    assert sums([lossy, repeating], "failover") == Sums(failed=0, taken=0, posts_twice=1)
    assert exit_status([lossy], was_busy=False) == 0
    assert exit_status([repeating], was_busy=False) == 1


def test_busy_machine_or_failure_before_the_fault_allows_no_verdict() -> None:
    assert exit_status([scored(FROZEN)], was_busy=True) == 2
    assert exit_status([scored(FROZEN, visit(-1, body=STANDBY))], was_busy=False) == 2


def test_summary_has_means_by_kind_and_omits_further_outages() -> None:
    scores = [
        scored(FROZEN, *failures(2)),
        scored("outage 4 frozen, no check", *failures(5)),
        scored(FURTHER, *failures(160)),
    ]

    lines = report.tables(scores, ["failover"]).splitlines()

    assert "| Frozen | 3.5 |" in lines
    assert "| **Failed requests in all 2 outages** | **7** |" in lines
    assert f"| {FURTHER} | 160/0 0.1 0.0 | - |" in lines
