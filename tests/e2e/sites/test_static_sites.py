"""Sites with the layouts of Vite, Next.js, Hugo and Sphinx builds, under each kind of URL mapping."""

from collections.abc import Iterator

import pytest

from harness.daemons.daemon import Daemon, HttpResponse, until

# For each site, the URLs that a browser requests and the files that they must return.
SITES = {
    "vite": {
        "/": "index.html",
        "/users/jane.doe": "index.html",
        "/assets/index-FinuNaKD.js": "assets/index-FinuNaKD.js",
        "/assets/.pnpm-BHO0Gc2G.js": "assets/.pnpm-BHO0Gc2G.js",
    },
    "next": {
        "/": "index.html",
        "/index.txt?_rsc=1": "index.txt",
        "/blog": "blog.html",
        "/blog/one": "blog/one.html",
        "/blog/one.txt?_rsc=1": "blog/one.txt",
        "/_next/static/chunks/app/blog/%5Bslug%5D/page.js": "_next/static/chunks/app/blog/[slug]/page.js",
    },
    "hugo": {
        "/": "index.html",
        "/posts/%C3%BCber/": "posts/über/index.html",
        "/guide/": "guide/index.html",
        "/p/": "p/index.html",  # The directory has the same name as the prefix.
        "/index.xml": "index.xml",
    },
    "sphinx": {
        "/": "index.html",
        "/guide/": "guide/index.html",
        "/search.html?q=a": "search.html",
        "/_static/basic.css?v=1": "_static/basic.css",
        "/objects.inv": "objects.inv",
    },
}
MAPPINGS = {
    "root": "",
    "prefix": 'path = "/p/"',
    "strip": 'path = "/p/"\nplugins = { use = "rewrite", strip_prefix = "/p" }',
    "reversed": 'path = "/p/"\nplugins = { use = "rewrite", strip_prefix = "/p", redirects = true }',
    "anywhere": 'plugins = { use = "rewrite", strip_prefix = "/p" }',
    "regex": "path = '~^/p'\nplugins = { use = 'rewrite', match = '^/p/?(.*)', to = '/\\1' }",
    "add": 'path = "/p/"\nplugins = { use = "rewrite", strip_prefix = "/p", add_prefix = "/SITE" }',
}
OTHER_ROUTES = """
[route.payload]
host = "next.prefix"
path = "=/p.txt"
files = "sites/next"
plugins = { use = "rewrite", match = '^/p[.]txt', to = "/index.txt" }
[route.alias]
host = "alias"
files = "sites/hugo"
plugins = [{ use = "rewrite", match = '^/(help$|faq/$|app/.*)', to = "/guide" }]
[route.hidden]
host = "hidden"
files = "sites/vite"
[route.exact]
host = "hidden"
path = "=/assets/.exact.js"
files = "sites/vite"
[route.open]
host = "guarded"
files = "sites/hugo"
[route.staff]
host = "guarded"
path = "/staff/"
files = "sites/hugo"
plugins = [
    { use = "ip_filter", allow = "10.0.0.0/8" },
    { use = "rewrite", strip_prefix = "/staff", add_prefix = "/guide" },
]
"""


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    work_dir = tmp_path_factory.mktemp("sites")
    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n' + OTHER_ROUTES
    for site, urls in SITES.items():
        for name in (*urls.values(), ".env", ".git/a.js", "assets/.exact.js"):
            path = work_dir / "sites" / site / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(name)
        for mapping, keys in MAPPINGS.items():
            directory = "sites" if mapping == "add" else f"sites/{site}"
            config += f'[route.{site}-{mapping}]\nhost = "{site}.{mapping}"\nfiles = "{directory}"\n'
            config += keys.replace("SITE", site) + "\n"
            if site == "vite":
                fallback = "/vite/index.html" if mapping == "add" else "/index.html"
                config += f'fallback = "{fallback}"\nallow_dotfiles = ".*"\n'
    made = Daemon(work_dir, config, workers=1)
    try:
        yield made.start()
    finally:
        made.end()


def get(sites: Daemon, host: str, target: str) -> HttpResponse:
    return sites.ask(target, fields={"Host": host, "Accept": "*/*"})


@pytest.mark.parametrize("mapping", MAPPINGS)
@pytest.mark.parametrize("site", SITES)
def test_each_url_returns_its_file(sites: Daemon, site: str, mapping: str) -> None:
    host, prefix = f"{site}.{mapping}", "" if mapping == "root" else "/p"
    for _ in range(2):  # First from disk, then from memory.
        assert {url: get(sites, host, prefix + url).text for url in SITES[site]} == SITES[site]
    for url in ("/.env", "/.git/a.js", "/assets/old.js"):
        assert get(sites, host, prefix + url).status == 404


@pytest.mark.parametrize("mapping", MAPPINGS)
def test_directory_redirect_uses_the_url_of_the_client(sites: Daemon, mapping: str) -> None:
    prefix = "" if mapping == "root" else "/p"
    for path in filter(None, (prefix, f"{prefix}/guide", f"{prefix}/p", f"{prefix}/posts/%C3%BCber")):
        moved = get(sites, f"hugo.{mapping}", f"{path}?a=b")
        assert (moved.status, moved.headers["Location"]) == (301, f"{path}/?a=b")


@pytest.mark.parametrize("path", ["/help", "/faq/", "/app/users/7"])
def test_directory_that_a_rewrite_chose_is_served_without_a_redirect(sites: Daemon, path: str) -> None:
    assert get(sites, "alias", path).text == "guide/index.html"


def test_next_js_payload_of_the_base_path_can_be_mapped(sites: Daemon) -> None:
    assert get(sites, "next.prefix", "/p.txt?_rsc=1").text == "index.txt"


def test_route_that_reaches_a_subdirectory_by_a_rewrite_guards_it(sites: Daemon) -> None:
    statuses = [get(sites, "guarded", path).status for path in ("/staff/", "/guide/", "/guide/index", "/")]
    assert statuses == [403, 404, 404, 200]


def test_hidden_chunk_is_logged_with_the_key_that_allows_it(sites: Daemon) -> None:
    assert get(sites, "hidden", "/assets/.exact.js").status == 200
    assert get(sites, "hidden", "/assets/.pnpm-BHO0Gc2G.js").status == 404
    until(lambda: "'assets/.pnpm-BHO0Gc2G.js' in" in sites.log(), "a hint in the log")
    assert "the route's allow_dotfiles" in sites.log()


def test_explain_follows_rewrites_and_the_fallback(sites: Daemon) -> None:
    for url, status in (("hugo.add/p/guide/", 200), ("vite.strip/p/a", 200), ("vite.strip/p/a.js", 404)):
        assert (
            sites.admin("/v1/explain", "POST", body={"method": "GET", "url": f"http://{url}"}).json()[
                "status"
            ]
            == status
        )
