"""A rule for a query parameter also covers the query that a rewrite gives to a script."""

from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.php_fpm import php_pool, write_tree

pytestmark = pytest.mark.needs("php-fpm")

CONFIG = r"""
[listener.web]
address = "127.0.0.1:{port}"
[site.app]
host = "a.test"
tls = false
backends = "POOL"
protocol = "fastcgi"
files = "ROOT"
[site.app.route.delete]
path = ["/api.php", "/index.php"]
query = { action = "delete" }
plugins = { use = "ip_filter", allow = "192.0.2.1" }
[site.app.route.api]
path = "/api/"
plugins = { use = "rewrite", match = '^/api/([^?]*)', to = '/api.php?action=\1' }
[site.app.route.wiki]
path = "/wiki/"
plugins = { use = "rewrite", match = '^/wiki/([^?]*)', to = '/index.php?title=\1' }
[site.app.route.staff]
path = "/staff/"
plugins = { use = "ip_filter", allow = "192.0.2.1" }
[site.app.route.feed]
path = "/staff/"
query = { feed = "1" }
skip = "ip_filter"
exposes = "=/staff/feed.php"
plugins = { use = "rewrite", match = '^/staff/', to = '/staff/feed.php?' }
"""
STATUSES = {
    "/api.php?action=delete": 403,
    "/api/view": 200,
    "/api/delete": 403,
    "/api/view&action=delete": 200,  # The script gets a single parameter.
    "/wiki/Home": 200,
    "/wiki/Home&action=delete": 200,
    "/staff/feed.php": 403,
    "/staff/feed.php?feed=1": 200,  # The exception holds, although the rewrite removes its parameter.
}


def test_a_rule_for_a_query_covers_the_rewritten_query(daemon: Make, tmp_path: Path) -> None:
    root = write_tree(tmp_path / "site", dict.fromkeys(("index.php", "api.php", "staff/feed.php"), "page"))
    with php_pool(tmp_path / "fpm", children=1) as pool:
        one = daemon(CONFIG.replace("POOL", pool.address).replace("ROOT", str(root)), workers=1).start()

        found = {url: one.ask(url, fields={"Host": "a.test"}).status for url in STATUSES}

    assert found == STATUSES
