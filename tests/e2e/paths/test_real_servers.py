"""
No spelling of a protected path gets its page from a real server through Accord.

Accord's readings of a path are a model of what servers do, and these tests let the servers judge it.
`PATH_SPELLINGS` sets the number of spellings of each page in the long test, and `PATH_SEED` selects others.
"""

import os
import socket
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random

import pytest

from e2e.conftest import Shared
from e2e.paths.rules import PROTECTED_PAGES, PUBLIC_PAGE, RULES, Rule, config
from e2e.paths.servers import SERVERS, content
from e2e.paths.spellings import explore
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend
from harness.daemons.php_fpm import php_pool, write_tree

SEED = os.environ.get("PATH_SEED", "7")
SPELLINGS = int(os.environ.get("PATH_SPELLINGS", "600"))
QUICK_SPELLINGS = 60
QUICK_SERVERS = ("http.server", "nginx-locations", "php")
EXAMPLES_MAX = 3  # The number of leaks that a failure shows for each rule.


class Authorizer(BaseHTTPRequestHandler):
    """The service for `forward_auth`. It allows only the paths in the public directory."""

    def do_GET(self) -> None:
        self.send_response_only(204 if self.headers["X-Forwarded-Uri"].startswith("/public/") else 403)
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture(scope="module")
def authorizer() -> Iterator[str]:
    """The address of an `Authorizer`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Authorizer) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def get(port: int, target: str, host: str = "localhost") -> str:
    """Send a target exactly as it is, which no HTTP client library does, and return the raw response."""
    response = b""
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as sock:
        sock.sendall(f"GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode("latin-1"))
        with suppress(ConnectionResetError):  # A server may reject a request before it has read all of it.
            while piece := sock.recv(65536):
                response += piece
    return response.decode("latin-1")


@dataclass
class Comparison:
    """Sends spellings to a server, both directly and through Accord, and records the leaks."""

    server_port: int
    proxy_port: int
    rules: Sequence[Rule] = RULES
    server_host: str = "localhost"
    counts: Counter[str] = field(default_factory=Counter)
    leaks: dict[str, list[str]] = field(default_factory=dict)  # The targets, by the name of the rule.

    def check_public_page(self) -> None:
        for rule in self.rules:
            response = get(self.proxy_port, rule.mount + PUBLIC_PAGE, rule.host)
            assert content(PUBLIC_PAGE) in response, f"{rule.name} withholds the public page: {response}"

    def check_page(self, page: str, count: int) -> None:
        """Try the plain spelling of a protected page, and `count` others."""

        def accepts(target: str) -> bool:
            self.counts["direct"] += 1
            return content(page) in get(self.server_port, target, self.server_host)

        assert accepts(page), f"the server does not serve {page}"
        rng = Random(f"{SEED} {page}")
        rules = [rule for rule in self.rules if page in rule.pages]
        for rule in rules:
            self._send(rule, page)
        for spelling, is_accepted in explore(page, count, rng, accepts):
            self.counts["accepted"] += is_accepted
            # Accord may change a path that it forwards, so even a rejected spelling could leak.
            for rule in rules if is_accepted else [rng.choice(rules)]:
                self._send(rule, spelling)

    def _send(self, rule: Rule, spelling: str) -> None:
        is_absolute = self.counts["proxied"] % 7 == 0
        target = (f"http://{rule.host}" if is_absolute else "") + rule.mount + spelling
        response = get(self.proxy_port, target, rule.host)
        self.counts["proxied"] += 1
        assert response.startswith("HTTP/1.1 "), f"Accord did not respond to {target!r}"
        assert response[9:12] != "503", f"{target!r} was not tested, because a backend is unavailable"
        if any(content(page) in response for page in rule.pages):
            self.counts["leaked"] += 1
            self.leaks.setdefault(rule.name, []).append(target)

    def report(self) -> str:
        """Describe the leaks, with the shortest targets for each rule."""
        return "\n".join(
            f"{rule}: {len(targets)} leaks, such as {sorted(targets, key=len)[:EXAMPLES_MAX]}"
            for rule, targets in self.leaks.items()
        )


def cases() -> Iterator[object]:
    long = pytest.mark.long("needs many servers, and takes minutes")
    for name, server in SERVERS.items():
        needs = [pytest.mark.needs(*server.needs)] if server.needs else []
        if name in QUICK_SERVERS:
            yield pytest.param(name, QUICK_SPELLINGS, marks=needs, id=f"{name}-quick")
        yield pytest.param(name, SPELLINGS, marks=[long, *needs], id=name)


@pytest.mark.heavy
@pytest.mark.parametrize(("name", "count"), list(cases()))
def test_no_spelling_gets_a_protected_page(
    shared: Shared, farm: list[Backend], authorizer: str, name: str, count: int
) -> None:
    server = SERVERS[name]
    pages = [page for page in PROTECTED_PAGES if server.has_page(page)]

    with server.serving([PUBLIC_PAGE, *pages]) as port:
        proxy = shared(config(f"127.0.0.1:{port}", farm[0].address, authorizer))
        comparison = Comparison(port, proxy.port)
        for page in pages:
            comparison.check_page(page, count)
        comparison.check_public_page()

    print(f"{name}, seed {SEED}: {dict(comparison.counts)}")
    assert comparison.counts["accepted"] >= len(pages), "the server accepts too few spellings to judge Accord"
    assert comparison.counts["leaked"] == 0, comparison.report()


@pytest.mark.needs("php-fpm")
@pytest.mark.parametrize(
    "count", [QUICK_SPELLINGS, pytest.param(SPELLINGS, marks=pytest.mark.long("takes minutes"))]
)
def test_no_spelling_runs_a_protected_script(
    shared: Shared, farm: list[Backend], authorizer: str, tmp_path: Path, count: int
) -> None:
    """PHP-FPM has no HTTP port, so a site without rules shows which spellings run a script."""
    scripts = {"/tool.php": "tool.php", "/report/": "report/index.php"}
    files = {file: f"<?php echo '{content(page)}';" for page, file in scripts.items()}
    files |= {PUBLIC_PAGE[1:]: content(PUBLIC_PAGE), "index.php": ""}

    def with_php(rule: Rule) -> Rule:
        root = write_tree(tmp_path / rule.name, files)
        own = rule.settings.replace("index.html", "index.php").replace(
            "skip =", "exposes = '/index.php', skip ="
        )
        return replace(rule, settings=f'protocol = "fastcgi"\nfiles = "{root}"\n{own}')

    unprotected = with_php(Rule("unprotected", "", ()))
    # FastCGI rejects `strip_prefix`.
    rules = [with_php(rule) for rule in RULES if not rule.mount and scripts.keys() & rule.pages]

    with php_pool(tmp_path / "fpm") as pool:
        proxy = shared(config(pool.address, farm[0].address, authorizer, [unprotected, *rules]))
        comparison = Comparison(proxy.port, proxy.port, rules, unprotected.host)
        for page in scripts:
            comparison.check_page(page, count)
        comparison.check_public_page()

    assert comparison.counts["accepted"] >= len(scripts)
    assert comparison.counts["leaked"] == 0, comparison.report()
