"""What a trusted proxy's request or PROXY header without a client's address can reach."""

import socket
from contextlib import suppress
from pathlib import Path

import bcrypt
import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend
from lb.net.proxy_protocol import LOCAL

NETWORK = '"127.0.0.0/8"'  # It has the proxy, 127.0.0.1, and the client that the proxy may report.
HASH = bcrypt.hashpw(b"pw", bcrypt.gensalt(4)).decode()
REPORTED = b"PROXY TCP4 127.0.0.9 127.0.0.1 1 2\r\n"
UNREPORTED = [LOCAL, b"PROXY UNKNOWN\r\n"]
# By path, a plugin and the status for an unknown client. The last two are recipes of the blocklist guide.
ROUTES = {
    "allow": (f'use = "ip_filter", allow = {NETWORK}', 403),
    "allow-file": ('use = "ip_filter", allow_file = "LIST"', 403),
    "office": (f'use = "ip_filter", allow = "192.0.2.1", exempt = {NETWORK}', 403),
    "deny-all": (f'use = "ip_filter", deny = "0.0.0.0/0", exempt = {NETWORK}', 403),
    "login": (f'use = "basic_auth", users.ann = "{HASH}", exempt = {NETWORK}', 401),
    "limit": (f'use = "rate_limit", rate = "1/h", burst = 1, exempt = {NETWORK}', 200),
    "blocklist": (f'use = "ip_filter", deny_file = "LIST", exempt = {NETWORK}', 200),
    "countries": (f'use = "ip_filter", allow_file = "LIST", exempt = {NETWORK}', 200),
}


def status_of(port: int, path: str, proxy_header: bytes = b"", line: str = "") -> int:
    """Return the status of a request, or 0 if the connection is closed without a response."""
    request = f"GET /{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{line}\r\n"
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as sock, suppress(ConnectionError):
        sock.sendall(proxy_header + request.encode())
        return int(sock.recv(64)[9:12] or 0)
    return 0


@pytest.mark.parametrize("proxy_header", [b"", *UNREPORTED], ids=["none", "v2", "v1"])
def test_only_a_reported_address_gives_access(daemon: Make, tmp_path: Path, proxy_header: bytes) -> None:
    (tmp_path / "list.txt").write_text("127.0.0.0/8\n")
    routes = "".join(
        f'[route.{name}]\npath = "=/{name}"\nrespond.status = 200\nplugins = {{ {plugin} }}\n'
        for name, (plugin, _) in ROUTES.items()
    )
    config = f"""
        [listener.web]
        address = "127.0.0.1:{{port}}"
        trusted_proxies = "127.0.0.1"
        proxy_protocol = {"true" if proxy_header else "false"}
        ready_path = "/ready"
        {routes.replace("LIST", str(tmp_path / "list.txt"))}
    """
    port = daemon(config, workers=1).start().port
    known = (REPORTED, "") if proxy_header else (b"", "X-Forwarded-For: 127.0.0.9\r\n")

    statuses = {name: status_of(port, name, proxy_header) for name in ROUTES}

    assert statuses == {name: status for name, (_, status) in ROUTES.items()}
    assert [status_of(port, name, proxy_header) for name in ("limit", "ready")] == [429, 200]
    assert {status_of(port, name, *known) for name in (*ROUTES, "limit")} == {200}


@pytest.mark.parametrize("restricted", ["listener", "route", "neither"])
def test_allow_admits_a_tcp_connection_only_with_an_address(
    daemon: Make, backends: list[Backend], restricted: str
) -> None:
    allow = {restricted: f"allow = {NETWORK}"}
    config = f"""
        [listener.relay]
        address = "127.0.0.1:{{port}}"
        protocol = "tcp"
        trusted_proxies = "127.0.0.1"
        proxy_protocol = true
        {allow.get("listener", "")}
        [route.all]
        listener = "relay"
        upstream = "app"
        {allow.get("route", "")}
        [upstream.app]
        backends = "{backends[0].address}"
    """
    port = daemon(config, workers=1).start().port

    assert status_of(port, "", REPORTED) == 200
    assert {status_of(port, "", each) for each in UNREPORTED} == {200 if restricted == "neither" else 0}
