"""How `lb status` reports failed requests and the backends responsible."""

from collections.abc import Mapping

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from lb.admin.stats.failure_summary import LABELS, Attempts, format_failures
from lb.admin.stats.recent_stats import RecentStats

pytestmark = pytest.mark.core

TIMEOUT = "GET", "504", "backend_timeout"
TRIES = {("shop", "a"): Attempts(40), ("shop", "b"): Attempts(38), ("blog", "c"): Attempts(9)}


@pytest.mark.parametrize(
    ("failures", "words"),
    [
        ({}, ""),
        (
            {("shop", "a", *TIMEOUT): 3},
            "3 of 116 recent requests failed: 3 backend_timeout, all at a (3 of its 40)",
        ),
        (
            {("shop", "a", *TIMEOUT): 3, ("shop", "a", "GET", "500", "ok"): 1},
            "4 of 116 recent requests failed: 3 backend_timeout, 1 returned 500, all at a (4 of its 40)",
        ),
        (
            {("shop", "a", *TIMEOUT): 2, ("shop", "b", *TIMEOUT): 1, ("blog", "c", *TIMEOUT): 1},
            "4 of 116 recent requests failed: 4 backend_timeout"
            " at shop/a (2 of its 40) and shop/b (1 of its 38) and blog/c (1 of its 9)",
        ),
        (
            {("shop", "", "GET", "503", "no_backend"): 7},
            "7 of 116 recent requests failed: 7 no_backend at upstream shop",
        ),
        (
            {("", "", "GET", "503", "resource_limited"): 1},
            "1 of 116 recent requests failed: 1 resource_limited",
        ),
        (
            {("shop", "a", "POST", "502", "backend_stale"): 2},
            "2 of 116 recent requests failed: 2 backend_stale, all at a (2 of its 40);"
            " a closed an idle keep-alive connection instead of responding (2 POST):"
            " see keepalive.idle_max",
        ),
    ],
)
def test_failures_are_reported_with_their_location(
    failures: Mapping[tuple[str, ...], float], words: str
) -> None:
    assert format_failures(failures, 116, TRIES) == words


def test_count_of_a_backend_includes_the_failures_that_a_retry_has_hidden() -> None:
    line = format_failures({("shop", "a", "GET", "500", "ok"): 3}, 116, {("shop", "a"): Attempts(24, 24)})

    assert line.endswith("3 returned 500, all at a (24 of its 24 failed, before any retry)")


@pytest.mark.parametrize(("failures", "successes", "needed"), [(8, 0, 5), (10, 40, 25)])
def test_failures_are_past_after_enough_successes_until_the_next_one(
    admin_api: AdminHarness, failures: int, successes: int, needed: int
) -> None:
    meters, recent = admin_api.instance.meters, RecentStats(admin_api.instance)
    recent.take_sample(admin_api.instance.read_counters())

    def problem_after(code: str, count: int) -> str:
        meters.view[meters.counter("lb_backend_requests_total", upstream="u", backend="b", code=code)] += (
            count
        )
        return recent.stats(admin_api.instance.read_counters()).problem_backends().get(("u", "b"), "")

    problem_after("2xx", successes)
    assert problem_after("5xx", failures).endswith("it returns 5xx")
    assert problem_after("2xx", needed - 1).endswith("it returns 5xx")
    assert problem_after("2xx", 1).startswith(f"it has recovered; before that, {failures} of its last")
    assert problem_after("5xx", 1).endswith("it returns 5xx")


def test_late_response_to_an_abandoned_request_counts_once(admin_api: AdminHarness) -> None:
    meters, backend = admin_api.instance.meters, {"upstream": "u", "backend": "b"}
    for slot, count in (
        (
            meters.counter(
                "lb_requests_total", listener="l", route="r", upstream="u", method="GET", code="200"
            ),
            6,
        ),
        (meters.counter("lb_backend_requests_total", **backend, code="2xx"), 6),
        (meters.counter("lb_backend_errors_total", **backend, kind="abandoned"), 5),
        (meters.counter("lb_failures_total", **backend, method="GET", code="499", outcome="ok"), 5),
    ):
        meters.view[slot] += count

    assert admin_api.get("/v1/status").plain["traffic"]["failures"] == (
        "5 of 6 recent requests failed: 5 unanswered until the client left, all at b (5 of its 6)"
    )


def test_every_view_reports_the_same_failures(admin_api: AdminHarness) -> None:
    meters = admin_api.instance.meters
    for _ in range(2):
        asked = meters.counter(
            "lb_requests_total", listener="web", route="r", upstream="u", method="GET", code="504"
        )
        meters.view[asked] += 1
        labels = dict(zip(LABELS, ("u", "b", *TIMEOUT), strict=True))
        meters.view[meters.counter("lb_failures_total", **labels)] += 1

    failures = admin_api.get("/v1/status").plain["traffic"]["failures"]

    assert failures == "2 of 2 recent requests failed: 2 backend_timeout, all at b (2 of its 2)"
    assert admin_api.get("/v1/overview").plain["traffic"]["failures"] == failures
    assert failures in run("status", admin_api=admin_api).stdout


@pytest.mark.parametrize(
    ("ends", "named"),
    [
        ({"a": (37, 3), "b": (76, 0)}, ["a"]),
        ({"a": (38, 2), "b": (76, 0)}, []),
        ({"a": (97, 3), "b": (97, 3)}, []),  # No single backend stands out.
        ({"a": (37, 3)}, []),  # There is no other backend to compare with.
        ({"a": (37, 3), "b": (2, 0)}, []),
        ({"a": (9997, 3), "b": (9999, 0)}, []),  # Too few failures to be significant.
    ],
)
def test_backend_with_all_timeouts_is_reported_from_three_on(
    admin_api: AdminHarness, ends: Mapping[str, tuple[int, int]], named: list[str]
) -> None:
    meters, recent = admin_api.instance.meters, RecentStats(admin_api.instance)
    recent.take_sample(admin_api.instance.read_counters())
    for backend, (well, late) in ends.items():
        place = {"upstream": "elsewhere", "backend": backend}
        meters.view[meters.counter("lb_backend_requests_total", **place, code="2xx")] += well
        meters.view[meters.counter("lb_backend_errors_total", **place, kind="timeout")] += late

    found = recent.stats(admin_api.instance.read_counters()).problem_backends()

    assert [backend for _, backend in found] == named
