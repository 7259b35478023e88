"""The dashboard's Sites view in a real browser, against a real instance with 500 sites."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, chromium, view_of
from harness.daemons.daemon import Backend, Daemon, free_ports
from harness.many_certificates import issue, site_name

SITES = 500
WITH_CERTIFICATE = 40  # More than the view shows at first.
LONG_HOST = "a-very-long-name-without-a-break" * 2
SHOP = f"""
[site.shop]
host = ["shop.localhost", "{LONG_HOST[:63]}.localhost"]
https_redirect = false
backends = "{{backend}}"
deny = "/.git/"
route.assets = {{ path = "/assets/", cache.default_ttl = "1h" }}
route.admin = {{ path = "/admin/", plugins = {{ use = "ip_filter", allow = "192.0.2.0/24" }} }}

[site.zoo]
host = "zoo.example"
tls = false
backends = []
"""

pytestmark = pytest.mark.needs("chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    directory = tmp_path_factory.mktemp("sites")
    with contextlib.closing(Backend("a")) as backend:
        config = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
        config += f'[listener.secure]\naddress = "127.0.0.1:{free_ports(1)[0]}"\ntls = true\n'
        config += f'[upstream.app]\nbackends = "{backend.address}"\n'
        config += SHOP.replace("{backend}", backend.address)
        config += "".join(numbered_site(directory, number) for number in range(SITES - 2))
        made = Daemon(directory, config, workers=1)
        try:
            yield made.start()
        finally:
            made.end()


def numbered_site(directory: Path, number: int) -> str:
    tls = "false"
    if number < WITH_CERTIFICATE:
        issue(directory, number)
        tls = f'{{ cert = "s{number}.pem", key = "s{number}.pem" }}'
    return f'[site.s{number}]\nhost = "{site_name(number)}"\ntls = {tls}\nupstream = "app"\n'


@pytest.mark.heavy
@pytest.mark.parametrize("width", [1280, 390])
def test_a_site_is_found_among_hundreds(browser: Browser, daemon: Daemon, tmp_path: Path, width: int) -> None:
    with view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/", width) as view:
        view.open("sites")

        view.expect_text("#sites-more-text", "Showing 25 of 500 sites, with problems first")
        view.expect_text("#sites tbody tr >> nth=0", re.compile("zoo.*no TLS.*0 of 0 usable"))
        view.expect_text("#certificates-more-text", "Showing 25 of 42 certificates")
        expect(view.tab.locator("#hosts-section")).to_be_hidden()
        assert view.fits_the_screen()
        view.tab.screenshot(path=tmp_path / "sites.png")
        view.click("Go to certificates")
        expect(view.tab.locator("#certificates-title")).to_be_in_viewport()
        view.click("Show more sites")
        view.expect_text("#sites-more-text", "Showing 275 of 500 sites")

        view.tab.keyboard.press("/")
        view.tab.keyboard.type(site_name(37))
        expect(view.tab.locator("#sites td.name a")).to_have_text(["s37"], timeout=WAIT_TIMEOUT_MS)
        view.expect_text("#sites", re.compile("expires in 59 days.*1 of 1 usable"))
        names = view.tab.locator("#certificates td.name strong")
        expect(names).to_have_text([site_name(37)], timeout=WAIT_TIMEOUT_MS)

        view.tab.get_by_label("Find a site or host name").fill("shop")
        view.expect_text("#sites", "ip_filter on /admin/")
        view.tab.get_by_role("link", name="shop", exact=True).click()
        view.expect_text("#site-facts", "ip_filter on /admin/; deny /.git/")
        view.expect_text("#site-backends", "1 of 1 usable")
        view.expect_text("#certificates", "self-signed")
        for _ in range(5):
            assert daemon.ask("/assets/a.css", fields={"Host": "shop.localhost"}).status == 200
        view.expect_text(view.row("path /assets/").locator('[data-title="Cache hits"]'), re.compile("[1-9]"))
        view.expect_text("#site-traffic", re.compile(r"p50\s\d"))
        assert view.fits_the_screen()
        view.tab.screenshot(path=tmp_path / "site.png", full_page=True)

        view.open("sites/removed")
        expect(view.tab.locator("#all-sites")).to_be_visible(timeout=WAIT_TIMEOUT_MS)
        assert view.errors == []


def test_single_instance_shows_no_consensus_details(browser: Browser, daemon: Daemon) -> None:
    with view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/") as view:
        view.open("cluster")

        view.expect_text("#cluster-state", "no redundancy")
        expect(view.tab.locator("#cluster-state")).to_have_class("warn")
        assert not re.search(r"leader|voter|term|committed|Lag", view.tab.inner_text("body"))
