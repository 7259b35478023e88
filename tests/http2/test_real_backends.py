"""nginx and HAProxy have limits that they do not advertise, and enforce by closing the connection."""

from dataclasses import replace
from pathlib import Path

import pytest

from harness.daemons.daemon import free_ports
from harness.daemons.programs import TEMPORARY
from harness.daemons.tcp_servers import background, wait_for_port
from harness.needs import program
from harness.wire.proxy import LISTENER, Origin, Proxy
from http2.harness import connect
from http2.test_client_memory import backend
from http2.test_shared_connections import H2
from lb.model import Endpoint, ListenerLimits


def command(name: str, port: int, app: str, directory: Path) -> list[str]:
    """Return the command of a server that takes HTTP/2 on `port`, and passes the requests to `app`."""
    config = directory / "server.conf"
    if name == "haproxy":
        config.write_text(f"listen web\n mode http\n bind 127.0.0.1:{port} proto h2\n server app {app}\n")
        return [program(name), "-db", "-f", str(config)]
    paths = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in TEMPORARY)
    config.write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}}\n"
        f"http {{ {paths} access_log off;\n"
        f"  server {{ listen 127.0.0.1:{port} http2; location / {{ proxy_pass http://{app}; }} }} }}\n"
    )
    return [program(name), "-c", str(config), "-p", str(directory)]


@pytest.mark.parametrize(
    "name", [pytest.param(each, marks=pytest.mark.needs(each)) for each in ("nginx", "haproxy")]
)
def test_unusual_requests_fail_no_upload_of_another_client(name: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    address, listener = f"127.0.0.1:{port}", replace(LISTENER, limits=ListenerLimits(header_count=250))
    with (
        Origin(backend) as app,
        background(command(name, port, app.address, tmp_path), tmp_path / "server.log"),
    ):
        wait_for_port(port)
        with (
            Proxy([Endpoint(address, address)], listener=listener, upstream=H2) as proxy,
            connect(proxy) as client,
        ):
            upload = client.send(b"/1", (b"content-length", b"2"), method=b"POST", body=b"a", end=False)
            assert client.ask(b"/1").status == 200

            for size in (30_000, 29_000):
                assert client.ask(b"/1", (b"cookie", b"a" * size)).status == 431
            client.ask(b"/1", *[(b"x-%d" % n, b"1") for n in range(240)])
            fields = (b"content-length", b"1"), (b"trailer", b"x-sum")
            stream = client.send(b"/1", *fields, method=b"POST", body=b"a", end=False)
            client.h2.send_headers(stream, [(b"x-sum", b"1")], end_stream=True)
            client.flush()
            client.wait(stream)

            client.send_body(upload, b"b")
            assert client.wait(upload).status == 200
