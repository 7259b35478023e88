"""Blocking HTTP/1.1 clients for the sites and for the admin API. They check every status."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterable

from common.proxy_configs import BenchError
from common.raw_client import answer_in

from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.client import CONTEXTS, TIMEOUT_S
from proxying.edge_traffic.testbed import Server
from proxying.feature_rows.configs import ADMIN_TOKEN
from proxying.large_machines import loopback_address

_BROWSER = (
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 Chrome/130.0 Safari/537.36",
    "Accept: application/json, text/plain, */*",
    "Accept-Language: en-GB,en;q=0.9",
    f"Referer: https://{HOST}/shop/items",
)


def connect(port: int, number: int = 0, *, tls: bool = True) -> socket.socket:
    """Open a connection from the address of a numbered client."""
    sock = socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (loopback_address(number), 0))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return CONTEXTS["http/1.1"].wrap_socket(sock, server_hostname=HOST) if tls else sock


def send_request(
    sock: socket.socket, path: str, headers: Iterable[str] = (), method: str = "GET", host: str = HOST
) -> None:
    """Send a browser's request with further header lines."""
    lines = [f"{method} {path} HTTP/1.1", f"Host: {host}", *_BROWSER, *headers, "", ""]
    sock.sendall("\r\n".join(lines).encode())


def read_response(sock: socket.socket, status: int = 200) -> bytes:
    """Read a response, which must have `status`, and return its headers."""
    received = b""
    while (response := answer_in(received)) is None:
        if not (data := sock.recv(65536)):
            raise BenchError("the proxy closed a connection")
        received += data
    headers, _ = response
    if int(headers[9:12]) != status:
        raise BenchError(f"expected status {status}, but got {received[:400]!r}")
    return headers


def call_api(instance: Server, method: str, path: str, body: object = None) -> str:
    """Send a request to the admin API, which must succeed, and return the response's body."""
    headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
    if body is not None:
        headers["Content-Type"] = "application/json"
    connection = http.client.HTTPConnection("127.0.0.1", instance.ports.admin, timeout=TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
    if response.status != 200:
        raise BenchError(f"{method} {path} of {instance.name} returned {response.status}: {text[:400]}")
    return text


def wait_until_ready(instance: Server) -> None:
    """Wait until an instance of Accord reports that it is ready."""
    for _ in instance.attempts(0.2):
        with contextlib.suppress(OSError, BenchError):
            call_api(instance, "GET", "/readyz")
            return
