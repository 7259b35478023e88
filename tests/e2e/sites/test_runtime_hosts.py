"""A running instance routes the host names that are added at runtime."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.daemon import Backend, Daemon, free_ports, until

CONFIG = """
[listener]
plain.address = "127.0.0.1:{port}"
secure = { address = "127.0.0.1:SECURE", tls = true }

[route.fallback]
upstream = "fallback"

[upstream.fallback]
backends = "OTHER"

[site.Shop]
runtime_hosts.allow = "*"
tls = false
backends = "BACKEND"
deny = ["/private/", "/files/secret.html"]
route.files = { path = "/files/", files = "public" }

[site.secure]
runtime_hosts.allow = "*.secure.example.org"
backends = "BACKEND"

[site.closed]
runtime_hosts.allow = "*.closed.example.org"
listener = "secure"
backends = "BACKEND"

[acme]
directory = "https://127.0.0.1:9/directory"
"""


@pytest.fixture
def config() -> Iterator[str]:
    backend, other = Backend("shop"), Backend("fallback")
    text = CONFIG.replace("SECURE", str(free_ports(1)[0]))
    yield text.replace("BACKEND", backend.address).replace("OTHER", other.address)
    backend.close()
    other.close()


@pytest.fixture
def daemon(tmp_path: Path, config: str) -> Iterator[Daemon]:
    (tmp_path / "public").mkdir()
    for name in ("open", "secret"):
        (tmp_path / "public" / f"{name}.html").write_text(name)
    made = Daemon(tmp_path, config, workers=1)
    try:
        yield made.start()
    finally:
        made.end()


def test_name_gets_the_whole_site_until_the_file_takes_it(daemon: Daemon, config: str) -> None:
    def text(host: str = "shop.example.org", path: str = "/") -> str:
        return daemon.ask(path, fields={"Host": host}).text

    def status(host: str = "shop.example.org", path: str = "/") -> int:
        return daemon.ask(path, fields={"Host": host}).status

    for site, label in (("Shop", "shop"), ("secure", "a.secure"), ("closed", "a.closed")):
        assert daemon.admin(f"/v1/sites/{site}/hosts/{label}.example.org", "PUT").status == 201
    until(lambda: status("a.closed.example.org") == 404, daemon.log)
    assert {text(each) for each in ("shop.example.org", "SHOP.example.org.:80")} == {"shop"}
    assert (text("other.example.org"), text("runtime:1")) == ("fallback", "fallback")
    assert (status("shop.example.org,x"), status("shop.example.org..")) == (400, 400)
    assert (status(path="/private/a"), text(path="/files/open")) == (403, "open")
    assert status(path="/files/secret") in (403, 404)
    assert status("a.secure.example.org") == 308

    daemon.admin("/v1/sites/Shop/maintenance", "PUT")
    until(lambda: status() == 503, daemon.log)
    daemon.admin("/v1/sites/Shop/maintenance", "DELETE")
    until(lambda: text() == "shop", daemon.log)

    [worker] = daemon.workers()
    os.kill(worker, signal.SIGKILL)
    until(lambda: daemon.workers() not in ([], [worker]) and text() == "shop", daemon.log)

    daemon.write(config + '[route.own]\nhost = "shop.example.org"\npath = "/own"\nrespond.status = 204\n')
    daemon.send(signal.SIGHUP)
    until(lambda: (status(path="/own"), text()) == (204, "fallback"), daemon.log)
    daemon.write(config)
    daemon.send(signal.SIGHUP)
    until(lambda: text() == "shop", daemon.log)

    daemon.admin("/v1/sites/Shop/hosts/shop.example.org", "DELETE")
    until(lambda: text() == "fallback", daemon.log)
