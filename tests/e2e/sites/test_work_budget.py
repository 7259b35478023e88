"""Every guard of a running instance stops at the request's work budget, and ordinary URLs stay within it."""

import contextlib
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from harness.daemons.daemon import Backend, Daemon
from lb.http.work_budget import TOO_MUCH_WORK

CONFIG = r"""
[listener.web]
address = "127.0.0.1:{port}"

[site.app]
host = "app.test"
tls = false
backends = "BACKEND"
deny = ["/internal/", '~\.sql$', '~/\.(?!well-known/)']

[site.rewritten]
host = "rewritten.test"
tls = false
backends = "BACKEND"
deny = "/a/internal/"
route.old = { path = "/old/", plugins = { use = "rewrite", strip_prefix = "/old" } }

[site.files]
host = "files.test"
tls = false
files = "www"
fallback = "/index.html"
deny = '~\.sql$'

[site.php]
host = "php.test"
tls = false
backends = "127.0.0.1:1"
protocol = "fastcgi"
fastcgi.root = "/srv"
route.debug = { path = "/a/", query = { debug = "1" }, respond = { status = 403 } }
"""
MANY_READINGS = "/a%2Fb%5Cc%252Fe%C0%AFf./g%20/h%09i%3Fu%253Fv%3Bw%23top"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    directory = tmp_path_factory.mktemp("budget")
    (directory / "www").mkdir()
    (directory / "www/index.html").write_text("page")
    with contextlib.closing(Backend("app")) as backend:
        made = Daemon(directory, CONFIG.replace("BACKEND", backend.address), workers=1)
        try:
            yield made.start()
        finally:
            made.end()


# Except in the first case, routing alone stays within the budget.
@pytest.mark.parametrize(
    ("host", "target"),
    [
        ("app.test", MANY_READINGS),
        ("rewritten.test", "/old/b" + MANY_READINGS),
        ("files.test", "/%5B" * 1990),
        ("php.test", "/index.php/a/?" + "&".join(f"Debug=x{each}" for each in range(300))),
    ],
    ids=["routing", "rewrite", "file", "script"],
)
def test_a_request_beyond_the_budget_gets_400_with_the_reason(site: Daemon, host: str, target: str) -> None:
    response = site.ask(target, fields={"Host": host, "Accept": "text/html"})

    assert (response.status, TOO_MUCH_WORK in response.text) == (400, True)


def test_explain_also_stops_at_the_budget(site: Daemon) -> None:
    url = "http://php.test/index.php/a/?" + "&".join(f"Debug={each}x" for each in range(150))

    assert (
        site.admin("/v1/explain", "POST", body={"method": "GET", "url": url}).json()["reason"]
        == TOO_MUCH_WORK
    )


@pytest.mark.parametrize("host", ["app.test", "rewritten.test", "files.test"])
def test_a_file_name_with_punctuation_is_served(site: Daemon, host: str) -> None:
    target = quote("/old/j.doe/Acme Inc./Q1; Q2/Invoice #12")

    assert site.ask(target, fields={"Host": host, "Accept": "text/html"}).status == 200
