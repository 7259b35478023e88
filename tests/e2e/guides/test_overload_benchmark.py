"""The overload benchmark runs with the real proxies, and judges its results."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from balancing.overload_rows.figures import Visit, summarise
from balancing.overload_rows.rows import ROWS, Request, workload

from e2e.guides.test_comparison_benchmark import run_benchmark


@pytest.mark.heavy
@pytest.mark.needs("haproxy", "php-fpm")
def test_each_proxy_serves_each_kind_of_backend(tmp_path: Path) -> None:
    options = ("--rows", "php200,important,depstep", "--seconds", "4", "--workers", "1")

    done = run_benchmark(tmp_path, "balancing/overload.py", *options)

    assert "| Row | accord | haproxy | haproxy:tuned | Result |" in done.stdout, done.stderr
    php, important, healthy = done.stdout.splitlines()[2:]
    assert len(re.findall(r"goodput [1-9]", php)) == 3
    assert important.count("of important served") == 3
    assert healthy.count("| 0.0 % failed") == 3


def served_at_capacity(row) -> list[Visit]:
    """Return pages of one second that keep every slot busy."""
    visits = [Visit(Request(at, 1), at + 1, True) for at in range(int(row.seconds))]
    return visits * row.backends * row.slots


@pytest.mark.parametrize(
    ("kind", "at", "failures", "is_met"),
    [
        ("important", 60, 5, True),
        ("important", 60, 6, False),
        ("important", 20, 50, True),
        ("asset", 20, 1, False),
        ("page", 60, 100, True),
    ],
)
def test_failures_that_an_overloaded_row_allows(kind, at, failures, is_met) -> None:
    row = ROWS["important"]
    hundred = [Visit(Request(at, 0, kind), at + 1, number >= failures) for number in range(100)]

    summary = summarise(row, served_at_capacity(row) + hundred)

    assert summary.text.startswith("goodput 100/100 %, p50 1.0 s")
    assert summary.is_met == is_met


def test_work_for_clients_that_have_left_is_not_goodput() -> None:
    row = ROWS["gunicorn150"]
    visits = [each._replace(succeeded=each.ended < 45) for each in served_at_capacity(row)]

    assert summarise(row, visits) == ("goodput 50/0 %", False)


@pytest.mark.parametrize(("delay", "failures", "is_met"), [(0, 0, True), (0, 10, False), (5, 0, False)])
def test_a_healthy_row_allows_neither_failures_nor_delays(delay, failures, is_met) -> None:
    row = ROWS["depstep"]
    visits = [
        Visit(request, request.at + request.demand + delay, number >= failures)
        for number, request in enumerate(workload(row, seed=1))
    ]

    assert summarise(row, visits).is_met == is_met


def test_the_important_row_has_its_load_and_its_share() -> None:
    row = replace(ROWS["important"], seconds=1010)
    requests = [each for each in workload(row, seed=1) if each.at >= 10]

    assert sum(each.demand for each in requests) / 1000 / 4 == pytest.approx(2.5, rel=0.03)
    assert sum(each.kind == "important" for each in requests) / len(requests) == pytest.approx(0.1, rel=0.1)
