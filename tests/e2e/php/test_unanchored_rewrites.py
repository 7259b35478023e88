"""A rewrite that discards the path of a public route does not lead to a protected script or file."""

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
DESTINATION
plugins = [
    { use = "ip_filter", allow = "192.0.2.1" },
    { use = "rewrite", match = '/en/(.*)', to = '/\1' },
    { use = "rewrite", match = '^/[^/]+(/admin.*)', to = '\1' },
]
route.public = { path = ["/public/", "=/health"], skip = "ip_filter", exposes = "/index.php" }
route.assets = { path = "/assets/", files = "ROOT/public", skip = "ip_filter" }
"""
PHP = 'backends = "POOL"\nprotocol = "fastcgi"\n'
DESTINATIONS = {
    "php": PHP + 'files = "ROOT"',
    "remote": PHP + 'fastcgi.root = "ROOT"',
    "static": 'files = "ROOT"',
}
STATUSES = {
    "/public/a.txt": 200,
    "/public/en/public/a.txt": 200,
    "/assets/en/a.txt": 200,  # The route looks the result up in its own directory.
    "/public/admin/page": 403,
    "/public/en/page": 403,
    "/public/en;x/page": 403,
    "/public/en;x/staff.php": 403,
    "/public/en%2Fstaff.txt": 403,
}


@pytest.mark.parametrize("kind", DESTINATIONS)
def test_a_discarded_public_path_is_no_exception(daemon: Make, tmp_path: Path, kind: str) -> None:
    names = ("index.php", "staff.php", "staff.txt", "public/a.txt")
    root = write_tree(tmp_path / "site", dict.fromkeys(names, "page"))
    config = CONFIG.replace("DESTINATION", DESTINATIONS[kind]).replace("ROOT", str(root))
    with php_pool(tmp_path / "fpm", children=1) as pool:
        one = daemon(config.replace("POOL", pool.address), workers=1).start()

        found = {url: one.ask(url, fields={"Host": "a.test"}).status for url in STATUSES}

    withheld = 404 if kind == "static" else 403
    assert found == {url: status if status == 200 else withheld for url, status in STATUSES.items()}
