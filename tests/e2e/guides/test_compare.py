"""`lb compare` between a real nginx and Accord."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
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
from lb.nginx_import.importer import import_config
from lb.nginx_import.syntax.parser import parse_config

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


def test_wrong_address_of_the_new_proxy_is_named(pair: Pair, tmp_path: Path) -> None:
    *command, old, new = pair.http
    source = ("--nginx", str(tmp_path / "nginx.conf"))

    itself = lb(pair.accord, *command, old, old.replace("127.0.0.1", "localhost"), *source)
    with_tls = lb(pair.accord, *command, old, new.replace("http:", "https:"), *source)

    assert itself.status == ExitCode.USAGE
    assert "both lead to 127.0.0.1:" in itself.err
    assert with_tls.status == ExitCode.FAILURE
    assert "the new proxy served none" in with_tls.err


SITE = r"""
daemon off; master_process off; pid TOP/pid; error_log stderr;
events {}
http {
  TEMPORARY
  access_log TOP/nginx.log;
  types { text/html html; text/css css; application/javascript js; }
  server {
    listen 127.0.0.1:PORT default_server;
    return 301 https://$host$request_uri;
  }
  server {
    listen 127.0.0.1:OTHER;
    server_name blog.example;
    return 204;
  }
  server {
    listen 127.0.0.1:PORT;
    server_name shop.example;
    root TOP/files;
    add_header X-Frame-Options DENY;
    if ($http_user_agent ~* scraper) { return 403; }
    location / { proxy_pass http://BACKEND; }
    location /static/ { expires 7d; }
    location /private/ { deny all; }
    location ~ \.sql$ { deny all; }
    location = /.env { return 404; }
  }
}
"""
# What each edit of the imported file loses, and the kind and a part of the URL that must be reported.
MISTAKES = {
    "location ~ \\.sql$ { deny all; }": ("unprotected", ".sql"),
    "location /private/ { deny all; }": ("unprotected", "/private/"),
    "location = /.env { return 404; }": ("unprotected", "/.env"),
    "if ($http_user_agent ~* scraper) { return 403; }": ("unprotected", "/sample"),
    "add_header X-Frame-Options DENY;": ("header", "/cart"),
    "expires 7d;": ("header", "/static/a.js"),
    "return 301 https://$host$request_uri;": ("status", "//blog.example/"),
}


class Shop(BaseHTTPRequestHandler):
    def do_GET(self):
        is_page = self.path in ("/", "/cart")
        body = f"{'the page' if is_page else 'there is no page'} {self.path}".encode()
        self.send_response(200 if is_page else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_import_passes_until_it_loses_a_rule(daemon: Make, tmp_path: Path) -> None:
    old, new, old_other, new_other = free_ports(4)
    (tmp_path / "files/static").mkdir(parents=True)
    (tmp_path / "files/static/a.js").write_text("script")
    temporary = " ".join(f"{kind}_temp_path {tmp_path}/{kind};" for kind in TEMPORARY)
    config, log = tmp_path / "nginx.conf", tmp_path / "nginx.log"
    command = (
        "compare",
        f"http://127.0.0.1:{old}",
        f"http://127.0.0.1:{new}",
        "--rate",
        "1000",
        "-o",
        "json",
    )
    command += ("--nginx", str(config), "--log", str(tmp_path / "pages.log"))

    def site(port, other):
        text = SITE.replace("TEMPORARY", temporary).replace("TOP", str(tmp_path))
        text = text.replace("BACKEND", f"127.0.0.1:{shop.server_port}")
        return text.replace("PORT", str(port)).replace("OTHER", str(other))

    def imported(lost=""):
        return import_config(parse_config(site(new, new_other).replace(lost, ""), str(config))).text

    with ExitStack() as stack:
        shop = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Shop))
        threading.Thread(target=shop.serve_forever).start()
        stack.callback(shop.shutdown)
        config.write_text(site(old, old_other))
        nginx = Server([program("nginx"), "-c", str(config), "-p", str(tmp_path)], old, tmp_path)
        stack.callback(nginx.kill)
        nginx.start()
        for path in ("/cart", "/static/a.js"):
            ask(old, path, fields={"Host": "shop.example"})
        until(lambda: "a.js" in log.read_text(), "the log")
        (tmp_path / "pages.log").write_text(log.read_text())
        ours = daemon(imported(), workers=1).start()

        correct = lb(ours, *command, "--host", "shop.example")
        assert correct.status == 0, correct.out
        assert [(each["kind"], each["url"]) for each in correct.json()["differences"]] == [
            ("refusal", "http://shop.example/static/")
        ]

        ports = (f"http://127.0.0.1:{each}" for each in (old_other, new_other))
        other = lb(ours, "compare", *ports, *command[3:9])
        assert (other.status, [each["kind"] for each in other.json()["differences"]]) == (0, ["stray"])

        (tmp_path / "urls").write_text("/wrong\n/urls\n")
        wrong = lb(ours, *command[:5], "--urls", str(tmp_path / "urls"), "--host", "shop.example")
        assert (wrong.status, wrong.out) == (ExitCode.FAILURE, "")
        assert "served 0 of the 2" in wrong.err

        for lost, (kind, url) in MISTAKES.items():
            ours.write(imported(lost))
            assert lb(ours, "reload").status == 0
            done = lb(ours, *command, "--host", "shop.example")
            found = [each["url"] for each in done.json()["differences"] if each["kind"] == kind]
            assert done.status == ExitCode.FAILURE, lost
            assert any(url in each for each in found), (lost, done.out)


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
