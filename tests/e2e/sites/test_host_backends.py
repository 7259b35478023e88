"""A running instance keeps apart the host names that have their own backends."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness.daemons.daemon import Daemon, HttpResponse, free_ports, until
from lb.registry.host_backends import VACANT_S

pytestmark = pytest.mark.core

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
trusted_proxies = "127.0.0.1"

[site.apps]
runtime_hosts = { allow = "*.apps.test", own_backends = true }
tls = false
health = { path = "/health", interval = "1s" }

[site.private]
runtime_hosts = { allow = "*.apps.test", own_backends = true }
tls = false
plugins = { use = "ip_filter", allow = "192.0.2.0/24" }

[site.waiting]
runtime_hosts = { allow = "*.waiting.test", own_backends = true }
tls = false
upstream = "waiting"
cache = {}

[upstream.waiting]
host_header = "backend"
limits = { wait_for_backend = true, queue_timeout = "60s" }
"""


class App(BaseHTTPRequestHandler):
    """Responds with its own address. Its health check passes for all names except `sick`."""

    def do_GET(self) -> None:
        body = f"127.0.0.1:{self.connection.getsockname()[1]}".encode()
        is_sick = self.path == "/health" and self.headers["Host"] == "sick.apps.test"
        self.send_response(500 if is_sick else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "max-age=600")
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def apps() -> Iterator[list[str]]:
    servers = [ThreadingHTTPServer(("127.0.0.1", 0), App) for _ in range(2)]
    for server in servers:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
    yield [f"127.0.0.1:{server.server_port}" for server in servers]
    for server in servers:
        server.shutdown()
        server.server_close()


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    directory: Path = tmp_path_factory.mktemp("own-backends")
    made = Daemon(directory, CONFIG, workers=1, token="0123456789abcdef" * 2)
    try:
        yield made.start()
    finally:
        made.end()


def add(daemon: Daemon, key: str, host: str, address: str) -> None:
    body = {"address": address, "labels": {"host": host}}
    response = daemon.admin(f"/v1/upstreams/{host.split('.')[1]}/backends/{key}?wait=all", "PUT", body=body)
    assert response.status == 201, response.text


def get(daemon: Daemon, host: str, **headers: str) -> HttpResponse:
    return daemon.ask(fields={"Host": host, **headers})


def test_requests_and_retries_stay_within_their_name(daemon: Daemon, apps: list[str]) -> None:
    add(daemon, "a", "a.apps.test", apps[0])
    add(daemon, "b", "b.apps.test", apps[1])
    add(daemon, "dead", "dead.apps.test", f"127.0.0.1:{free_ports(1)[0]}")
    until(lambda: get(daemon, "dead.apps.test").status == 502, daemon.log)

    assert {get(daemon, each).text for each in ("a.apps.test", "A.apps.test.:80") * 3} == {apps[0]}
    assert {get(daemon, "b.apps.test").text for _ in range(4)} == {apps[1]}

    daemon.admin("/v1/upstreams/apps/backends/a?force=true", "DELETE")
    until(lambda: get(daemon, "a.apps.test").status == 503, daemon.log)
    assert (get(daemon, "b.apps.test").status, get(daemon, "unknown.apps.test").status) == (200, 404)


def test_the_upstream_selects_the_plugins_if_sites_share_a_wildcard(daemon: Daemon, apps: list[str]) -> None:
    add(daemon, "public", "public.apps.test", apps[0])
    body = {"address": apps[1], "labels": {"host": "secret.apps.test"}}
    assert daemon.admin("/v1/upstreams/private/backends/secret?wait=all", "PUT", body=body).status == 201

    until(lambda: get(daemon, "public.apps.test").text == apps[0], daemon.log)
    assert get(daemon, "secret.apps.test").status == 403


def test_health_and_panic_mode_belong_to_one_name(daemon: Daemon, apps: list[str]) -> None:
    def explain(name: str) -> tuple[bool, list[str]]:
        body = {"method": "GET", "url": f"http://{name}.apps.test/"}
        result = daemon.admin("/v1/explain", "POST", body=body).json()
        return result["panic"], [each["health"] for each in result["candidates"]]

    for name in ("sick", "well"):
        add(daemon, name, f"{name}.apps.test", apps[0])

    expected = (True, ["unhealthy"]), (False, ["healthy"])
    until(lambda: (explain("sick"), explain("well")) == expected, daemon.log)
    until(lambda: daemon.admin("/v1/upstreams/apps").json()["panic"], daemon.log)
    assert get(daemon, "sick.apps.test").status == 200


def test_ejection_limit_belongs_to_one_name(daemon: Daemon, apps: list[str]) -> None:
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    add(daemon, "pair-dead", "pair.waiting.test", dead)
    add(daemon, "pair-live", "pair.waiting.test", apps[0])
    add(daemon, "alone", "alone.waiting.test", dead)

    def is_ejected(key: str) -> bool:
        assert daemon.ask("/", fields={"Host": "pair.waiting.test", "Authorization": "x"}).text == apps[0]
        return bool(daemon.admin(f"/v1/upstreams/waiting/backends/{key}").json()["ejected"])

    until(lambda: is_ejected("pair-dead"), daemon.log)
    assert not is_ejected("alone")


def test_request_waits_for_a_backend_of_its_own_name(daemon: Daemon, apps: list[str]) -> None:
    daemon.admin("/v1/sites/waiting/hosts/late.waiting.test?wait=all", "PUT")
    with ThreadPoolExecutor() as pool:
        response = pool.submit(get, daemon, "late.waiting.test")
        until(lambda: 'lb_queue_length{upstream="waiting"} 1' in daemon.admin("/metrics").text, daemon.log)
        add(daemon, "early", "early.waiting.test", apps[0])
        assert get(daemon, "early.waiting.test").text == apps[0]
        add(daemon, "late", "late.waiting.test", apps[1])

        assert response.result().text == apps[1]


def test_forwarded_host_cannot_fill_the_cache_of_another_name(daemon: Daemon, apps: list[str]) -> None:
    add(daemon, "evil", "evil.waiting.test", apps[0])
    add(daemon, "victim", "victim.waiting.test", apps[1])
    forwarded = {"X-Forwarded-Host": "victim.waiting.test", "X-Forwarded-For": "192.0.2.1"}

    assert get(daemon, "evil.waiting.test", **forwarded).text == apps[0]
    assert "Age" in get(daemon, "evil.waiting.test", **forwarded).headers
    assert get(daemon, "victim.waiting.test", **forwarded).text == apps[1]


def test_leader_removes_a_name_that_has_expired(daemon: Daemon, apps: list[str]) -> None:
    add(daemon, "old", "old.apps.test", apps[0])
    daemon.admin("/v1/upstreams/apps/backends/old?force=true", "DELETE")
    until(lambda: get(daemon, "old.apps.test").status == 503, daemon.log)
    backup = daemon.admin("/v1/cluster/backup").json()
    backup["temporary_hosts"]["old.apps.test"] -= VACANT_S

    assert daemon.admin("/v1/cluster/restore", "POST", body=backup).status == 200

    until(lambda: get(daemon, "old.apps.test").status == 404, daemon.log)
