"""The checks of the day in production accept only what their evidence shows."""

from dataclasses import replace

import pytest

from soak.day import checks
from soak.day.checks import ROLES, BrokenRelease, DatabaseOutage, Fault, KilledBackend, Sample
from soak.day.journal import DATABASE_ERROR, SITE, TRUNCATED, Request

ORDER = Request("order", "a", 10.0, 11.0, id="one", release="good")
BROKEN, OUTAGE, KILLED = BrokenRelease(5, 20, "bad"), DatabaseOutage(5, 20), KilledBackend(10.5, 10.6, "x:80")


@pytest.mark.parametrize(
    ("fault", "failed", "backend", "is_explained"),
    [
        (BROKEN, replace(ORDER, error="500", release="bad"), "", True),
        (BROKEN, replace(ORDER, error="500"), "", False),
        (BROKEN, replace(ORDER, error="502", release=""), "", False),
        (OUTAGE, replace(ORDER, error=DATABASE_ERROR), "", True),
        (OUTAGE, replace(ORDER, error=DATABASE_ERROR, began=21, ended=22), "", False),
        (OUTAGE, replace(ORDER, error="404", kind="receipt"), "", False),
        (KILLED, replace(ORDER, error="502"), "x:80", True),
        (KILLED, replace(ORDER, error=TRUNCATED, kind="search"), "x:80", True),
        (KILLED, replace(ORDER, error="502"), "y:80", False),
        (KILLED, replace(ORDER, error="502", kind="search"), "x:80", False),
        (KILLED, replace(ORDER, error="502", began=10.7), "x:80", False),
        (KILLED, replace(ORDER, error="502", ended=10.4), "x:80", False),
    ],
)
def test_a_fault_explains_only_its_own_failures(
    fault: Fault, failed: Request, backend: str, is_explained: bool
) -> None:
    explained, unexplained = checks.attribute([ORDER, failed], [fault], {"one": backend})

    assert (explained.total(), unexplained) == ((1, []) if is_explained else (0, [failed]))


def test_acknowledged_orders_are_stored_once() -> None:
    requests = [ORDER, replace(ORDER, id="unknown", error="502")]

    assert checks.check_orders(requests, ["one"]) == checks.check_orders(requests, ["one", "unknown"]) == []
    assert checks.check_orders(requests, ["unknown"]) == ["order one was acknowledged, and is lost"]
    assert checks.check_orders(requests, ["one", "one"]) == ["order one is stored 2 times"]
    assert checks.check_orders([], []) == ["no order was acknowledged"]


def test_a_client_that_falls_silent_fails_the_day() -> None:
    assert checks.check_load([ORDER], [("order", "a")], 0, 30) == []
    assert checks.check_load([ORDER], [("order", "a")], 0, 300)
    assert checks.check_load([ORDER], [("order", "b")], 0, 30)


def test_a_retired_release_serves_no_later_request() -> None:
    assert checks.check_releases([ORDER], {"good": 10.5, "bad": 0}) == []
    assert checks.check_releases([ORDER], {"good": 9})


def test_every_instance_must_present_a_renewed_certificate() -> None:
    requests = [replace(ORDER, instance=each[0], certificate=each[1]) for each in ("a1", "a2", "b1", "b1")]

    assert checks.check_renewals(requests, [SITE], "ab") == [f"b presented no renewed certificate for {SITE}"]


def test_only_an_upgrade_replaces_a_process() -> None:
    samples = [Sample(at, "a", role, 1 + (at > 1), 0, 0, 0) for at in range(4) for role in ROLES]
    upgrades = {"a": (1.2, 1.8)}

    assert checks.check_processes(samples, upgrades) == []
    assert checks.check_processes([*samples[:-1], replace(samples[-1], pid=3)], upgrades)
    assert checks.check_processes(samples[:-1], upgrades) == ["a worker had exited by the end"]


def memory_problems(kib_by_minute: list[int]) -> list[str] | None:
    samples = [Sample(60 * minute, "a", "worker", 1, kib, kib, 9) for minute, kib in enumerate(kib_by_minute)]
    return checks.check_memory(checks.trends(samples))


def test_memory_may_warm_up_and_peak_but_not_keep_growing() -> None:
    leaking = [46_000 + 200 * minute for minute in range(60)]

    assert memory_problems([*leaking[:30], *[52_000] * 28, 90_000, 90_000]) == []
    assert memory_problems(leaking) == ["a worker still grows by 0.20 MiB per minute"]
    assert memory_problems([46_000] * 6) is None


@pytest.mark.parametrize(
    ("resident", "leak", "problems"),
    [
        ([67, 63, 63, 66], 0.0, []),
        ([63, 63, 63, 63], 0.2, ["a worker (allocated) still grows by 0.20 MiB per minute"]),
        ([50, 60, 80, 100], 0.0, ["a worker has grown from 60 to 100 MiB"]),
    ],
)
def test_free_memory_after_floods_neither_imitates_nor_hides_a_leak(
    resident: list[float], leak: float, problems: list[str]
) -> None:
    allocated = checks.allocation_trends({"a": {60 * minute: 25 + leak * minute for minute in range(60)}})

    assert checks.check_memory([checks.Trend("a worker", 3600, resident), *allocated], "a worker") == problems
