"""The path rules of a `forward_auth` service also cover a page's URLs below PHP's front controller."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from e2e.conftest import Make
from harness.daemons.php_fpm import php_pool, write_tree
from harness.sso import Answer, Call, stand_in

pytestmark = pytest.mark.needs("php-fpm")

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = "POOL"
protocol = "fastcgi"
[route.app]
host = "a.test"
upstream = "app"
files = "ROOT/flat"
plugins = { use = "forward_auth", url = "http://SERVICE/" }
[route.mounted]
host = "a.test"
path = "/app/"
upstream = "app"
files = "ROOT/flat"
plugins = { use = "forward_auth", url = "http://SERVICE/" }
[route.nested]
host = "a.test"
path = "/api/"
upstream = "app"
files = "ROOT/flat"
fallback = "/public/index.php"
plugins = { use = "forward_auth", url = "http://SERVICE/" }
[site.denying]
host = "denying.test"
tls = false
upstream = "app"
files = "ROOT/denying"
fallback = "/public/index.php"
deny = "/admin/"
route.blog = { path = "/blog/", fallback = "/blog/index.php" }
[site.assets]
host = "assets.test"
tls = false
upstream = "app"
files = "ROOT/assets"
fallback = "/public/index.php"
deny = ["/private/", "/public/staff/", "/public/index.php/users/"]
plugins = { use = "forward_auth", url = "http://SERVICE/" }
route.assets = { path = "/public/", cache = true }
[site.long]
host = "long.test"
tls = false
upstream = "app"
files = "ROOT/long"
deny = '~^/index\\.php/export$'
route.staff = { path = "/index.php/staff/", plugins = { use = "ip_filter", allow = "192.0.2.1" } }
route.open = { path = "/index.php/staff/open/", skip = "ip_filter" }
route.app = { path = "/app/", upstream = "app", files = "ROOT/long" }
[site.short]
host = "short.test"
tls = false
upstream = "app"
files = "ROOT/short"
deny = ['~^/index\\.php/.', '~^/[^/]+/edit$']
"""
STATUSES = {
    "/admin": 403,
    "/index.php/admin": 403,
    "/index.phpadmin": 403,
    "/index.php//admin": 403,
    "/%69ndex.php/%61dmin": 403,
    "/index.php%2Fadmin": 403,
    "/index.php": 200,
    "/index.php/news": 200,
    "/index.php/news/a%2Fb%3Bc": 200,
    "/index.php/admin/a%2Fb%3Bc": 403,
    "/news/admin": 200,
    "/app/index.php/admin": 403,
    "/app;index.phpadmin": 403,
    "/app;123456789admin/index.php": 403,
    "/app/index.php/news": 200,
    "/api/public/admin": 403,
    "/api/public/index.php/admin": 403,
    "/api/public/news": 200,
    "http://denying.test/public/admin/users": 403,
    "http://denying.test/public/news": 200,
    "http://denying.test/blog/admin/users": 200,  # This is another application's page.
    "http://assets.test/public/admin": 403,
    "http://assets.test/public/private/a": 403,
    "http://assets.test/staff/a": 403,
    "http://assets.test/users/a": 403,
    "http://assets.test/public/users/a": 403,
    "http://assets.test/public/news": 200,
    "http://assets.test/news": 200,
    "http://long.test/staff": 403,
    "http://long.test/%53taff%2Fa": 403,
    "http://long.test/app/staff/a": 403,
    "http://long.test/export": 403,
    "http://long.test/staff/open/a": 200,
    "http://long.test/": 200,
    "http://short.test/news": 200,
    "http://short.test/edit": 200,
}


def deny_admin(call: Call) -> Answer:
    is_denied = call.headers["X-Forwarded-Uri"].startswith(("/admin", "/app/admin", "/api/admin"))
    return 403 if is_denied else 200, [], b""


def test_a_rule_of_the_service_covers_the_page_below_the_script(daemon: Make, tmp_path: Path) -> None:
    root = tmp_path / "sites"
    for site in "flat", "denying", "assets", "long", "short":
        write_tree(root / site, {f"{each}/index.php": "page" for each in (".", "public", "blog")})
    with php_pool(tmp_path / "fpm", children=1) as pool, stand_in(deny_admin) as service:
        config = CONFIG.replace("POOL", pool.address).replace("SERVICE", service).replace("ROOT", str(root))
        one = daemon(config, workers=1).start()

        found = {
            url: one.ask(urlsplit(url).path, fields={"Host": urlsplit(url).netloc or "a.test"}).status
            for url in STATUSES
        }

        assert found == STATUSES
