"""Sends each recipe the requests in `requests.toml`, with backends that report what they receive."""

import json
import re
import socket
import socketserver
import threading
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, parse_headers
from pathlib import Path

import pytest

from e2e.conftest import Shared
from e2e.recipes.guide import OFFICE, RECIPES, config_of, host_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, HttpResponse, ask
from harness.daemons.php_fpm import php_pool, write_tree
from harness.daemons.programs import lb
from harness.wire.tls import trusting_context

pytestmark = pytest.mark.needs("php-fpm")

TABLES = tomllib.loads(Path(__file__).with_name("requests.toml").read_text())
SCRIPT = """<?php
$ini = ['memory_limit' => ini_get('memory_limit'), 'max_execution_time' => ini_get('max_execution_time')];
header('Report: ' . json_encode(['name' => 'script %s'] + $ini + $_SERVER));
"""
# The example in RFC 6455 1.3.
HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
SWITCH = (
    "101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
)


@dataclass(frozen=True)
class Row:
    """The details of a request, and its expected result."""

    outcome: str
    headers: dict[str, str] = field(default_factory=dict)
    size: int = 0  # The length of the request body, in bytes.
    websocket: bool = False
    from_office: bool = False
    forwarded: dict[str, str] = field(default_factory=dict)  # Headers or variables that the backend gets.
    returned: dict[str, str] = field(default_factory=dict)  # Response headers.


def start_stand_in(name: str, stack: ExitStack) -> str:
    """Start a backend that describes each request in its `Report` header, and return its address."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            target = self.rfile.readline().decode().split()[1]
            headers = {key.lower(): value for key, value in parse_headers(self.rfile).items()}
            self.rfile.read(int(headers.get("content-length", 0)))
            report = json.dumps({"name": name, "target": target} | headers)
            status = SWITCH if "upgrade" in headers else "204 No Content\r\nConnection: close"
            self.wfile.write(f"HTTP/1.1 {status}\r\nReport: {report}\r\n\r\n".encode())

    server = stack.enter_context(socketserver.TCPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, args=(0.05,)).start()
    stack.callback(server.shutdown)
    return f"127.0.0.1:{server.server_address[1]}"


@pytest.fixture(scope="module")
def stand_ins() -> Iterator[list[str]]:
    with ExitStack() as stack:
        yield [start_stand_in(name, stack) for name in ("backend", "second backend")]


@pytest.fixture(scope="module")
def php(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with php_pool(tmp_path_factory.mktemp("php")) as pool:
        yield pool.address


def observe(port: int, host: str, request: str, row: Row) -> Row:
    """Send a request, and return `row` with the actual result."""
    method, target = request.split()
    headers = {"Host": host} | row.headers | (HANDSHAKE if row.websocket else {})
    source = (OFFICE if row.from_office else "127.0.0.1", 0)
    with closing(HTTPConnection(host)) as client:
        plain = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S, source)
        client.sock = trusting_context().wrap_socket(plain, server_hostname=headers["Host"])
        client.request(method, target, bytes(row.size) or None, headers)
        response = HttpResponse(client.getresponse())
    report = json.loads(response.headers.get("Report", "{}"))
    if response.status >= 300:
        outcome = f"{response.status} {response.headers.get('Location', '')}".strip()
    elif report.get("target", target) != target:
        outcome = f"{report['name']} {report['target']}"
    else:
        outcome = report.get("name", response.text)
    return replace(
        row,
        outcome=outcome,
        websocket=response.status == 101,
        forwarded={name: report.get(name, "") for name in row.forwarded},
        returned={name: response.headers.get(name, "") for name in row.returned},
    )


@pytest.mark.heavy
@pytest.mark.parametrize("name", sorted(RECIPES | TABLES))
def test_typical_requests(shared: Shared, stand_ins: list[str], php: str, tmp_path: Path, name: str) -> None:
    table = dict(TABLES[name])
    files = {
        each: SCRIPT % each if each.endswith(".php") else f"file {each}" for each in table.pop("files", [])
    }
    write_tree(tmp_path / "app", files)
    rows = {request: Row(each) if isinstance(each, str) else Row(**each) for request, each in table.items()}
    one = shared(config_of(name, tmp_path, *([php] if "fastcgi" in RECIPES[name] else stand_ins)))

    assert {request: observe(one.port, host_of(name), request, row) for request, row in rows.items()} == rows
    assert [
        each for each in one.admin("/v1/config/reload", "POST").json()["warnings"] if "site." in each
    ] == []


def test_the_hint_for_a_shadowed_expression_keeps_files_working(shared: Shared, tmp_path: Path) -> None:
    write_tree(tmp_path, {"logo.svg": "logo", "app.12ab.js": "script"})
    config = f"""
    [listener.web]
    address = "127.0.0.1:{{port}}"
    [route]
    static = {{ path = "/static/", files = "{tmp_path}" }}
    hashed = {{ path = '~^/static/.*[.]js$', files = "{tmp_path}", cache_control = "max-age=9" }}
    """
    checked = lb(shared(config), "check")
    [(path, plugin)] = re.findall(
        r"prefix as (\[.*?\]).*both routes the plugin (.*})", checked.out + checked.err
    )

    one = shared(config.replace('"/static/"', path).replace("files =", f"plugins = {plugin}, files ="))

    assert ask(one.port, "/static/logo.svg").text == "logo"
    assert ask(one.port, "/static/app.12ab.js").headers["Cache-Control"] == "max-age=9"
