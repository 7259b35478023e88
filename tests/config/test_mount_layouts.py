"""
However two routes mount one directory tree, a rule for a page holds under all of that page's URLs.

The oracle knows nothing about the guards. It first asks a config without the rule which script and page each
URL reaches. With the rule, no URL may reach the same script and page as a URL that the rule names.
`e2e/php/test_symfony_layouts.py` asks a real framework instead.
"""

from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from harness.php_layouts import (
    API_URLS,
    ENTRANCES,
    MOUNTS,
    PAGE_URLS,
    SCRIPTS,
    SECOND_PREFIX,
    THIRD_PREFIXES,
    PhpMount,
    site_toml,
    third_route_toml,
    with_deny,
    with_each_url_denied,
    write_scripts,
)
from lb.config.load import ConfigErrors
from lb.errors import ClientError

pytestmark = pytest.mark.slow

POOL = 'upstream.php = { backends = "127.0.0.1:9000", protocol = "fastcgi" }\n'
DISK = {name: name for name in (*SCRIPTS, "blog/")} | {"link.php": "index.php"}


class Page(NamedTuple):
    """A script's file, and the path by which a framework in that script selects the page."""

    file: Path
    path: str


@pytest.fixture(autouse=True)
def _tree(workdir: ConfigDir) -> None:
    write_scripts(workdir.path, "")


def served_pages(workdir: ConfigDir, text: str, urls: list[str]) -> dict[str, Page]:
    """Return the page that each URL of the site `shop` shows. Raises ConfigErrors for a rejected config."""
    site = GuardedSite(workdir, POOL + text, DISK)
    pages = {}
    for url in urls:
        try:
            outcome = site.request(url)
        except ClientError:
            continue
        route, script = outcome.route, outcome.script
        if script is None or route.fastcgi is None or outcome.refusal is not None:
            continue
        directory = route.files.directory if route.files else route.fastcgi.root
        below_mount = url.removeprefix(SECOND_PREFIX) if route.mount_path else url
        # Without path info, a framework removes the script's directory from the start of the path.
        path = script.path_info.decode() or below_mount.removeprefix(f"/{script.name}".rpartition("/")[0])
        pages[url] = Page(Path(directory, script.name).resolve(), path)
    return pages


def refused_count(workdir: ConfigDir, text: str, urls: list[str]) -> int:
    """Assert that no URL shows a page. Return their number, or 0 if `lb check` rejects the config."""
    if urls:
        with suppress(ConfigErrors):
            assert served_pages(workdir, text, urls) == {}, text
            return len(urls)
    return 0


def refused_aliases(workdir: ConfigDir, text: str, urls: list[str]) -> int:
    """Deny each URL of one site in turn, and return the sum of `refused_count` for the page's other URLs."""
    cases = with_each_url_denied(text, served_pages(workdir, text, urls))
    return sum(refused_count(workdir, protected, aliases) for protected, aliases in cases)


@pytest.mark.heavy
@pytest.mark.parametrize("top", MOUNTS, ids=" ".join)
def test_no_second_mount_shows_a_denied_page(workdir: ConfigDir, top: PhpMount) -> None:
    refused = [refused_aliases(workdir, site_toml("shop", top, second), PAGE_URLS) for second in MOUNTS]

    assert sum(refused) > len(MOUNTS)


@pytest.mark.long("it loads thousands of configs")
@pytest.mark.parametrize("path", THIRD_PREFIXES)
@pytest.mark.parametrize("fallback", SCRIPTS)
def test_no_route_with_its_own_fallback_opens_a_page(workdir: ConfigDir, path: str, fallback: str) -> None:
    route = third_route_toml(path, fallback)
    sites = [site_toml("shop", top, second) for top, second in product(MOUNTS, [None, *MOUNTS])]

    assert sum(refused_aliases(workdir, each + route, PAGE_URLS + API_URLS) for each in sites) > len(sites)


@pytest.mark.long("it loads thousands of configs")
@pytest.mark.parametrize("first", MOUNTS, ids=" ".join)
def test_no_second_site_shows_a_denied_page(workdir: ConfigDir, first: PhpMount) -> None:
    """Between sites, SECURITY.md promises this only for the fallback and `index.php`."""
    promised = [Path(first.directory, name).resolve() for name in (first.fallback, "index.php")]
    pages = served_pages(workdir, site_toml("shop", first), [f"{each}/admin/" for each in ENTRANCES])
    protected = {url: page for url, page in pages.items() if page.file in promised}
    refused = 0
    for top, second in product(MOUNTS, [None, *MOUNTS]):
        shop = site_toml("shop", top, second)
        reachable = served_pages(workdir, shop, PAGE_URLS)
        for denied, page in protected.items():
            aliases = [url for url, other in reachable.items() if other == page]
            for second_site in shop, with_deny(shop, denied):
                text = with_deny(site_toml("first", first), denied) + second_site
                refused += refused_count(workdir, text, aliases)

    assert refused > 0
