"""With the rewrites that other proxies' users bring, one protected directory does not close the site."""

import pytest

from config.guarded_site import HOST, GuardedSite
from config.harness import ConfigDir
from lb.config.load import ConfigErrors
from lb.http.access.rewrite_analysis import WILDCARD, new_shapes
from lb.http.rewriting import PathRewriteRule


def site(match: str, to: str, *protected: str) -> str:
    return f"""
[site.shop]
host = "{HOST}"
tls = false
backends = "127.0.0.1:8000"
plugins = {{ use = "rewrite", match = '{match}', to = '{to}' }}
route.admin = {{ path = {list(protected)}, plugins = {{ use = "ip_filter", allow = "192.0.2.1" }} }}
"""


@pytest.mark.parametrize(("match", "to"), [("^/app(/|$)(.*)", r"/\2"), ("^/app/?(.*)$", r"/\1")])
def test_prefix_with_an_optional_slash_is_reversed(workdir: ConfigDir, match: str, to: str) -> None:
    guarded = GuardedSite(workdir, site(match, to, "/app/admin/"))
    urls = ["/app", "/app/x", "/app/admin/x", "/admin", "/admin/x"]

    assert [url for url in urls if guarded.request(url).refusal] == ["/admin", "/admin/x"]
    assert (guarded.request("/appadmin/x").refusal is not None) == ("?" in match)


def test_versioned_assets_need_no_exposes(workdir: ConfigDir) -> None:
    guarded = GuardedSite(workdir, site(r"^/(.+)\.[0-9]+\.(css|js)$", r"/\1.\2", "/admin/", "=/key.js"))
    urls = ["/", "/css/a.12.css", "/admin/a.12.css", "/key.12.js"]

    assert [url for url in urls if guarded.request(url).refusal] == ["/key.12.js"]


def test_captured_segment_protects_only_its_own_targets(workdir: ConfigDir) -> None:
    settings = ("^/api/(v[0-9]+)/(.*)", r"/\1/\2", "/api/v1/admin/")
    with pytest.raises(ConfigErrors, match='"/v1/admin/'):
        workdir.load(site(*settings))

    assert GuardedSite(workdir, site(*settings, "/v1/admin/")).request("/api/v1/users").refusal is None


@pytest.mark.parametrize(
    "match",
    ["^/(.+)/(.*)$", "^/(.+)b(x?)", "^/([+-z]+)/(.*)", "^/(.+)-([^.]+)$", "^/(.+?)(x)", "^/(.+)$|(b)"],
)
def test_group_that_may_end_in_any_directory_stays_unknown(match: str) -> None:
    assert new_shapes(PathRewriteRule(None, None, match, r"/\1"), "/a/b/" + WILDCARD) == ["/" + WILDCARD]
