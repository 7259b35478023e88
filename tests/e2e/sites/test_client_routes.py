"""Routes for a client's address, with proxies, caches, files, PHP, HTTP/3 and `lb explain`."""

import http.client
import socket

import pytest
import trustme

from e2e.http3.test_http3 import fetch
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, HttpResponse, free_ports, until
from harness.daemons.php_fpm import php_pool, write_tree
from harness.daemons.programs import lb

OFFICE, LAB, PROXY, STRANGER = "127.0.1.9", "127.0.1.200", "127.0.1.2", "198.51.100.7"
CONFIG = r"""
[listener]
web.address = "127.0.0.1:{port}"
cdn = { address = "127.0.0.1:CDN", trusted_proxies = "127.0.1.2" }
relay = { address = "127.0.0.1:RELAY", trusted_proxies = "127.0.1.2", proxy_protocol = true }
[site.shop]
host = "shop.test"
tls = false
respond = { status = 200, body = "public" }
route.a_office = { client = "127.0.1.0/24", respond = { status = 200, body = "office" } }
route.z_lab = { client = "127.0.1.128/25", respond = { status = 200, body = "lab" } }
[site.docs]
host = "docs.test"
tls = false
files = "www"
cache_control = "public, max-age=60"
route.closed = { path = "/drafts/", respond.status = 403 }
route.drafts = { path = "/drafts/", client = "127.0.1.0/24" }
route.short = { path = "/d/", plugins = { use = "rewrite", match = '^/d/(.*)$', to = '/drafts/\1' } }
"""
PHP = r"""
[listener.web]
address = "127.0.0.1:{port}"
[site.shop]
host = "shop.test"
tls = false
backends = "POOL"
protocol = "fastcgi"
files = "ROOT/old"
cache = true
route.next = { client = "127.0.1.0/24", upstream = "shop", files = "ROOT/new", cache = true }
[site.docs]
host = "docs.test"
tls = false
upstream = "shop"
files = "ROOT/docs"
cache = true
route.closed = { path = "/drafts/", respond.status = 403 }
route.drafts = { path = "/drafts/", client = "127.0.1.0/24" }
route.short = { path = "/d/", plugins = { use = "rewrite", match = '^/d/(.*)$', to = '/drafts/\1' } }
"""


def get(port, source, url="shop.test/", forwarded_for="", proxy_header=""):
    host, _, path = url.partition("/")
    header = f"X-Forwarded-For: {forwarded_for}\r\n" if forwarded_for else ""
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S, (source, 0)) as sock:
        sock.sendall(f"{proxy_header}GET /{path} HTTP/1.1\r\nHost: {host}\r\n{header}\r\n".encode())
        with http.client.HTTPResponse(sock) as response:
            response.begin()
            return HttpResponse(response)


def is_private(response):
    return "private" in response.headers.get("Cache-Control", "")


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    cdn, relay = free_ports(2)
    config = CONFIG.replace("CDN", str(cdn)).replace("RELAY", str(relay))
    made = Daemon(tmp_path_factory.mktemp("one"), config, workers=1)
    made.ports = {"web": made.port, "cdn": cdn, "relay": relay}
    (made.directory / "www/drafts").mkdir(parents=True)
    (made.directory / "www/drafts/a.css").write_text("draft")
    try:
        yield made.start()
    finally:
        made.end()


@pytest.mark.parametrize(
    ("listener", "source", "forwarded_for", "text", "private"),
    [
        ("web", OFFICE, "", "office", False),
        ("web", LAB, "", "lab", False),
        ("web", "127.0.0.1", OFFICE, "public", False),
        ("web", OFFICE, STRANGER, "public", True),  # An undeclared proxy lends its address to no stranger.
        ("web", OFFICE, "10.0.0.1", "office", True),
        ("cdn", PROXY, OFFICE, "office", True),
        ("cdn", PROXY, f"{OFFICE}, {STRANGER}", "public", False),
        ("cdn", PROXY, "", "public", False),
    ],
)
def test_verified_address_selects_the_route(one, listener, source, forwarded_for, text, private):
    response = get(one.ports[listener], source, forwarded_for=forwarded_for)
    assert (response.text, is_private(response)) == (text, private)
    headers = [["X-Forwarded-For", forwarded_for]] if forwarded_for else []
    body = {"url": f"http://shop.test:{one.ports[listener]}/", "client": source, "headers": headers}
    route = one.admin("/v1/explain", "POST", body={"method": "GET", **body}).json()["route"]
    assert route == {"public": "shop", "office": "shop.a_office", "lab": "shop.z_lab"}[text]


@pytest.mark.parametrize(
    ("header", "text"),
    [
        (f"TCP4 {OFFICE} 127.0.0.1 1 2", "office"),
        (f"TCP4 {STRANGER} 127.0.0.1 1 2", "public"),
        ("UNKNOWN", "public"),
    ],
)
def test_proxy_protocol(one, header, text):
    response = get(one.ports["relay"], PROXY, proxy_header=f"PROXY {header}\r\n")
    assert (response.text, is_private(response)) == (text, text == "office")


@pytest.mark.parametrize("url", ["docs.test/drafts/a.css", "docs.test/d/a.css"])
def test_files_of_the_office_reach_nobody_else(one, url):
    for _ in range(2):  # Verdicts and files are memoised.
        own = get(one.ports["cdn"], PROXY, url, OFFICE)
        assert (own.text, is_private(own)) == ("draft", True)
        assert get(one.ports["cdn"], PROXY, url, STRANGER).status >= 400
        assert get(one.port, OFFICE, url).status == 200
        assert get(one.port, OFFICE, url, STRANGER).status >= 400


def test_route_must_not_bring_back_a_drained_backend(daemon, backends):
    first, second = (each.address for each in backends)
    config = PHP.partition("backends")[0] + f'backends = ["{first}", "{second}"]\n'
    instance = daemon(config, workers=1).start()
    assert lb(instance, "backend", "drain", "shop", second).status == 0
    instance.write(config + f'route.next = {{ client = "127.0.1.0/24", backends = "{second}" }}')
    refused = lb(instance, "reload")
    assert (refused.status, second in refused.out + refused.err) == (5, True)


@pytest.mark.needs("php-fpm")
def test_scripts_and_their_cached_pages(daemon, tmp_path):
    script = '<?php header("Cache-Control: public, max-age=600"); echo "%s ", hrtime(true);'
    names = ("old/index.php", "new/index.php", "docs/index.php", "docs/drafts/a.php")
    root = write_tree(tmp_path / "site", {name: script % name[:3] for name in names})
    with php_pool(tmp_path / "fpm", children=1) as pool:
        port = daemon(PHP.replace("POOL", pool.address).replace("ROOT", str(root)), workers=1).start().port
        pages = [get(port, source).text for source in (OFFICE, "127.0.0.1") * 2]
        assert [each[:3] for each in pages[:2]] == ["new", "old"]
        assert pages[2:] == pages[:2], "both come from the cache"
        for url in ("docs.test/drafts/a.php", "docs.test/d/a.php"):
            assert [get(port, each, url).status == 200 for each in (OFFICE, "127.0.0.1") * 2] == [
                True,
                False,
            ] * 2


@pytest.mark.http3
def test_http3(daemon, tmp_path):
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    config = f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        tls = true
        [access_log]
        site_output = "{{site}}.access.log"
        [site_defaults]
        plugins = [
          {{ use = "headers", response.set.X-Seen = "{{protocol}} {{target}}" }},
          {{ use = "header_filter", deny.user-agent = "*Bot*" }},
          {{ use = "redirect_map", paths."/old" = "/new" }},
        ]
        [site.shop]
        host = "*"
        tls = {{ cert = "{tmp_path}/tls.pem", key = "{tmp_path}/tls.pem" }}
        http3 = true
        respond = {{ status = 200, body = "public" }}
        route.office = {{ client = "127.0.1.0/24", respond = {{ status = 200, body = "office" }} }}
    """
    instance = daemon(config, workers=1).start()
    head, body = fetch(instance.port, "/a?b")
    assert (b"x-seen: http/3.0 /a?b" in head, body) == (True, b"public")
    assert fetch(instance.port, INTERFACE=OFFICE)[1] == b"office"
    assert fetch(instance.port, USERAGENT="a Bot")[0].startswith(b"http/3 403")
    assert b"location: /new" in fetch(instance.port, "/old")[0]
    log = instance.directory / "shop.access.log"
    until(lambda: log.exists() and len(log.read_text().splitlines()) == 4, "the site's log")
