"""Runtime host names together with plugins, the cache, X-Accel-Redirect, passthrough and upgrades."""

import contextlib
import http.client
import re
import signal
import socket
import socketserver
import ssl
import subprocess
from collections.abc import Iterator
from functools import partial

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, HttpResponse, free_ports, is_alive, until

CONFIG = """
[listener]
plain.address = "127.0.0.1:{port}"
secure = { address = "127.0.0.1:SECURE", tls = true }
inner = { address = "127.0.0.1:INNER", tls.self_signed = "inner.example.org" }

[route.inner]
listener = "inner"
respond.status = 418

[route.relay]
listener = "secure"
host = RELAYED
passthrough = true
upstream = "inner"

[upstream.inner]
backends = "127.0.0.1:INNER"

[site.staff]
runtime_hosts.allow = "*"
tls = false
backends = "BACKEND"
plugins = { use = "basic_auth", users.a = "HASH" }
route.api = { path = "/api/", body_max = "1KiB" }
route.hooks = { path = "/hooks/", skip = "basic_auth" }
route.files = { path = "/staff/", files = "staff" }

[site.shop]
runtime_hosts.allow = "*"
tls = false
backends = "BACKEND"
cache = true
x_accel_redirect = "shop.downloads"
route.downloads = { path = "/protected/", files = "downloads", internal = true }

[site.apps]
runtime_hosts.allow = "*.apps.example.org"
tls.self_signed = "*.apps.example.org"
listener = "secure"
respond.status = 204

[site.blogs]
runtime_hosts.allow = "*.blogs.example.org"
tls.self_signed = "*.blogs.example.org"
listener = "secure"
respond.status = 205
"""
NAMES = {
    "staff": ["staff.example.org"],
    "shop": ["a.example.org", "b.example.org"],
    "apps": ["a.apps.example.org", "b.apps.example.org"],
    "blogs": ["a.blogs.example.org"],
}


class Application(Backend):
    """Responds with the host and a serial number, which may be cached, or with an X-Accel-Redirect."""

    def answer(self, handler: socketserver.StreamRequestHandler) -> bool:
        line = handler.rfile.readline()
        if not line:
            return False
        host = http.client.parse_headers(handler.rfile)["Host"]
        self.requests += 1
        body, field = f"{host} {self.requests}", "Cache-Control: max-age=600"
        if b"/download" in line:
            field = "X-Accel-Redirect: /protected/a.txt"
        handler.wfile.write(
            f"HTTP/1.1 200 OK\r\n{field}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        return True


@pytest.fixture(scope="module")
def secure_port() -> int:
    return free_ports(1)[0]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory, secure_port: int) -> Iterator[Daemon]:
    workdir = tmp_path_factory.mktemp("hosts")
    for name in ("staff", "downloads"):
        (workdir / name).mkdir()
        (workdir / name / "a.txt").write_text(name)
    with contextlib.closing(Application("app")) as backend:
        config = CONFIG.replace("BACKEND", backend.address).replace("HASH", "$2b$04$" + "a" * 53)
        config = config.replace("SECURE", str(secure_port)).replace("INNER", str(free_ports(1)[0]))
        made = Daemon(workdir, config.replace("RELAYED", '"vault.example.org"'), workers=1)
        try:
            made.start()
            for site, names in NAMES.items():
                assert made.admin(f"/v1/sites/{site}/hosts", "PATCH", body={"add": names}).json()["routed"]
            yield made
        finally:
            made.end()


def ask(daemon: Daemon, host: str, path: str = "/", method: str = "GET") -> HttpResponse:
    return daemon.ask(path, method, fields={"Host": host})


def tls_status(port: int, server_name: str, host: str) -> int:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with contextlib.closing(http.client.HTTPConnection(host)) as connection:
        plain = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
        connection.sock = context.wrap_socket(plain, server_hostname=server_name)
        connection.request("GET", "/")
        return connection.getresponse().status


@pytest.mark.parametrize("host", ["staff.example.org", "STAFF.example.org.", "staff.example.org:80"])
def test_authentication_covers_every_route_of_the_site(daemon: Daemon, host: str) -> None:
    for path in ("/", "/api/a", "/staff/a.txt", "/hooks/../api/a", "/hooks/%2e%2e/a", "/hooks/..;/a"):
        assert ask(daemon, host, path).status in (400, 401), path
    assert ask(daemon, host).status == 401
    assert ask(daemon, "a.example.org", f"http://{host}/").status in (400, 401)
    assert ask(daemon, host, "/hooks/a").status == 200


def test_each_name_has_its_own_cache_entries(daemon: Daemon) -> None:
    def pages() -> list[str]:
        return [ask(daemon, name, "/page").text for name in NAMES["shop"]]

    first = pages()
    assert [each.split()[0] for each in first] == NAMES["shop"]
    assert pages() == first

    daemon.admin("/v1/cache/purges", "POST", body={"host": "a.example.org"})
    purged = pages()
    assert (purged[0] != first[0], purged[1]) == (True, first[1])

    ask(daemon, "b.example.org", "/page", "DELETE")
    invalidated = pages()
    assert (invalidated[0], invalidated[1] != first[1]) == (purged[0], True)


def test_moved_name_does_not_get_the_cache_entries_of_its_previous_site(daemon: Daemon) -> None:
    name = "moved.example.org"
    daemon.admin(f"/v1/sites/shop/hosts/{name}", "PUT")
    cached = ask(daemon, name, "/hooks/a").text
    assert ask(daemon, name, "/hooks/a").text == cached

    daemon.admin(f"/v1/sites/staff/hosts/{name}?force=true", "PUT")

    assert ask(daemon, name).status == 401
    assert ask(daemon, name, "/hooks/a").text != cached


@pytest.mark.parametrize("host", ["resold.example.org", "RESOLD.example.org.:80"])
def test_name_that_is_added_again_does_not_get_its_earlier_cache_entries(daemon: Daemon, host: str) -> None:
    path = "/v1/sites/shop/hosts/resold.example.org?wait=all"
    daemon.admin(path, "PUT")
    cached, unrelated = ask(daemon, host).text, ask(daemon, "a.example.org").text
    assert ask(daemon, host).text == cached

    assert [daemon.admin(path, method).status for method in ("DELETE", "PUT")] == [200, 201]

    fresh = ask(daemon, host).text
    assert fresh != cached
    assert (ask(daemon, host).text, ask(daemon, "a.example.org").text) == (fresh, unrelated)


def test_internal_files_are_reached_only_by_a_redirect(daemon: Daemon) -> None:
    assert ask(daemon, "a.example.org", "/download").text == "downloads"
    assert ask(daemon, "a.example.org", "/protected/a.txt").text != "downloads"
    assert ask(daemon, "staff.example.org", "/hooks/download").text != "downloads"


@pytest.mark.needs("curl")
def test_http2_connection_serves_only_the_names_of_its_certificate(daemon: Daemon, secure_port: int) -> None:
    def status(server_name: str, host: str) -> str:
        address = f"{server_name}:{secure_port}"
        command = ["curl", "-sk", "--http2", "--noproxy", "*", "--resolve", f"{address}:127.0.0.1"]
        command += ["-o", "/dev/null", "-w", "%{http_code}", "-H", f"Host: {host}", f"https://{address}/"]
        return subprocess.check_output(command, text=True, timeout=WAIT_TIMEOUT_S)

    assert status("a.blogs.example.org", "a.blogs.example.org") == "205"
    assert status("b.apps.example.org", "a.apps.example.org") == "204"
    assert status("a.apps.example.org", "a.blogs.example.org") == "421"


def test_added_names_are_in_the_audit_log(daemon: Daemon) -> None:
    until(lambda: re.search("audit.*site shop: a.example.org added.*b.example.org", daemon.log()), daemon.log)


def test_names_share_a_listener_with_a_passthrough_route(daemon: Daemon, secure_port: int) -> None:
    status_over_tls = partial(tls_status, secure_port)
    refused = daemon.admin("/v1/sites/shop/hosts/vault.example.org", "PUT")
    assert refused.json()["code"] == "host-refused"
    assert status_over_tls("vault.example.org", "vault.example.org") == 418
    assert status_over_tls("a.apps.example.org", "a.apps.example.org") == 204
    assert status_over_tls("a.apps.example.org", "b.apps.example.org") == 204
    assert status_over_tls("a.apps.example.org", "vault.example.org") == 421

    config = daemon.config
    daemon.write(config.replace('"vault.example.org"', '"b.apps.example.org"'))
    assert daemon.admin("/v1/config/reload", "POST").status == 200
    until(lambda: status_over_tls("b.apps.example.org", "b.apps.example.org") == 418, daemon.log)
    assert status_over_tls("a.apps.example.org", "b.apps.example.org") == 421

    daemon.write(config.replace('host = "vault.example.org"', ""))
    assert daemon.admin("/v1/config/reload", "POST").status == 200
    until(lambda: status_over_tls("c.apps.example.org", "c.apps.example.org") == 418, daemon.log)
    assert status_over_tls("b.apps.example.org", "b.apps.example.org") == 204


def test_names_are_served_throughout_an_upgrade(daemon: Daemon) -> None:
    old_workers, statuses = daemon.workers(), set()

    def old_workers_have_exited() -> bool:
        statuses.add(ask(daemon, "staff.example.org").status)
        return not any(map(is_alive, old_workers))

    daemon.send(signal.SIGUSR2)
    until(old_workers_have_exited, daemon.log)
    daemon.wait_upgraded()

    assert statuses | {ask(daemon, "staff.example.org").status} == {401}
    assert daemon.admin("/v1/sites/staff/hosts/new.example.org", "PUT").status == 201
    until(lambda: ask(daemon, "new.example.org").status == 401, daemon.log)
