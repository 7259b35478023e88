"""Sites in a running instance: inheritance, `deny`, certificates and redirects."""

import http.client
import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Make, Shared
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, HttpResponse, ask, free_ports, until

pytestmark = pytest.mark.core

FILES = {
    "spa/index.html": "home",
    "spa/app.js": "script",
    "spa/docs/a.txt": "in docs",
    "spa/a.txt": "at the top",
    "spa/secret.html": "secret",
    "media/a.txt": "media",
    "blog/404.html": "no post",
    "static/a.css": "style",
    "50x.html": "sorry, {status}",
    "403.html": "keep out",
}
CONFIG = r"""
[plugins]
use = ["compress", { use = "headers", errors = true, response.set.Strict-Transport-Security = "max-age=1" }]

[listener]
plain.address = "127.0.0.1:{port}"
secure = { address = "127.0.0.1:SECURE", tls = true, client_auth = "request", client_ca = "ca.pem" }

[site.main]
host = "example.com"
redirect_from = "www.example.com"
tls = { cert = "c.pem", key = "k.pem" }
files = "spa"
fallback = "/index.html"
body_max = "1KiB"
error_pages = { 403 = "403.html", 502 = "50x.html", 503 = "50x.html" }
replace_errors = 503
deny = ['~/\.', "/secret.html", '~\.php$']
plugins = { use = "headers", response.set = { X-Frame-Options = "DENY", X-Site = "main" } }
route.assets = { path = '~(?i)\.(js|css|png)$', cache_control = "max-age=2592000" }
route.docs = { path = "/docs/", plugins = { use = "headers", response.set.x-frame-options = "SAMEORIGIN" } }
route.api = { path = "/api/", backends = "ONE", plugins = { use = "rewrite", strip_prefix = "/api" } }
route.upload = { path = "/api/upload", upstream = "main.api", body_max = "1MiB", timeout = "300s" }
route.odd = { path = "/a%2Fb/", upstream = "main.api" }
route.down = { path = "/down/", backends = [] }
route.media = { path = "/media/", files = "media" }

[site.blog]
host = "blog.example.com"
tls = { cert = "c.pem", key = "k.pem" }
files = "blog"
fallback = "/404.html"
plugins = { use = "redirect", match = '^/(\d{4})/(.*)$', to = '/posts/\2', status = 301 }

[site.staging]
host = "staging.example.com"
tls = { cert = "c.pem", key = "k.pem" }
backends = "TWO"
plugins = { use = "basic_auth", users.a = "$2b$04$aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa" }
route.uploads = { path = "/api/", body_max = "50MiB" }
route.webhooks = { path = "/webhooks/", skip = "basic_auth" }

[site.limited]
host = "limited.example.com"
tls = false
listener = "plain"
backends = "TWO"
plugins = { use = "rate_limit", rate = "1/h", burst = 3 }
route.other.path = "/other/"

[site.partners]
host = "partners.example.com"
tls = { cert = "c.pem", key = "k.pem" }
backends = "TWO"
client_auth = "require"
route.orders.path = "/orders/"
route.status = { path = "=/status", client_auth = "none" }

[site.local]
host = "shop.localhost"
backends = "TWO"

[site.django]
host = "*"
tls = false
backends = "ONE"
health = { path = "/healthz", interval = "1s" }
cache = true
route.static = { path = "/static/", files = "static", cache_control = "public, immutable" }
"""


class Sites:
    """An instance that runs `CONFIG`, and clients for it."""

    def __init__(self, directory: Path, backends: list[Backend]) -> None:
        [self.secure] = free_ports(1)
        self.ca = trustme.CA()
        text = CONFIG.replace("SECURE", str(self.secure))
        text = text.replace("ONE", backends[0].address).replace("TWO", backends[1].address)
        self.daemon = Daemon(directory, text, workers=1)
        for name, content in FILES.items():
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_text(content)
        pair = self.ca.issue_cert("example.com", "*.example.com")
        pair.cert_chain_pems[0].write_to_path(directory / "c.pem")
        pair.private_key_pem.write_to_path(directory / "k.pem")
        self.ca.cert_pem.write_to_path(directory / "ca.pem")

    def trust(self) -> ssl.SSLContext:
        return ssl.create_default_context(cadata=self.ca.cert_pem.bytes().decode())

    def https(
        self, host: str, path: str, *, body: bytes | None = None, context: ssl.SSLContext | None = None
    ) -> HttpResponse:
        with closing(http.client.HTTPConnection(host)) as connection:
            raw = socket.create_connection(("127.0.0.1", self.secure), WAIT_TIMEOUT_S)
            connection.sock = (context or self.trust()).wrap_socket(raw, server_hostname=host)
            connection.request("GET" if body is None else "POST", path, body)
            return HttpResponse(connection.getresponse())

    def http(self, host: str, path: str) -> HttpResponse:
        return self.daemon.ask(path, fields={"Host": host})


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    backends = [Backend("one"), Backend("two")]
    made = Sites(tmp_path_factory.mktemp("sites"), backends)
    try:
        made.daemon.start()
        until(lambda: made.http("any.test", "/").status == 200, made.daemon.log)
        yield made
    finally:
        made.daemon.end()
        for each in backends:
            each.close()


@pytest.mark.parametrize(
    ("host", "path", "status", "text"),
    [
        ("example.com", "/some/page", 200, "home"),
        ("example.com", "/app.js", 200, "script"),
        ("example.com", "/docs/a.txt", 200, "in docs"),
        ("example.com", "/media/a.txt", 200, "media"),
        ("example.com", "/api/users", 200, "one"),
        ("example.com", "/down/", 503, "sorry, 503"),
        ("example.com", "/api/503", 503, "sorry, 503"),
        ("blog.example.com", "/none", 404, "no post"),
        ("staging.example.com", "/webhooks/a", 200, "two"),
        ("partners.example.com", "/status", 200, "two"),
    ],
)
def test_requests_reach_their_destination(sites: Sites, host: str, path: str, status: int, text: str) -> None:
    response = sites.https(host, path)

    assert (response.status, response.text) == (status, text)


@pytest.mark.parametrize(
    "path",
    [
        *("/.git/config", "/api/.env", "/api/upload/.env", "/media/%2egit", "/api/x/../.env"),
        *("/api/x%2F.env", "/api/a.php;x", "/api/a;.php", "/a%2Fb/x%2F.env", "/secret.html"),
    ],
)
def test_deny_takes_precedence_over_every_route(sites: Sites, path: str) -> None:
    response = sites.https("example.com", path)

    assert (response.status, response.text) == (403, "keep out")


def test_a_denied_file_is_not_served_under_another_url(sites: Sites) -> None:
    assert sites.https("example.com", "/secret").text != "secret"


@pytest.mark.parametrize("path", ["/", "/api/a", "/webhooks/../api/a"])
def test_routes_keep_the_password_of_their_site(sites: Sites, path: str) -> None:
    assert sites.https("staging.example.com", path).status == 401
    assert sites.http("staging.example.com", path).status == 308, "no password is asked for in plain text"


def test_redirects(sites: Sites) -> None:
    target = f"https://example.com:{sites.secure}/a?b=1"

    assert sites.http(f"example.com:{sites.daemon.port}", "/a?b=1").headers["location"] == target
    moved = sites.https("www.example.com", "/a?b=1")
    assert (moved.status, moved.headers["x-site"]) == (308, "main")
    assert moved.headers["location"] == "https://example.com/a?b=1"
    assert sites.https("blog.example.com", "/2020/a").headers["location"] == "/posts/a"


def test_a_route_overrides_the_headers_and_limits_of_its_site(sites: Sites) -> None:
    docs = sites.https("example.com", "/docs/a.txt").headers

    assert (docs["x-frame-options"], docs["x-site"]) == ("SAMEORIGIN", "main")
    assert sites.https("example.com", "/a.txt").headers["x-frame-options"] == "DENY"
    assert sites.https("example.com", "/app.js").headers["cache-control"] == "max-age=2592000"
    assert sites.https("example.com", "/api/a", body=bytes(2000)).status == 413
    assert sites.https("example.com", "/api/upload", body=bytes(2000)).status == 200


def test_the_routes_of_a_site_share_one_rate_limit(sites: Sites) -> None:
    statuses = [sites.http("limited.example.com", path).status for path in ["/", "/other/"] * 3]

    assert statuses == [200] * 3 + [429] * 3


def test_other_listeners_do_not_pass_a_site_on_to_the_default_site(sites: Sites) -> None:
    assert sites.https("limited.example.com", "/").status == 404
    assert sites.https("other.example.com", "/").text == "one"
    assert sites.http("other.test", "/static/a.css").text == "style"


def test_the_client_certificate_is_checked_on_every_request(sites: Sites) -> None:
    context = sites.trust()
    sites.ca.issue_cert("client.test").configure_cert(context)

    for path in ("/", "/orders/1"):
        assert sites.https("partners.example.com", path, context=context).status == 200
        assert sites.https("partners.example.com", path).status == 403


def test_a_public_site_does_not_ask_for_a_client_certificate(sites: Sites) -> None:
    context = sites.trust()
    trustme.CA().issue_cert("employer.test").configure_cert(context)

    assert sites.https("example.com", "/", context=context).status == 200


def test_a_private_name_gets_a_self_signed_certificate(sites: Sites) -> None:
    context = ssl.create_default_context(cafile=sites.daemon.data_dir / "self-signed/shop.localhost.pem")

    assert sites.https("shop.localhost", "/", context=context).text == "two"


def unverified() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def test_an_unknown_name_fails_the_handshake(sites: Sites) -> None:
    with pytest.raises(ssl.SSLError):
        sites.https("unknown.test", "/", context=unverified())


def test_the_default_site_provides_the_default_certificate(daemon: Make) -> None:
    one = daemon("""
        [listener]
        web = { address = "127.0.0.1:{port}", tls = true }
        [site]
        named = { host = "a.localhost" }
        rest = { host = "*", tls.self_signed = "rest.localhost" }
    """).start()

    shown = ssl.get_server_certificate(("127.0.0.1", one.port))
    assert shown == (one.data_dir / "self-signed/rest.localhost.pem").read_text()


def test_the_access_log_names_the_site(sites: Sites) -> None:
    sites.https("example.com", "/api/logged")
    sites.https("example.com", "/.logged")
    ask(sites.daemon.port, "/logged", fields={"Host": "example.com"})

    def logged() -> list[tuple[object, ...]] | None:
        lines = [json.loads(each) for each in sites.daemon.out.read_text().splitlines() if "logged" in each]
        return (
            [(each.get("site"), each["route"], each["outcome"]) for each in lines]
            if len(lines) == 3
            else None
        )

    assert until(logged, sites.daemon.log) == [
        ("main", "main.api", "ok"),
        ("main", "main._deny", "denied"),
        (None, "_https", "ok"),
    ]


def test_two_sites_with_one_host_share_no_cached_response(shared: Shared, backends: list[Backend]) -> None:
    [other] = free_ports(1)
    common = 'host = "example.com", tls = false, upstream = "app", cache.default_ttl = "1h"'
    instance = shared(f"""
        [listener]
        web.address = "127.0.0.1:{{port}}"
        other.address = "127.0.0.1:{other}"
        [upstream.app]
        backends = "{backends[0].address}"
        [site]
        public = {{ listener = "web", deny = "/metrics", {common} }}
        private = {{ listener = "other", {common} }}
    """)
    host = {"Host": "example.com"}

    for port, fetched in ((other, 1), (other, 1), (instance.port, 2), (instance.port, 2)):
        assert (ask(port, "/", fields=host).status, backends[0].requests) == (200, fetched)
    assert [ask(port, "/metrics", fields=host).status for port in (other, instance.port)] == [200, 403]
