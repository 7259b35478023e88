"""A backend's own ACME challenges for names that Accord manages, and Accord's response to all others."""

import gzip
import socket
from collections.abc import Iterator

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, ask, free_ports, until
from harness.daemons.programs import lb
from harness.wire.proxy import Connection, Origin, read_response, response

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
    "hints": b"HTTP/1.1 103 Early Hints\r\nLink: </private>\r\n\r\n" + response(THEIRS, b"Connection: close"),
    "tunnel": b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
}
ROUTE = f'route.challenge.path = "{DIRECTORY}"\n'
SITES = {
    "mail": ROUTE + 'cache = true\nplugins = "compress"',
    "cached": ROUTE + "cache = true",
    "regex": r"route.challenge.path = ['/other', '~^/\.well-known/acme-challenge/']",
    "webroot": ROUTE + 'route.challenge.files = "tokens"',
    "unrouted": "https_redirect = false",
    "parent": 'route.known.path = "/.well-known/"',
    "office": ROUTE + 'plugins = { use = "ip_filter", allow = "10.0.0.0/8" }',
    "protected": f"""{ROUTE}
        route.challenge.files = "tokens"
        route.challenge.skip = "ip_filter"
        plugins = {{ use = "ip_filter", allow = "10.0.0.0/8" }}
        https_redirect = false""",
    "private": ROUTE + 'listener = "secure"',
    "empty": ROUTE + "route.challenge.backends = []",
}


def respond_as_asked(connection: Connection, number: int) -> None:
    head = connection.sock.recv(65536).decode()
    kind = head.partition("X-Kind: ")[2].partition("\r")[0]
    if kind == "refreshed":  # The response is a new word, which tells whether the request had an upgrade.
        word = f"{'upgrade' if 'Upgrade:' in head else 'plain'}-{number}".encode()
        lifetime = b"Cache-Control: max-age=1, stale-while-revalidate=600"
        connection.send(response(word, lifetime, b"Connection: close"))
        return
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
    is_routed = site in ("mail", "cached", "regex", "webroot", "protected")
    expected = THEIRS if is_routed else challenge(instance.port, "unrouted")
    for name in (site, f"www.{site}"):
        assert [challenge(port, name) for port in (instance.port, proxied_port)] == [expected, expected]


@pytest.mark.parametrize("kind", RESPONSES)
def test_accord_responds_unless_the_backend_knows_the_token(instance: Daemon, kind: str) -> None:
    expected = {"known": THEIRS, "gzip": THEIRS, "hints": THEIRS, "word": b"test"}.get(kind) or challenge(
        instance.port, "unrouted"
    )
    assert challenge(instance.port, "mail", kind) == expected


@pytest.mark.parametrize(
    ("rest", "is_passed_on"),
    [
        ("X-Kind: tunnel\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n", False),
        ("X-Kind: known\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n", True),
        ("X-Kind: known\r\nContent-Length: 0\r\n\r\n", True),
        ("X-Kind: known\r\nContent-Length: 1\r\n\r\nx", False),
        ("X-Kind: known\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n", False),
    ],
)
def test_a_challenge_carries_no_upgrade_or_body(instance: Daemon, rest: str, is_passed_on: bool) -> None:
    with socket.create_connection(("127.0.0.1", instance.port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(f"GET {DIRECTORY}{TOKEN} HTTP/1.1\r\nHost: mail.example.com\r\n{rest}".encode())
        head, body = read_response(sock)

    assert head.startswith(b"HTTP/1.1 200")
    assert body == (THEIRS if is_passed_on else challenge(instance.port, "unrouted"))


def test_the_cache_refreshes_a_challenge_without_its_upgrade(instance: Daemon) -> None:
    fields = {"Host": "cached.example.com", "X-Kind": "refreshed"}
    fields |= {"Connection": "Upgrade", "Upgrade": "websocket"}
    words: set[str] = set()

    def is_refreshed() -> bool:
        words.add(instance.ask(DIRECTORY + "r" * 43, fields=fields).text)
        return len(words) > 1

    until(is_refreshed, "the refresh in the background")

    assert [each.partition("-")[0] for each in words] == ["plain", "plain"]


def test_a_route_with_its_own_files_shows_no_page_of_a_protected_site(instance: Daemon) -> None:
    fields = {"Host": "protected.example.com", "X-Kind": "page"}
    requests = [
        ("/", "GET"),
        (f"{DIRECTORY}x", "GET"),
        (f"{DIRECTORY}?p=1", "GET"),
        (DIRECTORY + TOKEN, "POST"),
    ]

    assert [instance.ask(*each, fields=fields).status for each in requests] == [403, 404, 404, 405]


def test_other_requests_of_the_route_are_still_redirected(instance: Daemon) -> None:
    assert instance.ask(f"{DIRECTORY}page.html", fields={"Host": "mail.example.com"}).status == 308


def test_explain_names_the_route(instance: Daemon) -> None:
    explained = lb(instance, "explain", "GET", f"http://mail.example.com:{instance.port}{DIRECTORY}{TOKEN}")
    assert "mail.challenge" in explained.out
