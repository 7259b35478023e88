"""A backend's own ACME challenges for names that Accord manages, and Accord's response to all others."""

from __future__ import annotations

import gzip
from collections.abc import Iterator

import pytest

from harness.daemons.daemon import Daemon, ask, free_ports, until
from harness.daemons.programs import lb
from harness.wire.proxy import Connection, Origin, response

DIRECTORY = "/.well-known/acme-challenge/"
TOKEN = "t" * 43
THEIRS = f"{TOKEN}.{'b' * 43}".encode()
RESPONSES = {
    "known": response(THEIRS + b"\n"),
    "gzip": response(gzip.compress(THEIRS), b"Content-Encoding: gzip"),
    "word": response(b"test\n"),
    "json": response(b"{}"),
    "empty": response(b""),
    "unknown": response(THEIRS, status=b"404 Not Found"),
    "redirect": response(b"", b"Location: /login", status=b"302 Found"),
    "page": response(b"<p>" * 100_000, b"Content-Type: text/html"),
    "other-token": response(b"x" + THEIRS),
    "truncated": response(THEIRS, b"Cache-Control: max-age=60")[:-1],
    "stalled": response(THEIRS, b"Cache-Control: max-age=60")[:-1],
    "closed": b"",
}
ROUTE = f'route.challenge.path = "{DIRECTORY}"\n'
SITES = {
    "mail": ROUTE + 'cache = true\nplugins = "compress"',
    "regex": r"route.challenge.path = ['/other', '~^/\.well-known/acme-challenge/']",
    "webroot": ROUTE + 'route.challenge.files = "tokens"',
    "unrouted": "https_redirect = false",
    "parent": 'route.known.path = "/.well-known/"',
    "office": ROUTE + 'plugins = { use = "ip_filter", allow = "10.0.0.0/8" }',
    "private": ROUTE + 'listener = "secure"',
    "empty": ROUTE + "route.challenge.backends = []",
}


def respond_as_asked(connection: Connection, _: int) -> None:
    head = connection.sock.recv(65536).decode()
    kind = head.partition("X-Kind: ")[2].partition("\r")[0]
    connection.send(RESPONSES[kind].replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
    if kind == "stalled":
        connection.sock.recv(1)


def challenge(port: int, site: str, kind: str = "known") -> bytes:
    fields = {"Host": f"{site}.example.com", "X-Kind": kind, "Accept-Encoding": "gzip"}
    reply = ask(port, DIRECTORY + TOKEN, fields=fields)
    assert reply.status == 200
    return reply.body


@pytest.fixture(scope="module")
def proxied_port() -> int:
    return free_ports(1)[0]


@pytest.fixture(scope="module")
def instance(tmp_path_factory: pytest.TempPathFactory, proxied_port: int) -> Iterator[Daemon]:
    with Origin(respond_as_asked) as origin:
        config = f"""
            [acme]
            directory = "https://127.0.0.1:1/"
            [listener]
            plain.address = "127.0.0.1:{{port}}"
            proxied = {{ address = "127.0.0.1:{proxied_port}", trusted_proxies = "127.0.0.1" }}
            secure = {{ address = "127.0.0.1:{free_ports(1)[0]}", tls = true }}
            [upstream.app]
            backends = "{origin.address}"
            outlier.errors = 0
        """
        for name, rest in SITES.items():
            config += f'[site.{name}]\nhost = "{name}.example.com"\nupstream = "app"\n{rest}\n'
            config += f'redirect_from = "www.{name}.example.com"\n'
        made = Daemon(tmp_path_factory.mktemp("challenges"), config, workers=1)
        (made.directory / "tokens").mkdir()
        (made.directory / "tokens" / TOKEN).write_bytes(THEIRS)
        try:
            made.start()
            until(lambda: challenge(made.port, "unrouted") != THEIRS, "Accord has its account key")
            yield made
        finally:
            made.end()


@pytest.mark.parametrize("site", SITES)
def test_only_a_route_for_the_challenge_directory_gets_it(
    instance: Daemon, proxied_port: int, site: str
) -> None:
    expected = THEIRS if site in ("mail", "regex", "webroot") else challenge(instance.port, "unrouted")
    for name in (site, f"www.{site}"):
        assert [challenge(port, name) for port in (instance.port, proxied_port)] == [expected, expected]


@pytest.mark.parametrize("kind", RESPONSES)
def test_accord_responds_unless_the_backend_knows_the_token(instance: Daemon, kind: str) -> None:
    expected = {"known": THEIRS, "gzip": THEIRS, "word": b"test"}.get(kind) or challenge(
        instance.port, "unrouted"
    )
    assert challenge(instance.port, "mail", kind) == expected


def test_other_requests_of_the_route_are_still_redirected(instance: Daemon) -> None:
    assert instance.ask(f"{DIRECTORY}page.html", fields={"Host": "mail.example.com"}).status == 308


def test_explain_names_the_route(instance: Daemon) -> None:
    explained = lb(instance, "explain", "GET", f"http://mail.example.com:{instance.port}{DIRECTORY}{TOKEN}")
    assert "mail.challenge" in explained.out
