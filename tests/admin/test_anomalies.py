"""Highlighting of backends that differ from the others in their upstream."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import pytest

from admin import dashboard_fixture
from harness.admin_api import AdminHarness
from lb.admin import api_types as api
from lb.admin.stats.backend_anomalies import BackendSample, find_anomalies
from lb.admin.stats.recent_stats import RecentStats
from lb.cli.observe.top_view import TopViewState

pytestmark = pytest.mark.core

USUAL = BackendSample(requests=300, failed=0, p50=0.008, weight=1)


def columns(*backends: BackendSample) -> list[list[str]]:
    """Return the highlighted columns of each backend."""
    found = find_anomalies({str(place): each for place, each in enumerate(backends)})
    return [list(found.get(str(place), ())) for place in range(len(backends))]


@pytest.mark.parametrize(
    ("odd", "column"),
    [
        (USUAL._replace(requests=0, p50=None), "requests_per_s"),
        (USUAL._replace(requests=900), "requests_per_s"),
        (USUAL._replace(weight=3), "requests_per_s"),
        (USUAL._replace(failed=9), "failures_per_s"),
        (USUAL._replace(p50=0.03), "p50_ms"),
    ],
)
@pytest.mark.parametrize("others", [2, 299])
def test_outlier_is_highlighted(odd: BackendSample, column: str, others: int) -> None:
    assert columns(*[USUAL] * others, odd) == [[]] * others + [[column]]


@pytest.mark.parametrize(
    "backends",
    [
        [],
        [USUAL._replace(failed=300, p50=9.0)],
        [USUAL._replace(failed=30, p50=2.0)] * 3,
        [USUAL._replace(requests=3, failed=3, p50=2.0), *[USUAL._replace(requests=5)] * 2],
        [USUAL._replace(requests=600, weight=2), USUAL, USUAL],
        [USUAL._replace(requests=0, weight=0), USUAL, USUAL],
        [USUAL._replace(requests=170), USUAL, USUAL._replace(requests=420, failed=4, p50=0.017)],
        [USUAL._replace(p50=0.002), USUAL._replace(p50=0.002), USUAL],
    ],
    ids=["none", "alone", "alike", "few", "by-weight", "no-share", "chance", "quick"],
)
def test_no_backend_is_highlighted_without_a_reason(backends: list[BackendSample]) -> None:
    assert columns(*backends) == [[]] * len(backends)


def test_worse_of_two_backends_is_highlighted() -> None:
    worse = BackendSample(requests=40, failed=8, p50=0.4, weight=1)

    assert columns(USUAL, worse) == [[], ["requests_per_s", "failures_per_s", "p50_ms"]]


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

    assert stats.anomalies(admin_api.instance) == {
        "app": {odd: {"requests_per_s": "receives 15% of the requests expected for its weight"}}
    }


def test_lb_top_shows_outliers() -> None:
    overview = dashboard_fixture.overview()
    [row] = [each for each in overview["upstreams"][1]["backends"] if each["anomalies"]]

    lines = {line.row: line for line in TopViewState(cast("api.Overview", overview)).body_lines(200)}

    line = lines["api", row["key"]]
    assert line.text.endswith(row["anomalies"]["p50_ms"])
    assert line.style == "odd"
