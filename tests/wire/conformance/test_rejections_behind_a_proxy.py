"""The access log names the visitor of a rejected request, because tools ban the address that it names."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from harness.wire.peers import ProtocolPair
from harness.wire.proxy import LISTENER, until
from lb.http1.start_lines import header_lines_for_log

VISITOR = "198.51.100.9"


@pytest.mark.parametrize("protocol", ["h1", "h2"])
@pytest.mark.parametrize(("trusted", "logged"), [("127.0.0.1", VISITOR), ("192.0.2.1", "127.0.0.1")])
def test_rejected_request_is_logged_with_the_reported_client(
    protocol: str, trusted: str, logged: str, tmp_path: Path
) -> None:
    log, listener = tmp_path / "log", replace(LISTENER, trusted_proxies=(trusted,))
    requests: list[tuple[bytes, list[tuple[bytes, bytes]]]] = [
        (b"/a%2F..%2Fb", []),
        (b"/a;x=1/..;/b", []),
        (b"/a#b", []),
        (b"/", [(b"x-filler", b"a")] * 200),
        (b"/", [(b"expect", b"nothing")]),
    ]
    with ProtocolPair(protocol, "h1").run_proxy(listener=listener, log=str(log)) as between:
        for path, headers in requests:
            with between.client() as client:
                client.ask(path, (b"x-forwarded-for", VISITOR.encode()), *headers)
        between.proxy.talk(b"GET / HTTP/1.1\r\nHost: a b\r\nX-Forwarded-For: %b\r\n\r\n" % VISITOR.encode())
        until(lambda: log.exists() and log.read_text().count("\n") > len(requests), "the log")

    lines = map(json.loads, log.read_text().splitlines())
    assert {(each["status"] // 100, each["client"]) for each in lines} == {(4, logged)}


@pytest.mark.parametrize("rest", [b"", b"\r\n", b"\r\n , 192.0.2.2\r\n\r\n", b"\r\nA: b\nC: d\r\n\r\n"])
def test_incomplete_or_ambiguous_headers_name_nobody(rest: bytes) -> None:
    assert header_lines_for_log(b"GET / HTTP/1.1\r\nX-Forwarded-For: 192.0.2.1" + rest) == b""


def test_body_names_nobody() -> None:
    assert header_lines_for_log(b"GET / HTTP/1.1\r\n\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n") == b"\r\n"
