"""
A rule for a page holds under every URL for which Symfony, in a real PHP-FPM, selects that page.

`config/test_mount_layouts.py` tries more layouts, but only with a model of how a framework selects a page.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import Daemon, HttpResponse
from harness.daemons.php_fpm import php_pool
from harness.php_layouts import (
    API_URLS,
    MOUNTS,
    PAGE_URLS,
    SCRIPTS,
    SECOND_PREFIX,
    THIRD_PREFIXES,
    PhpMount,
    site_toml,
    third_route_toml,
    with_each_url_denied,
    write_scripts,
)

pytestmark = [
    pytest.mark.long("it needs Symfony, and reloads more than a thousand configs"),
    pytest.mark.needs("php-fpm"),
    pytest.mark.parametrize("top", MOUNTS, ids=" ".join),
]

CONFIG = """
[listener.http]
address = "127.0.0.1:{port}"
[upstream.php]
backends = "POOL"
protocol = "fastcgi"
"""
PRINT_PAGE = r"""<?php
require '/usr/share/php/Symfony/Component/HttpFoundation/autoload.php';
echo __FILE__, ' ', Symfony\Component\HttpFoundation\Request::createFromGlobals()->getPathInfo();
"""


@dataclass(frozen=True)
class Shop:
    """A running instance, whose config consists of `base` and the site `shop`."""

    daemon: Daemon
    base: str

    def responses(self, site: str, urls: list[str]) -> dict[str, HttpResponse]:
        """Load `site`, and request each URL. The result is empty if Accord rejects the config."""
        self.daemon.write(self.base + site)
        reload = self.daemon.admin("/v1/config/reload", "POST")
        if reload.status == 422:
            return {}
        assert reload.status == 200, reload.text
        return {url: self.daemon.ask(url, fields={"Host": "shop.test"}) for url in urls}

    def refused_aliases(self, site: str, urls: list[str]) -> int:
        """Deny each URL in turn, assert that its page's other URLs get 403, and return their number."""
        pages = {url: each.text for url, each in self.responses(site, urls).items() if each.status == 200}
        refused = 0
        for protected, aliases in with_each_url_denied(site, pages):
            for url, response in self.responses(protected, aliases).items():
                assert response.status == 403, f"{url} is not refused by this site:\n{protected}"
                refused += 1
        return refused


@pytest.fixture
def shop(daemon: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, top: PhpMount) -> Iterator[Shop]:
    write_scripts(tmp_path / "scripts", PRINT_PAGE)
    monkeypatch.chdir(tmp_path / "scripts")
    with php_pool(tmp_path / "pool") as pool:
        base = CONFIG.replace("POOL", pool.address)
        yield Shop(daemon(base + site_toml("shop", top), workers=1).start(), base)


def test_no_second_mount_shows_a_denied_page(shop: Shop, top: PhpMount) -> None:
    sites = [site_toml("shop", top, second) for second in MOUNTS]

    assert sum(shop.refused_aliases(each, PAGE_URLS) for each in sites) > len(sites)


def test_no_route_with_its_own_fallback_opens_a_page(shop: Shop, top: PhpMount) -> None:
    sites = [site_toml("shop", top) + third_route_toml(*each) for each in product(THIRD_PREFIXES, SCRIPTS)]
    # These sites mount nothing at the second prefix, so no operator would write a rule for it.
    urls = [each for each in PAGE_URLS + API_URLS if not each.startswith(f"{SECOND_PREFIX}/")]

    assert sum(shop.refused_aliases(each, urls) for each in sites) > len(sites)
