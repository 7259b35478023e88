"""The dashboard's charts in a real browser against a scripted admin API."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
from playwright.sync_api import Browser, expect

from admin import dashboard_fixture
from admin.dashboard_harness import (
    WAIT_TIMEOUT_MS,
    SampleAdmin,
    View,
    chromium,
    stage,
    view_of,
)

pytestmark = pytest.mark.needs("chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture
def fake() -> Iterator[SampleAdmin]:
    with stage() as made:
        yield made


@pytest.fixture
def view(browser: Browser, fake: SampleAdmin) -> Iterator[View]:
    with view_of(browser, f"http://{fake.address}/") as opened:
        yield opened
        assert opened.abroad == []


def test_charts_have_labelled_axes(view: View, fake: SampleAdmin) -> None:
    end = datetime(2026, 2, 3, 12, 5, tzinfo=UTC).timestamp()
    history = dashboard_fixture.history()
    points = [[end + point[0] - history["points"][-1][0], *point[1:]] for point in history["points"]]
    fake.respond("GET /v1/traffic", history | {"points": points})
    view.open()

    view.expect_text("#by-class .y-title", "requests/s")
    view.expect_text("#times .y-title", "milliseconds")
    expect(view.tab.locator("#by-class .y-axis span")).to_have_text(["1,200", "900", "600", "300", "0"])
    expect(view.tab.locator("#times .x-axis span")).to_have_text(["11:15", "11:30", "11:45", "12:00"])


def test_legend_covers_the_same_period_as_the_tiles(view: View, fake: SampleAdmin) -> None:
    """The failures are older than the chart's last point, but within the period of the tiles."""
    history, overview = dashboard_fixture.history(), dashboard_fixture.overview()
    history["points"][-1][history["columns"].index("5xx")] = 0
    overview["traffic"] |= {"recent_requests": 53, "recent_errors": 1, "5xx": 0.03}
    fake.respond("GET /v1/traffic", history)
    fake.respond("GET /v1/overview", overview)
    view.open()

    view.expect_text("#tiles", "1.9 %")
    view.expect_text("#by-class .legend", re.compile("5xx <0.1.*in the last 34 s"))


def test_chart_shades_the_period_before_a_member_restarted(view: View, fake: SampleAdmin) -> None:
    history = dashboard_fixture.history()
    middle = history["points"][len(history["points"]) // 2][0]
    fake.respond("GET /v1/traffic", history | {"missing_until": {"b": middle}})
    view.open()

    view.expect_text("#by-class .gap-note", "lacks the traffic of b before it started")
    expect(view.tab.locator("#by-class .gap")).to_have_attribute("width", "180")


def test_chart_explains_its_markers(view: View) -> None:
    view.open()
    view.expect_text("#times .marks-note", "Dashed lines mark changes")

    box = view.tab.locator("#times .marks line").last.bounding_box()
    assert box is not None
    view.tab.mouse.move(box["x"] + 5, box["y"] + 50)

    view.expect_text("#times .marks-note", "UTC: reloaded: route.api removed")
    view.expect_text("#times .legend", re.compile(r"at \d\d:\d\d:\d\d UTC"))


def test_charts_start_at_their_first_data_point(view: View, fake: SampleAdmin) -> None:
    history = dashboard_fixture.history()
    fake.respond("GET /v1/traffic", history | {"points": history["points"][-1:]})
    view.open()

    for shape in ("#by-class polygon >> nth=0", "#times polyline >> nth=0"):
        drawn = view.tab.locator(shape)
        expect(drawn).to_have_attribute("points", re.compile(","), timeout=WAIT_TIMEOUT_MS)
        places = (drawn.get_attribute("points") or "").split()
        assert len({place.split(",")[0] for place in places}) == 2, "it is as wide as its time"
