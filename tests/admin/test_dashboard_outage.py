"""The alarms in the header and on the rows of the dashboard, in a real browser."""

from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import expect

from admin import dashboard_fixture
from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, stage, view_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import Backend
from harness.waiting import until

pytestmark = pytest.mark.needs("chromium")

PATIENCE_S = 120.0
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"
[site.shop]
host = "*"
tls = false
backends = "{backend}"
health.type = "tcp"
[site.blog]
host = "blog.example"
tls = false
backends = "{backend}"
"""
# The names of the rows or panels that the outage concerns, by view. The overview has a site and an upstream.
MARKED = {
    "overview": ["shop", "shop"],
    "sites": ["shop"],
    "upstreams": ["shop"],
    "traffic": ["shop"],
    "cluster": ["a"],
}


def visit_until(instance: Instance, event: str) -> None:
    def visit() -> bool:
        instance.ask("/")
        return f"alarm upstream-down {event}" in instance.log()

    until(visit, f"the alarm has {event}", PATIENCE_S)


def check_every_view(view: View, pictures: Path) -> None:
    for tab in view.tab.locator("#tabs a").all():
        name = tab.inner_text().lower()
        tab.click()
        expect(view.tab.locator(f"#view-{name}")).to_be_visible(timeout=WAIT_TIMEOUT_MS)
        view.expect_text("#worst-alarm.bad:visible", "shop is down")
        expect(view.tab.locator("#state.good")).to_have_count(0)
        if name in MARKED:
            badge = view.tab.locator(".alarm.bad:visible", has_text="upstream-down")
            expect(badge.locator("../*[1]")).to_have_text(MARKED[name], timeout=WAIT_TIMEOUT_MS)
            view.tab.screenshot(path=pictures / f"{name}.png")
        if name == "sites":
            view.expect_text(view.row("shop").locator(".word.bad"), "1 of 1 usable")
            view.expect_text(view.row("blog").locator(".word.good"), "1 of 1 usable")
        assert view.fits_the_screen()
    assert view.errors == []


@pytest.mark.timeout(400)
def test_outage_is_on_every_view_of_every_member_until_it_ends(tmp_path: Path) -> None:
    with closing(Backend("shop")) as backend:
        cluster = Cluster(tmp_path, CONFIG.format(backend=backend.address), names="ab")
        with running(cluster), chromium() as browser:
            until(lambda: cluster["a"].ask("/").status == 200)
            backend.status = "500 Internal Server Error"
            visit_until(cluster["a"], "started")
            with view_of(browser, f"http://127.0.0.1:{cluster['a'].admin_port}/") as view:
                view.open()
                check_every_view(view, tmp_path / "holder")
            with view_of(browser, f"http://127.0.0.1:{cluster['b'].admin_port}/", 390, "dark") as view:
                view.open()
                check_every_view(view, tmp_path / "standby")

                backend.status = "200 OK"
                visit_until(cluster["a"], "ended")

                view.expect_text("#state.good", "ready")
                expect(view.tab.locator("#worst-alarm")).to_be_hidden()


def test_header_and_rows_show_the_worst_alarm() -> None:
    with stage() as fake, chromium() as browser, view_of(browser, f"http://{fake.address}/") as view:

        def report(elsewhere) -> None:
            problems = dashboard_fixture.problems(
                ("maintenance", "blog", "site blog is in maintenance mode"),
                ("backend-slow", "shop/shop-2", "shop-2 is slow"),
                elsewhere=elsewhere,
            )
            fake.respond("GET /v1/overview", dashboard_fixture.overview() | {"problems": problems})

        report({})
        view.open("upstreams")
        view.expect_text("#worst-alarm.warn", "shop-2 is slow")
        badges = view.tab.locator(".alarm:visible")
        expect(badges).to_have_text(["backend-slow"] * 2)

        report({"upstream-down": {"shop": "shop is down"}})

        view.expect_text("#worst-alarm.bad", "lb-2: shop is down and 1 more")
        expect(badges).to_have_text(["upstream-down", "backend-slow"])

        report({"address-list": {"lb-2": "deny.txt is gone"}})
        view.tab.locator('#tabs a[href="#cluster"]').click()

        view.expect_text("#view-cluster tr:has(.alarm:text('address-list'))", "lb-2")


def test_long_list_of_problems_can_be_expanded() -> None:
    down = [("backend-down", f"shop/{n}", f"{n} is down; see `lb backend list`") for n in range(13)]
    failures = "requests-failed", "lb-1", "9 requests failed"
    now = dashboard_fixture.overview() | {"problems": dashboard_fixture.problems(*down, traffic=[failures])}
    with chromium() as browser, stage() as fake, view_of(browser, f"http://{fake.address}/") as view:
        fake.respond("GET /v1/overview", now)
        view.open()
        expect(view.tab.locator("#alarms code")).to_have_text(
            ["lb backend list"] * 12, timeout=WAIT_TIMEOUT_MS
        )

        view.click("and 2 more", view.tab.locator("#alarms"))

        expect(view.tab.locator("#alarms li")).to_have_count(14)
        view.expect_text("#alarms a.bad", "9 requests failed")
        assert view.errors == []
