"""Access log lines and the in-memory records of recent requests."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from harness.wire.proxy import Origin, Proxy, response, response_script
from lb.model import AccessLog, Endpoint

pytestmark = pytest.mark.core

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n6\r\n world\r\n0\r\n\r\n"


def ask(proxy: Proxy, method: bytes = b"GET") -> bytes:
    fields = b"Host: a\r\nCookie: id=secret\r\nConnection: close\r\n"
    return proxy.talk(b"%b / HTTP/1.1\r\n%b\r\n" % (method, fields))


@pytest.mark.parametrize(
    ("reply", "method", "size"),
    [
        (response(b"hello"), b"GET", 5),
        (response(b"x" * 300_000), b"GET", 300_000),
        (CHUNKED, b"GET", 11),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", b"HEAD", 0),
        (b"", b"GET", None),
    ],
    ids=["short", "long", "chunked", "head", "a proxy error"],
)
def test_combined_format_logs_the_body_size(
    tmp_path: Path, reply: bytes, method: bytes, size: int | None
) -> None:
    path = tmp_path / "access.log"
    script = response_script(reply) if reply else lambda *_: None
    with Origin(script) as origin, Proxy([origin]) as proxy:
        proxy.install(replace(proxy._plans, access_log=AccessLog(str(path), "combined")))
        got = ask(proxy, method)

    body = got.partition(b"\r\n\r\n")[2]
    line = path.read_text()
    assert f'" {got[9:12].decode()} {len(body) if size is None else size} "-" "-"\n' in line


def test_record_of_a_failed_request_has_no_cookies(tmp_path: Path) -> None:
    log = AccessLog(str(tmp_path / "log"), "{status} {header:cookie}", reveal=("cookie",))
    with Origin(lambda connection, _: connection.close()) as origin, Proxy([origin]) as proxy:
        proxy.install(replace(proxy._plans, access_log=log))
        assert ask(proxy).startswith(b"HTTP/1.1 502 ")
        [record] = proxy.server.worker.failed

    assert "secret" not in repr(record)
    assert (tmp_path / "log").read_text() == "502 id=secret\n"


def test_log_identifies_the_endpoint_of_each_attempt(tmp_path: Path) -> None:
    """The name of a Kubernetes service, for example, does not identify the failing pod."""
    log = AccessLog(str(tmp_path / "log"))
    with Origin(response_script(response())) as one, Origin(response_script(response())) as other:
        service = [Endpoint("shop", each.address) for each in (one, other)]
        with Proxy(service) as proxy:
            proxy.install(replace(proxy._plans, access_log=log))
            for _ in range(4):
                ask(proxy)
    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    tries = [tried for line in lines for tried in line["tries"]]

    assert {tried["backend"] for tried in tries} == {"shop"}
    assert {tried["endpoint"] for tried in tries} == {one.address, other.address}


@pytest.mark.parametrize("fails", [False, True], ids=["a backend's response", "a proxy error"])
def test_response_headers_are_logged_and_then_forgotten(tmp_path: Path, fails: bool) -> None:
    names = ("content-type", "content-length", "set-cookie")
    log = AccessLog(str(tmp_path / "log"), fields=tuple(f"response_header:{name}" for name in names))
    reply = b"HTTP/1.1 500 No\r\nContent-Type: a/b\r\nSet-Cookie: id=secret\r\nContent-Length: 2\r\n\r\nno"
    with Origin((lambda *_: None) if fails else response_script(reply)) as origin, Proxy([origin]) as proxy:
        proxy.install(replace(proxy._plans, access_log=log))
        body = ask(proxy).partition(b"\r\n\r\n")[2]
        [record] = proxy.server.worker.failed

    assert json.loads((tmp_path / "log").read_text())["response_headers"] == {
        "content-type": "text/plain; charset=utf-8" if fails else "a/b",
        "content-length": str(len(body)),
        "set-cookie": None if fails else "***",
    }
    assert record.response_headers == b""
