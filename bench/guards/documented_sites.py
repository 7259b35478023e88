"""Turns the documentation's examples of sites with rules into sites that can run side by side."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

Table = dict[str, Any]

DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
FILES: Final = ("index.php", "index.html", "api.php", "a.css", "admin/index.php", "admin/index.html")
# The settings that affect routing or a guard, and that need nothing outside the config.
_KEPT: Final = frozenset((
    "cache_control", "cookie", "deny", "exposes", "external_symlinks", "fallback", "fastcgi", "header",
    "method", "path", "priority", "query", "respond",
))  # fmt: skip
_LOGINS: Final = ("basic_auth", "forward_auth", "jwt", "oidc", "ip_filter", "authorize")
_RULES: Final = r"""
deny = ["/internal/", '~\.sql$', '~/\.(?!well-known/)', '~/(?:uploads|files)/.*\.php$', "/index.php/setup"]
route.crawlers = { header = { user-agent = "~(?i)examplebot|otherbot" }, respond = { status = 403 } }
route.testers = { cookie = { group = "beta" } }
route.debug = { path = ["/", "/old/"], query = { debug = "1" }, respond = { status = 403 } }
route.admin = { path = "/admin/", plugins = { use = "basic_auth" } }
route.login = { path = "=/login", plugins = { use = "rate_limit", rate = "1000/s" } }
route.old = { path = "/old/", plugins = { use = "rewrite", match = '^/old/(.*)/(.*)$', to = '/new/\1?p=\2' } }
"""
# Costs multiply where features meet, so these sites have all kinds of rule at once.
_COMBINED: Final[dict[str, Table]] = {
    "combined-http": {"backends": ""},
    "combined-files": {"files": "", "fallback": "/index.html"},
    "combined-php": {"files": "", "backends": "", "protocol": "fastcgi"},
}


def documented_sites(directory: Path) -> dict[str, Table]:
    """
    Return the sites by name. Each has the host `NAME.test`, and uses the upstream `http` or `fastcgi`.

    Their files are created in `directory`. An `ip_filter` that admits every local client replaces each login,
    so that a request passes through all guards.
    """
    combined = {name: each | tomllib.loads(_RULES) for name, each in _COMBINED.items()}
    return {
        name: _runnable(site, directory / name, "http") | {"host": f"{name}.test", "tls": False}
        for name, site in (dict(_examples()) | combined).items()
    }


def _examples() -> Iterator[tuple[str, Table]]:
    for page in sorted(DOCS.rglob("*.md")):
        blocks = re.findall(r"^```toml\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
        sites = [site for block in blocks for site in tomllib.loads(block).get("site", {}).values()]
        for number, site in enumerate(sites, 1):
            if "host" in site and (site.keys() & {"deny", "route", "files"} or "rewrite" in str(site)):
                yield f"{page.stem}-{number}", site


def _runnable(written: Table, directory: Path, protocol: str) -> Table:
    """Return a site or route with local backends and files."""
    table = {key: value for key, value in written.items() if key in _KEPT}
    if "fastcgi" in written or written.get("protocol") == "fastcgi":
        protocol = "fastcgi"
    if written.keys() & {"backends", "upstream"}:
        table["upstream"] = protocol
    if "files" in written:
        root = directory / written["files"].lstrip("/")
        table["files"] = str(root)
        for name in FILES:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).touch()
    if any(each in _LOGINS for each in _as_list(written.get("skip", []))):
        table["skip"] = "ip_filter"
    uses = [each for each in _as_list(written.get("plugins", [])) if isinstance(each, dict)]
    plugins = [each for each in uses if each["use"] in ("rate_limit", "redirect", "rewrite")]
    if logins := [_LOGINS.index(each["use"]) for each in uses if each["use"] in _LOGINS]:
        plugins.insert(0, {"use": "ip_filter", "allow": f"127.0.0.0/{8 + logins[0]}"})
    routes = {name: _runnable(each, directory, protocol) for name, each in written.get("route", {}).items()}
    return table | ({"plugins": plugins} if plugins else {}) | ({"route": routes} if routes else {})


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
