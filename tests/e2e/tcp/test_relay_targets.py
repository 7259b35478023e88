"""A running instance tells its workers which addresses a TCP listener must not reach."""

import socket

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, until
from harness.wire.proxy import read_all


def test_admin_api_without_tokens_is_not_reached_by_another_spelling(daemon: Make) -> None:
    config = '[listener.db]\naddress = "127.0.0.1:{port}"\nprotocol = "tcp"\n[upstream.app]\n'
    one = daemon(config, workers=1)
    one.write(config + f'backends = ["localhost:{one.admin_port}"]\n')
    one.start()

    def is_refused() -> bool:
        with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
            client.sendall(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            assert read_all(client) == b""
        return "this is the admin API" in one.log()

    until(is_refused, "the name to be resolved and refused")
