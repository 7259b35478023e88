"""Highlighting of backends that differ from the others in their upstream."""

from __future__ import annotations

from dataclasses import replace

import pytest
from admin_harness import Office

from admin import dashboard_fixture as scene
from lb.admin.anomalies import Lately, unlike
from lb.admin.recent_stats import Recent
from lb.cli.top_view import Screen

USUAL = Lately(asked=300, failed=0, half=0.008, weight=1)


def columns(*backends: Lately) -> list[list[str]]:
    """Return the highlighted columns of each backend."""
    found = unlike({str(place): each for place, each in enumerate(backends)})
    return [list(found.get(str(place), ())) for place in range(len(backends))]


@pytest.mark.parametrize(
    ("odd", "column"),
    [
        (USUAL._replace(asked=0, half=None), "requests_per_s"),
        (USUAL._replace(asked=900), "requests_per_s"),
        (USUAL._replace(weight=3), "requests_per_s"),
        (USUAL._replace(failed=9), "failures_per_s"),
        (USUAL._replace(half=0.03), "p50_ms"),
    ],
)
@pytest.mark.parametrize("others", [2, 299])
def test_outlier_is_highlighted(odd: Lately, column: str, others: int) -> None:
    assert columns(*[USUAL] * others, odd) == [[]] * others + [[column]]


@pytest.mark.parametrize(
    "backends",
    [
        [],
        [USUAL._replace(failed=300, half=9.0)],
        [USUAL._replace(failed=30, half=2.0)] * 3,
        [USUAL._replace(asked=3, failed=3, half=2.0), *[USUAL._replace(asked=5)] * 2],
        [USUAL._replace(asked=600, weight=2), USUAL, USUAL],
        [USUAL._replace(asked=0, weight=0), USUAL, USUAL],
        [USUAL._replace(asked=170), USUAL, USUAL._replace(asked=420, failed=4, half=0.017)],
        [USUAL._replace(half=0.002), USUAL._replace(half=0.002), USUAL],
    ],
    ids=["none", "alone", "alike", "few", "by-weight", "no-share", "chance", "quick"],
)
def test_no_backend_is_highlighted_without_a_reason(backends: list[Lately]) -> None:
    assert columns(*backends) == [[]] * len(backends)


def test_worse_of_two_backends_is_highlighted() -> None:
    worse = Lately(asked=40, failed=8, half=0.4, weight=1)

    assert columns(USUAL, worse) == [[], ["requests_per_s", "failures_per_s", "p50_ms"]]


def test_outliers_are_found_in_worker_counters(office: Office) -> None:
    """A recently added backend is not expected to have its full share of requests."""
    store, meters, recent = (
        office.instance.memory_store,
        office.instance.meters,
        Recent(office.instance),
    )
    upstream = store.registry.upstreams["app"]
    backends = {
        key: replace(each, changed=replace(each.changed, at=0.0))
        for key, each in upstream.backends.items()
    }
    old, odd = backends
    young = replace(upstream.backends[odd], address="127.0.0.1:9009")
    app = replace(upstream, backends=backends | {young.key: young})
    store.registry = replace(store.registry, upstreams={"app": app})
    recent.turn(office.instance.reading())
    for key, count in ((old, 200), (odd, 30)):
        labels = {"upstream": "app", "backend": key, "code": "2xx"}
        meters.view[meters.counter("lb_backend_requests_total", **labels)] += count

    recent.turn(office.instance.reading())

    assert recent.unlike == {
        "app": {odd: {"requests_per_s": "receives 15% of the requests expected for its weight"}}
    }


def test_lb_top_shows_outliers() -> None:
    overview = scene.overview()
    [row] = [each for each in overview["upstreams"][1]["backends"] if each["unlike"]]

    lines = {line.row: line for line in Screen(overview=overview).lines(200)}

    line = lines["api", row["key"]]
    assert line.text.endswith(row["unlike"]["p50_ms"])
    assert line.tone == "odd"
