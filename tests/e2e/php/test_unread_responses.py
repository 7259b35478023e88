"""A client that does not read its responses must not keep PHP's workers from other clients."""

import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

import pytest
import trustme
from h2.connection import H2Connection
from h2.events import PingAckReceived
from h2.settings import SettingCodes

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, free_ports
from harness.daemons.php_fpm import php_pool, write_tree

pytestmark = pytest.mark.needs("php-fpm")

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[listener.secure]
address = "127.0.0.1:SECURE"
tls = { cert = "PEM", key = "PEM" }
timeouts.stall = "10m"
[upstream.app]
backends = "POOL"
protocol = "fastcgi"
[route.app]
upstream = "app"
fastcgi.root = "ROOT"
"""
SCRIPT = """<?php
$size = (int) $_GET["size"];
if (isset($_GET["ndjson"])) header("Content-Type: application/x-ndjson");
if (isset($_GET["length"])) header("Content-Length: $size");
echo str_repeat("x", $size);
if (isset($_GET["length"])) { flush(); usleep(20000); }  // END_REQUEST follows the body separately.
"""


def request_without_reading(sock: socket.socket, streams: int, query: str) -> None:
    """Request many pages over HTTP/2 with a closed window. Return when the server has all the requests."""
    connection = H2Connection()
    connection.initiate_connection()
    connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    headers = [(":method", "GET"), (":scheme", "https"), (":authority", "a"), (":path", f"/?{query}")]
    for _ in range(streams):
        connection.send_headers(connection.get_next_available_stream_id(), headers, end_stream=True)
    connection.ping(bytes(8))
    sock.sendall(connection.data_to_send())
    while data := sock.recv(65536):
        if any(isinstance(each, PingAckReceived) for each in connection.receive_data(data)):
            return
    raise AssertionError("the server has closed the connection")


@pytest.mark.parametrize(
    ("connections", "streams", "query"),
    [
        pytest.param(2, 100, "size=1000000", id="full buffers"),
        pytest.param(4, 100, "size=300000", id="tight HTTP/2 memory"),
        pytest.param(1, 10, "size=100000&length", id="a body that is complete before the script ends"),
        pytest.param(1, 2, "size=1000000&ndjson", id="an export with the type of a stream"),
    ],
)
def test_unread_responses_do_not_occupy_the_pool(
    daemon: Make, tmp_path: Path, connections: int, streams: int, query: str
) -> None:
    pem, root = tmp_path / "tls.pem", write_tree(tmp_path / "site", {"index.php": SCRIPT})
    authority, context = trustme.CA(), ssl.create_default_context()
    authority.issue_cert("a").private_key_and_cert_chain_pem.write_to_path(pem)
    authority.configure_trust(context)
    context.set_alpn_protocols(["h2"])
    [port] = free_ports(1)
    with php_pool(tmp_path / "fpm", children=1, unix=True) as pool, ExitStack() as stack:
        config = CONFIG
        for name, value in {"SECURE": port, "PEM": pem, "POOL": pool.address, "ROOT": root}.items():
            config = config.replace(name, str(value))
        one = daemon(config, workers=1).start()
        for _ in range(connections):
            plain = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
            request_without_reading(
                stack.enter_context(context.wrap_socket(plain, server_hostname="a")), streams, query
            )

        assert one.ask("/?size=2").status == 200
