"""The remedies for a public site whose directory contains that of a protected one."""

from __future__ import annotations

from config.harness import ConfigDir

SITES = """
[listener.web]
address = ":8080"
[site.origin]
host = "origin.test"
tls = false
files = "www/assets"
plugins = { use = "ip_filter", allow = "192.0.2.0/24" }
[site.shop]
host = "shop.test"
tls = false
files = "www"
"""


def test_assets_stay_public_beside_an_origin_that_only_a_cdn_may_reach(workdir: ConfigDir) -> None:
    workdir.write("", "www/assets/a.css")
    [error] = workdir.errors(SITES)
    keys = error.hint.partition("give them a route: ")[2]

    route = workdir.load(f"{SITES}route.assets = {keys}").config.route["shop.assets"]

    assert (route.path, route.files) == (["/assets/"], str(workdir.path / "www/assets"))
