"""The equivalent configs on the reference page about other proxies behave the same."""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, HttpResponse, ask, free_ports, until
from harness.daemons.programs import lb
from harness.needs import program

REFERENCE = (ROOT / "docs/reference/other-proxies.md").read_text()
HOST = {"Host": "shop.example.com"}
SERVERS = {"10.0.0.11": "p1", "10.0.0.12": "p2", "10.0.0.21": "a1", "10.0.0.22": "a2"}


def configs_for(kind: str, servers: dict[str, Backend]) -> list[str]:
    """Return the page's configs of one kind, with real addresses substituted."""
    text = "\0".join(re.findall(rf"^```{kind}\n(.*?)^```", REFERENCE, re.MULTILINE | re.DOTALL))
    for address, backend in servers.items():
        text = text.replace(f"{address}:80", backend.address)
    return text.split("\0")


@pytest.fixture
def servers() -> Iterator[dict[str, Backend]]:
    with contextlib.ExitStack() as stack:
        made = {address: Backend(name) for address, name in SERVERS.items()}
        for each in made.values():
            stack.callback(each.close)
        yield made


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[None]:
    process = subprocess.Popen([str(word) for word in command], stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait(WAIT_TIMEOUT_S)


def answers(port: int) -> dict[str, object]:
    """Send a request for each documented behavior of the site."""
    moved = ask(port, "/old", fields=HOST)
    return {
        "pages": {ask(port, "/x", fields=HOST).text for _ in range(8)},
        # Either backend is acceptable: when idle, some proxies always pick the higher weight.
        "api": ask(port, "/api/x", fields=HOST).text[0],
        "moved": (moved.status, moved.headers["Location"].removeprefix("http://shop.example.com")),
    }


def test_nginx_behaves_the_same(daemon: Make, servers: dict[str, Backend], tmp_path: Path) -> None:
    [nginx_port] = free_ports(1)
    nginx = tmp_path / "nginx.conf"
    [site] = configs_for("nginx", servers)
    site = site.replace("listen 80;", f"listen 127.0.0.1:{nginx_port};")
    nginx.write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; error_log stderr;\n"
        f"events {{}}\nhttp {{ access_log off; port_in_redirect off;\n{site}}}\n"
    )
    text, _, _ = configs_for("toml", servers)
    ours = daemon(text.replace('":80"', '"127.0.0.1:{port}"'))

    with running(program("nginx"), "-c", nginx, "-p", tmp_path):
        ours.start()
        for port in (nginx_port, ours.port):
            until(partial(does, port), f"port {port} does so")


def test_haproxy_behaves_the_same(daemon: Make, servers: dict[str, Backend], tmp_path: Path) -> None:
    [port] = free_ports(1)
    haproxy, urls = tmp_path / "haproxy.cfg", tmp_path / "urls"
    [text] = configs_for("haproxy", servers)
    haproxy.write_text(text.replace("bind :80", f"bind 127.0.0.1:{port}").replace("inter 2s", "inter 100ms"))
    _, text, _ = configs_for("toml", servers)
    text = text.replace('"2s"', '"100ms"')
    ours = daemon('[listener.web]\naddress = "127.0.0.1:{port}"\n' + text, workers=1).start()
    urls.write_text("/\n/old\n/api/x\n/apis\n")

    def serves(names: set[str]) -> bool:
        return all({ask(each, fields=HOST).text for _ in range(8)} == names for each in (port, ours.port))

    with running(program("haproxy"), "-db", "-f", haproxy):
        for each in (port, ours.port):
            until(partial(does, each), f"port {each} does so")
        servers["10.0.0.11"].healthy = False
        until(partial(serves, {"p2"}), "both avoid the unhealthy backend")
        origins = (f"http://127.0.0.1:{each}" for each in (port, ours.port))
        compared = lb(
            ours, "compare", *origins, "--urls", str(urls), "--host", HOST["Host"], "--rate", "1000"
        )
        assert compared.status == 0, compared.out
        servers["10.0.0.12"].healthy = False
        until(partial(serves, {"a2"}), "both use the backup")


def test_examples_of_common_site_features_work(daemon: Make, servers: dict[str, Backend]) -> None:
    _, _, text = configs_for("toml", servers)
    plain = text.replace("[site.main]\n", "[site.main]\ntls = false\n")
    ours = daemon('[listener.web]\naddress = "127.0.0.1:{port}"\n' + plain)
    ours.start()

    def get(path: str, host: str = "example.com") -> HttpResponse:
        return ask(ours.port, path, fields={"Host": host})

    assert get("/a%20b?x", "www.example.com").headers["Location"] == "http://example.com/a%20b?x"
    assert get("/", "www.example.com:8080").headers["Location"] == "http://example.com:8080/"
    assert get("/grafana/login").text == "p2"
    assert {get(path).text for path in ("/images/x", "/a/b.css")} == {"a1"}
    assert get("/").text == "p1"
    hidden = ("/a/.git/config", "/grafana/.git/config", "/static/.env", "/.git/hook.js")
    assert {get(path).status for path in hidden} == {403}
    known = get("/.well-known/matrix/server")
    assert (known.status, known.text) == (200, '{"m.server": "matrix.example.com:443"}')
    assert known.headers["Content-Type"] == "application/json"
    assert known.headers["X-Content-Type-Options"] == "nosniff"


@pytest.mark.long("needs Traefik")
def test_traefik_behaves_the_same(servers: dict[str, Backend], tmp_path: Path) -> None:
    traefik = shutil.which("traefik", path=f"{os.environ['PATH']}:{ROOT}/out/traefik/bin")
    if traefik is None:
        pytest.skip("traefik is not installed: `make test-integration` installs it with micromamba")
    [port] = free_ports(1)
    start, site = tmp_path / "traefik.yml", tmp_path / "site.yml"
    ours, theirs = configs_for("yaml", servers)
    ours = ours.replace(":80", f"127.0.0.1:{port}").replace("/etc/traefik/site.yml", str(site))
    start.write_text(ours)
    site.write_text(theirs)

    with running(traefik, f"--configFile={start}"):
        until(partial(does, port, moved=301), "Traefik does so")


def does(port: int, moved: int = 308) -> bool:
    """Whether all behaviors match. False until the proxy listens and has a healthy backend."""
    expected = {"pages": {"p1", "p2"}, "api": "a", "moved": (moved, "/new")}
    with contextlib.suppress(OSError, AttributeError):
        return answers(port) == expected
    return False
