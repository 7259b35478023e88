"""`lb compare` between a real nginx and Accord."""

import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
import trustme

from e2e.conftest import Make
from harness.daemons.daemon import Backend, Daemon, ask, free_ports, until
from harness.daemons.programs import TEMPORARY, Server, lb
from harness.daemons.tcp_servers import write_certificate
from harness.needs import program
from lb.compare.answers import ProxyAnswer
from lb.compare.client import Origin, ProxyClient
from lb.compare.requests import Request
from lb.errors import ExitCode
from lb.net.tls import client_context

NGINX = """
daemon off; master_process off; pid {directory}/pid; error_log stderr;
events {{}}
http {{
  {temporary}
  access_log {directory}/nginx.log;
  server {{
    listen 127.0.0.1:{plain};
    listen 127.0.0.1:{secure} ssl;
    server_name shop.example;
    ssl_certificate {pem}; ssl_certificate_key {pem};
    location / {{ proxy_pass http://{backend}; }}
    location /admin/ {{ deny all; }}
    location = /old {{ return 301 /new; }}
  }}
}}
"""
ACCORD = """
[access_log]
output = "{directory}/accord.log"
[listener.plain]
address = "127.0.0.1:{{port}}"
[listener.secure]
address = "127.0.0.1:{secure}"
tls = true
[site.shop]
host = "shop.example"
backends = "{backend}"
tls = {{ cert = "{pem}", key = "{pem}" }}
https_redirect = false
deny = "/admin/"
route.old = {{ path = "=/old", respond = {{ status = 301, location = "/new" }} }}
"""


class Pair(NamedTuple):
    accord: Daemon
    http: tuple[str, ...]
    https: tuple[str, ...]
    backend: Backend


@pytest.fixture
def pair(daemon: Make, tmp_path: Path) -> Iterator[Pair]:
    plain, secure, our_secure = free_ports(3)
    with closing(Backend("shop")) as backend:
        pem = write_certificate(tmp_path / "shop.pem", "shop.example")
        values = {"directory": tmp_path, "pem": pem, "backend": backend.address}
        temporary = " ".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in TEMPORARY)
        config = tmp_path / "nginx.conf"
        config.write_text(NGINX.format(plain=plain, secure=secure, temporary=temporary, **values))
        nginx = Server([program("nginx"), "-c", str(config), "-p", str(tmp_path)], plain, tmp_path)
        ours = daemon(ACCORD.format(secure=our_secure, **values), workers=1).start()
        ca = str(tmp_path / "ca.pem")
        command = ("compare", "--rate", "1000")
        try:
            nginx.start()
            yield Pair(
                ours,
                (*command, f"http://127.0.0.1:{plain}", f"http://127.0.0.1:{ours.port}"),
                (
                    *command,
                    f"https://127.0.0.1:{secure}",
                    f"https://127.0.0.1:{our_secure}",
                    "--ca",
                    ca,
                ),
                backend,
            )
        finally:
            nginx.kill()


def test_planted_mistakes_are_found_over_http_and_https(pair: Pair, tmp_path: Path) -> None:
    ours, source = pair.accord, ("--nginx", str(tmp_path / "nginx.conf"))
    for command in (pair.http, pair.https):
        same = lb(ours, *command, *source)
        assert (same.status, same.out) == (0, ""), same.err
        assert "compare that separately" in same.err

    trustme.CA().issue_cert("shop.example").private_key_and_cert_chain_pem.write_to_path(
        tmp_path / "other.pem"
    )
    wrong = ours.config.replace('deny = "/admin/"', "").replace('"/new"', '"/newer"')
    ours.write(wrong.replace("shop.pem", "other.pem"))
    assert lb(ours, "reload").status == 0

    text = lb(ours, *pair.http, *source)
    assert text.status == ExitCode.FAILURE
    assert text.out.startswith(
        "Refused before, served now (2):\n  nginx.conf:13\n    403 -> 200  GET http://"
    )
    assert "new: http://shop.example/newer" in text.out
    found = lb(ours, *pair.https, *source, "-o", "json").json()["differences"]
    assert [each["kind"] for each in found] == ["opened", "opened", "certificate", "redirect"]


def test_logs_and_lists_repeat_only_safe_requests(pair: Pair, tmp_path: Path) -> None:
    ours, host = pair.accord, {"Host": "shop.example"}
    for port in (int(pair.http[-2].rpartition(":")[2]), ours.port):
        ask(port, "/order", "POST", fields=host)
        ask(port, "/page?token=1", fields=host)
    logs = [tmp_path / "nginx.log", tmp_path / "accord.log"]
    until(lambda: all("/page" in each.read_text() for each in logs), "both logs")
    (tmp_path / "urls").write_bytes(b"\xef\xbb\xbf/old\r\n\r\nhttps://me:secret@shop.example/page\r\n")
    sources = ("--log", str(logs[0]), "--log", str(logs[1]), "--urls", str(tmp_path / "urls"))
    before = pair.backend.requests

    done = lb(ours, *pair.http, *sources, "--host", "shop.example", "-o", "json")

    assert (done.status, done.json()) == (0, {"compared": 3, "differences": []}), done.err
    assert pair.backend.requests - before == 4  # Both proxies ask for / and /page.
    assert "authorization" not in pair.backend.asked
    (tmp_path / "empty").touch()
    for words in ([], ["--log", str(tmp_path / "empty")], ["--urls", str(logs[0])], ["--urls", "missing"]):
        assert lb(ours, *pair.http, *words).status == ExitCode.USAGE
    closed = f"http://127.0.0.1:{free_ports(1)[0]}"
    assert lb(ours, *pair.http[:-1], closed, *sources).status == ExitCode.UNREACHABLE


def test_early_hints_are_not_taken_for_the_response() -> None:
    def serve() -> None:
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve)
        thread.start()
        client = ProxyClient(Origin("http", *server.getsockname()), 1000, client_context(verify=False))
        assert client.ask(Request("GET", "shop.example", "/")) == ProxyAnswer(200, body=b"ok")
        thread.join()
