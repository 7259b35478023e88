"""What the overview shows during an incident, with real instances and in a real browser."""

import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from admin import dashboard_fixture
from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, stage, view_of
from harness.daemons.cluster import Cluster, running
from harness.daemons.daemon import Backend
from harness.daemons.programs import lb
from harness.waiting import until

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.timeout(400)]

SITES = ("blog", "shop", "wiki")


@pytest.fixture
def sites() -> Iterator[dict[str, Backend]]:
    with ExitStack() as stack:
        yield {name: stack.enter_context(closing(Backend(name))) for name in SITES}


def config_of(sites: Mapping[str, Backend], health: str = "") -> str:
    """Return a config in which the site `shop` gets the requests for any host."""
    tables = [
        f'[site.{name}]\nhost = "{"*" if name == "shop" else name}"\ntls = false\n'
        f'backends = "{backend.address}"\nhealth = {{ type = "tcp", interval = "500ms"{health} }}\n'
        for name, backend in sites.items()
    ]
    return '[listener.web]\naddress = "127.0.0.1:{port}"\n' + "".join(tables)


def expect_rows(view: View, tone: str, names: list[str]) -> None:
    """Wait until these are the upstreams of the overview's table whose usable backends have this tone."""
    links = view.tab.locator(f"#summary tr:has(.word.{tone}) a")
    expect(links).to_have_text(names, timeout=WAIT_TIMEOUT_MS)


def cell(view: View, upstream: str, title: str) -> Locator:
    titles = view.tab.locator("#summary th").all_text_contents()
    return view.tab.locator("#summary tbody tr", has_text=upstream).locator("th, td").nth(titles.index(title))


def test_outages_and_their_errors_stand_out_from_planned_maintenance(
    tmp_path: Path, sites: dict[str, Backend]
) -> None:
    cluster = Cluster(tmp_path, config_of(sites), names="a")
    with running(cluster), chromium() as browser:
        one = cluster["a"]
        assert lb(one, "maintenance", "on", "blog").status == 0
        for backend in sites.values():
            backend.close()
        until(lambda: "alarm upstream-down started for shop" in one.log())
        with view_of(browser, f"http://127.0.0.1:{one.admin_port}/") as view:
            view.open()

            expect_rows(view, "bad", ["shop", "wiki"])
            view.expect_text("#worst-alarm.bad", "shop is down")
            view.expect_text(view.row("blog"), "maintenance")
            view.expect_text("#alarms li:has-text('blog is down')", "(during maintenance) (info")

            def shows_failed_requests() -> bool:
                assert one.ask("/").status == 502
                texts = [cell(view, "shop", title).inner_text() for title in ("Requests/s", "5xx/s")]
                return all(re.search("[1-9]", each) for each in texts)

            until(shows_failed_requests)
            expect(view.tab.locator("#summary a")).to_have_text(["shop", "wiki", "blog"])
            expect(cell(view, "wiki", "5xx/s")).not_to_contain_text(re.compile("[1-9]"))
            view.tab.screenshot(path=tmp_path / "maintenance.png", full_page=True)
            assert view.errors == []
        assert re.search(r"upstream-down \(info\) for .*: blog\n", lb(one, "status").out)


def test_a_real_outage_stands_out_on_a_standby_that_reaches_no_backend(
    tmp_path: Path, sites: dict[str, Backend]
) -> None:
    cluster = Cluster(tmp_path, config_of(sites), names="ab")
    with running(cluster), chromium() as browser:
        standby = cluster["b"]
        standby.configure(config_of(sites, ", port = 1"), cluster.members)
        assert lb(standby, "reload").status == 0
        sites["wiki"].close()
        with view_of(browser, f"http://127.0.0.1:{standby.admin_port}/") as view:
            view.open()

            expect_rows(view, "warn", ["blog", "shop"])
            expect_rows(view, "bad", ["wiki"])
            view.expect_text("#worst-alarm.bad", "wiki is down")
            view.expect_text(view.row("shop"), "only here")
            expect(view.tab.locator("#alarms a.bad")).to_contain_text(["wiki is down"])
            view.tab.screenshot(path=tmp_path / "standby.png", full_page=True)
            assert view.errors == []


def test_an_outage_comes_before_other_critical_alarms() -> None:
    with stage() as fake, chromium() as browser, view_of(browser, f"http://{fake.address}/") as view:
        problems = dashboard_fixture.problems(
            ("address-several-holders", "10.0.0.100", "two holders"),
            elsewhere={"upstream-down": {"shop": "shop is down"}},
        )
        fake.respond("GET /v1/overview", dashboard_fixture.overview() | {"problems": problems})

        view.open()

        view.expect_text("#worst-alarm.bad", "lb-2: shop is down and 1 more")
