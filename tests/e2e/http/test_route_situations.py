"""Routing and release setups that have caused trouble with other proxies, in a running instance."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import pytest

from harness.daemons.daemon import Backend, Daemon

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"

[route]
wiki = { path = "/wiki/", upstream = "wiki", cache = true, plugins = [
    { use = "rewrite", strip_prefix = "/wiki", redirects = true, cookie_path = true } ] }
key = { path = "/wiki/", query.key = "ç232==", upstream = "wiki" }
odata = { path = "/wiki/", query."$expand" = "a($top=1;$skip=2)", upstream = "wiki" }
shop = { path = "/shop", upstream = { blue = "50%", green = "50%" }, plugins = [
    { use = "sticky", secret = "0123456789abcdef0123456789abcdef" } ] }
testers = { path = "/shop", cookie.canary = "always", upstream = "green" }
front = { path = "/front", upstream = "blue" }
api = { path = "/api", upstream = "blue" }
"""


class Wiki(BaseHTTPRequestHandler):
    """An application that believes that it is served at /."""

    def do_GET(self) -> None:
        if self.path == "/old":
            self.respond(301, {"Location": "/new", "Cache-Control": "max-age=3600"})
        elif self.path == "/login":
            location = f"http://{self.headers['Host']}/account/"
            self.respond(302, {"Location": location, "Set-Cookie": "id=1; Path=/account"})
        else:
            self.respond(200, {"X-Target": self.path, "X-Cookie": self.headers.get("Cookie", "")})

    def do_POST(self) -> None:
        self.respond(201, {"Location": f"{self.path}/7"})

    def respond(self, status: int, headers: dict[str, str]) -> None:
        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": "0"}.items():
            self.send_header(name, value)
        self.end_headers()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with ExitStack() as stack:
        wiki = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Wiki))
        threading.Thread(target=wiki.serve_forever, args=(0.05,)).start()
        stack.callback(wiki.shutdown)
        config = f'{CONFIG}[upstream.wiki]\nbackends = ["127.0.0.1:{wiki.server_port}"]\n'
        for colour in ("blue", "green"):
            backends = [Backend(f"{colour}-{number}") for number in (1, 2)]
            for backend in backends:
                stack.callback(backend.close)
            config += f"[upstream.{colour}]\nbackends = {[each.address for each in backends]}\n"
        daemon = Daemon(tmp_path_factory.mktemp("situations"), config, workers=1)
        stack.callback(daemon.end)
        yield daemon.start()


def browser(site: Daemon, address: str = "127.0.0.1", *, http2: bool = False) -> httpx.Client:
    transport = httpx.HTTPTransport(http1=not http2, http2=http2, local_address=address)
    return httpx.Client(base_url=f"http://127.0.0.1:{site.port}", transport=transport, timeout=30)


@pytest.mark.parametrize("http2", [False, True])
def test_login_works_below_a_stripped_prefix(site: Daemon, http2: bool) -> None:
    with browser(site, http2=http2) as client:
        page = client.get("/wiki/login", follow_redirects=True)

    assert (page.url.path, page.headers["X-Cookie"]) == ("/wiki/account/", "id=1")


def test_created_and_cached_locations_get_the_prefix_once(site: Daemon) -> None:
    with browser(site) as client:
        created = client.post("/wiki/pages")
        moved = [client.get("/wiki/old") for _ in range(3)]

    assert created.headers["Location"] == "/wiki/pages/7"
    assert [each.headers["Location"] for each in moved] == ["/wiki/new"] * 3
    assert "Age" in moved[-1].headers


@pytest.mark.parametrize("query", ["key=%C3%A7232==", "key=%c3%a7232%3D%3D", "$expand=a($top=1;$skip=2)"])
def test_query_with_delimiters_is_matched_and_forwarded_unchanged(site: Daemon, query: str) -> None:
    assert site.ask(f"/wiki/a?{query}").headers["X-Target"] == f"/wiki/a?{query}"


def test_sticky_session_stays_on_its_version_until_it_opts_in(site: Daemon) -> None:
    versions = set()
    for number in range(1, 9):
        with browser(site, f"127.0.1.{number}") as client:
            [backend] = {client.get("/shop").text for _ in range(4)}
            versions.add(backend.partition("-")[0])
            client.cookies["canary"] = "always"
            assert client.get("/shop").text.startswith("green")

    assert versions == {"blue", "green"}


def test_no_request_sees_a_partial_switch(site: Daemon) -> None:
    """Once either route has served the new version, neither serves the old one."""
    with browser(site) as client, ThreadPoolExecutor(1) as pool:
        for old, new in (("blue", "green"), ("green", "blue")):
            body = {"splits": {"front": {new: "100%"}, "api": {new: "100%"}}}
            write = pool.submit(site.admin, "/v1/splits?wait=all", "PATCH", body=body)
            seen: list[str] = []
            while seen[-2:] != [new, new]:
                assert not write.done() or write.result().status == 200
                seen += [client.get(path).text.partition("-")[0] for path in ("/front", "/api")]

            assert old not in seen[seen.index(new) :]
            assert write.result().status == 200
