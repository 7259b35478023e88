"""
However two routes mount one directory tree, a rule for a page holds under all of that page's URLs.

The oracle knows nothing about the guards. It first asks a config without the rule which script and page each
URL reaches. With the rule, no URL may reach the same script and page as a URL that the rule names.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from config.guarded_site import GuardedSite
from config.harness import ConfigDir
from lb.config.load import ConfigErrors
from lb.errors import ClientError

pytestmark = pytest.mark.slow

POOL = 'upstream.php = { backends = "127.0.0.1:9000", protocol = "fastcgi" }\n'
SCRIPTS = ("index.php", "api.php", "blog/index.php")  # Each mounted directory has these.
DISK = {name: name for name in (*SCRIPTS, "blog/")} | {"link.php": "index.php"}
SECOND_PREFIX = "/b"
ENTRANCES = ("", "/blog", *(f"/{name}" for name in SCRIPTS))
PAGE_URLS = [f"{prefix}{entrance}/admin/" for prefix in ("", SECOND_PREFIX) for entrance in ENTRANCES]


class PhpMount(NamedTuple):
    """A route's directory, the key that names it, and the fallback script or ""."""

    key: str
    directory: str
    fallback: str
    scripts: str = ""

    def toml(self) -> str:
        fallback = f'"/{self.fallback}"' if self.fallback else "false"
        text = f'upstream = "php"\n{self.key} = "{Path(self.directory).absolute()}"\nfallback = {fallback}\n'
        return text + (f'fastcgi.scripts = "{self.scripts}"\n' if self.scripts else "")


class Page(NamedTuple):
    """A script's file, and the path by which a framework in that script selects the page."""

    file: Path
    path: str


MOUNTS = [
    *(PhpMount("files", "www", fallback) for fallback in (*SCRIPTS, "link.php", "")),
    *(PhpMount("files", "www/blog", fallback) for fallback in ("index.php", "")),
    PhpMount("files", "www/blog", "api.php"),
    PhpMount("files", "www", "api.php", scripts="=/api.php"),
    PhpMount("files", "current", "index.php"),
    PhpMount("fastcgi.root", "www", "index.php"),
    PhpMount("fastcgi.root", "www/blog", "index.php"),
    PhpMount("fastcgi.root", "current", "index.php"),
]


@pytest.fixture(autouse=True)
def _tree(workdir: ConfigDir) -> None:
    for directory, name in product(("www", "www/blog"), SCRIPTS):
        workdir.write("", f"{directory}/{name}")
    (workdir.path / "www/link.php").symlink_to("index.php")
    (workdir.path / "current").symlink_to("www")


def site_toml(name: str, top: PhpMount, second: PhpMount | None = None) -> str:
    text = f'[site.{name}]\nhost = "{name}.test"\ntls = false\n{top.toml()}'
    if second is not None:
        text += f'[site.{name}.route.second]\npath = "{SECOND_PREFIX}/"\n{second.toml()}'
    return text


def with_deny(site: str, path: str) -> str:
    return site.replace("\n", f'\ndeny = "{path}"\n', 1)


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
    pages = served_pages(workdir, text, urls)
    refused = 0
    for denied, page in pages.items():
        aliases = [url for url, other in pages.items() if other == page and url != denied]
        refused += refused_count(workdir, with_deny(text, denied), aliases)
    return refused


@pytest.mark.parametrize("top", MOUNTS, ids=" ".join)
def test_no_second_mount_shows_a_denied_page(workdir: ConfigDir, top: PhpMount) -> None:
    refused = [refused_aliases(workdir, site_toml("shop", top, second), PAGE_URLS) for second in MOUNTS]

    assert sum(refused) > len(MOUNTS)


@pytest.mark.long("it loads thousands of configs")
@pytest.mark.parametrize("path", ["/api/", "/blog/"])
@pytest.mark.parametrize("fallback", SCRIPTS)
def test_no_route_with_its_own_fallback_opens_a_page(workdir: ConfigDir, path: str, fallback: str) -> None:
    route = f'[site.shop.route.third]\npath = "{path}"\nfallback = "/{fallback}"\n'
    urls = PAGE_URLS + [each.replace("/admin/", "/api/admin/") for each in PAGE_URLS]
    sites = [site_toml("shop", top, second) for top, second in product(MOUNTS, [None, *MOUNTS])]

    assert sum(refused_aliases(workdir, each + route, urls) for each in sites) > len(sites)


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
