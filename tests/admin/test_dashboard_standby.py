"""The dashboard names the pool that serves now, in a real browser."""

from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, chromium, view_of
from harness.daemons.cluster import Cluster, running
from harness.daemons.daemon import Backend

pytestmark = pytest.mark.needs("chromium")

CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"
[upstream_defaults]
health = {{ path = "/healthz", interval = "100ms", timeout = "10s", rise = 1, fall = 1 }}
[site.shop]
host = "*"
tls = false
backends = ["{main}", {{ address = "{spare}", backup = true }}]
failover = "sorry"
[upstream.sorry]
backends = "{sorry}"
"""


@pytest.mark.timeout(400)
def test_each_view_names_the_standby_until_the_pool_returns(tmp_path: Path) -> None:
    with (
        closing(Backend("main")) as main,
        closing(Backend("spare")) as spare,
        closing(Backend("sorry")) as sorry,
    ):
        config = CONFIG.format(main=main.address, spare=spare.address, sorry=sorry.address)
        cluster = Cluster(tmp_path, config, names="a")
        with (
            running(cluster),
            chromium() as browser,
            view_of(browser, f"http://127.0.0.1:{cluster['a'].admin_port}/") as view,
        ):
            view.open("sites/shop")
            main.healthy = False
            view.expect_text("#site-routes", "the backups of upstream shop")

            spare.healthy = False
            view.expect_text("#site-routes", "upstream sorry in place of shop")
            view.expect_text(
                "#site-backends", "served by upstream sorry: 1 backend of shop fails its health check"
            )
            view.tab.screenshot(path=tmp_path / "site.png")
            assert view.fits_the_screen()
            for name in ("sites", "traffic"):
                view.open(name)
                view.expect_text(f"#view-{name}", "shop (served by upstream sorry)")

            main.healthy = True
            view.open("sites/shop")
            view.expect_text("#site-routes", "upstream shop")
            expect(view.tab.locator("#site-backends")).not_to_contain_text(
                "served by", timeout=WAIT_TIMEOUT_MS
            )
            assert view.errors == []
