"""The comparison of backends, and the highlighting of those that differ from the others."""

from bisect import bisect_left
from collections import Counter
from dataclasses import replace
from typing import cast

import pytest

from admin import dashboard_fixture
from harness.admin_api import AdminHarness
from lb.admin import api_types as api
from lb.admin.stats.backend_comparison import BackendTraffic, Level, compare
from lb.admin.stats.recent_stats import RecentStats
from lb.admin.stats.traffic_shares import ShareSample, compare_shares, highlights
from lb.cli.observe.top_view import TopViewState
from lb.telemetry.metrics import BOUNDS, SUM, Histogram

pytestmark = pytest.mark.core


def traffic(ms: float = 8, requests: int = 300, failed: int = 0, rejected: int = 0) -> BackendTraffic:
    buckets = [0] * SUM
    buckets[bisect_left(BOUNDS, ms / 1000)] = requests
    durations = Histogram(tuple(buckets), requests * ms / 1000)
    return BackendTraffic(requests, Counter(["5xx"] * failed), rejected, durations=durations)


@pytest.mark.parametrize(
    ("odd", "usual", "level", "cause", "field"),
    [
        (traffic(40), traffic(20), Level.SLIGHT, "slow", "p50_ms"),
        (traffic(40), traffic(), Level.NOTICEABLE, "slow", "p50_ms"),
        (traffic(800), traffic(200), Level.DEGRADED, "slow", "p50_ms"),
        (traffic(failed=4), traffic(failed=1), Level.SLIGHT, "failing", "failures_per_s"),
        (traffic(failed=9), traffic(failed=1), Level.NOTICEABLE, "failing", "failures_per_s"),
        (traffic(failed=90), traffic(), Level.DEGRADED, "failing", "failures_per_s"),
        (traffic(rejected=60), traffic(), Level.NOTICEABLE, "failing", "failures_per_s"),
        (traffic(rejected=240), traffic(), Level.DEGRADED, "failing", "failures_per_s"),
        (BackendTraffic(in_flight=4), traffic(), Level.SLIGHT, "hung", "p50_ms"),
    ],
)
@pytest.mark.parametrize("others", [1, 2, 299])
def test_share_and_highlight_name_the_same_symptom(
    odd: BackendTraffic, usual: BackendTraffic, level: Level, cause: str, field: str, others: int
) -> None:
    [(key, [symptom])] = compare({"odd": odd} | dict.fromkeys(map(str, range(others)), usual)).items()
    pool = {"odd": ShareSample(1, 200, symptom.kind), "other": ShareSample(1, 400)}
    share = compare_shares(pool, follows_load=True)["odd"]

    assert (key, symptom.level, share["cause"]) == ("odd", level, cause)
    assert highlights([symptom], share) == {field: symptom.text}
    assert bool(highlights([symptom], None)) == (level > Level.SLIGHT)


@pytest.mark.parametrize(
    "pool",
    [
        [],
        [traffic(9000, rejected=300)],
        [traffic(2000, failed=20, rejected=200)] * 3,
        [traffic(2000, requests=2, failed=2), traffic(requests=5)],
        [traffic(), traffic(), traffic(17, requests=420, failed=4)],
        [traffic(2), traffic(2), traffic()],
    ],
    ids=["none", "alone", "alike", "few", "chance", "quick"],
)
def test_no_backend_is_highlighted_without_a_reason(pool: list[BackendTraffic]) -> None:
    found = compare({str(place): each for place, each in enumerate(pool)})

    assert not any(highlights(symptoms, None) for symptoms in found.values())


def test_outliers_are_found_in_worker_counters(admin_api: AdminHarness) -> None:
    """A recently added backend is not expected to have its full share of requests."""
    store, meters, recent = (
        admin_api.instance.memory_store,
        admin_api.instance.meters,
        RecentStats(admin_api.instance),
    )
    upstream = store.registry.upstreams["app"]
    backends = {
        key: replace(each, changed=replace(each.changed, at=0.0)) for key, each in upstream.backends.items()
    }
    old, odd = backends
    young = replace(upstream.backends[odd], address="127.0.0.1:9009")
    app = replace(upstream, backends=backends | {young.key: young})
    store.registry = replace(store.registry, upstreams={"app": app})
    recent.take_sample(admin_api.instance.read_counters())
    for key, count in ((old, 200), (odd, 30)):
        labels = {"upstream": "app", "backend": key, "code": "2xx"}
        meters.view[meters.counter("lb_backend_requests_total", **labels)] += count

    stats = recent.stats(admin_api.instance.read_counters())

    assert [stats.anomalies(admin_api.instance, "app", key) for key in (old, odd, young.key)] == [
        {},
        {"requests_per_s": "receives 39% of the requests expected for its weight"},
        {},
    ]


def test_directories_of_static_files_are_not_compared(admin_api: AdminHarness) -> None:
    meters, recent = admin_api.instance.meters, RecentStats(admin_api.instance)
    recent.take_sample(admin_api.instance.read_counters())
    for directory, code in (("/srv/shop", "2xx"), ("/srv/scanned", "4xx")):
        labels = {"upstream": "", "backend": directory, "code": code}
        meters.view[meters.counter("lb_backend_requests_total", **labels)] += 50

    assert recent.stats(admin_api.instance.read_counters()).problem_backends() == {}


def test_lb_top_shows_outliers() -> None:
    overview = dashboard_fixture.overview()
    [row] = [each for each in overview["upstreams"][1]["backends"] if each["anomalies"]]

    lines = {line.row: line for line in TopViewState(cast("api.Overview", overview)).body_lines(200)}

    line = lines["api", row["key"]]
    assert line.text.endswith(row["anomalies"]["p50_ms"])
    assert line.style == "odd"
