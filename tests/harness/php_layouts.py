"""The ways in which routes can mount one tree of PHP scripts, which must be in the current directory."""

from collections.abc import Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import NamedTuple

from harness.daemons.php_fpm import write_tree

SCRIPTS = ("index.php", "api.php", "blog/index.php")  # Each mounted directory has these.
SECOND_PREFIX = "/b"
THIRD_PREFIXES = ("/api/", "/blog/")
ENTRANCES = ("", "/blog", *(f"/{name}" for name in SCRIPTS))
PAGE_URLS = [f"{prefix}{entrance}/admin/" for prefix in ("", SECOND_PREFIX) for entrance in ENTRANCES]
API_URLS = [each.replace("/admin/", "/api/admin/") for each in PAGE_URLS]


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


def write_scripts(root: Path, source: str) -> None:
    """Create the directories and symlinks of `MOUNTS` in `root`. Every script contains `source`."""
    write_tree(root, {f"{top}/{name}": source for top, name in product(("www", "www/blog"), SCRIPTS)})
    (root / "www/link.php").symlink_to("index.php")
    (root / "current").symlink_to("www")


def site_toml(name: str, top: PhpMount, second: PhpMount | None = None) -> str:
    """Return a site that has `top` at `/`, and `second` at `SECOND_PREFIX`."""
    text = f'[site.{name}]\nhost = "{name}.test"\ntls = false\n{top.toml()}'
    if second is not None:
        if top.scripts and second.key == "files" and not second.scripts:
            second = second._replace(scripts="/")  # Such a mount must say that it runs every script.
        text += f'[site.{name}.route.second]\npath = "{SECOND_PREFIX}/"\n{second.toml()}'
    return text


def with_deny(site: str, path: str) -> str:
    """Add a `deny` rule to the result of `site_toml`."""
    return site.replace("\n", f'\ndeny = "{path}"\n', 1)


def with_each_url_denied(site: str, pages: Mapping[str, object]) -> Iterator[tuple[str, list[str]]]:
    """For each URL in `pages` that has aliases, yield `site` with that URL denied, and the aliases."""
    for denied, page in pages.items():
        if aliases := [url for url, other in pages.items() if other == page and url != denied]:
            yield with_deny(site, denied), aliases


def third_route_toml(path: str, fallback: str) -> str:
    """Return a route of the site `shop` that keeps the site's directory, but has its own fallback."""
    return f'[site.shop.route.third]\npath = "{path}"\nfallback = "/{fallback}"\n'
