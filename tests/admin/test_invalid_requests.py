"""Requests that raise errors, with which no client may flood the log."""

import json
import re
import ssl
from contextlib import closing
from socket import create_connection

import pytest

from harness.admin_api import WAIT_TIMEOUT_S, AdminHarness
from lb.admin.framework import connections

UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n"  # What follows it is parsed after the response.


def get_head(target: str = "/livez", headers: bytes = b"") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n".encode() + headers + b"\r\n"


def statuses_of(admin_api: AdminHarness, sent: bytes, after_response: bytes = b"") -> list[int]:
    """
    Send bytes, and return the status of each response until the server closes the connection.

    `after_response` is sent once a response has begun. A final error must have problem details.
    """
    with closing(create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S)) as client:
        client.sendall(sent)
        received = client.recv(1)
        if after_response:
            client.sendall(after_response)
        received += client.makefile("rb").read()
    statuses = [int(each) for each in re.findall(rb"HTTP/1\.[01] (\d+) ", received)]
    if statuses and statuses[-1] >= 400:
        assert b"application/problem+json" in received
        assert json.loads(received.rpartition(b"\r\n\r\n")[2])["status"] == statuses[-1]
    return statuses


def logged_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


def test_connection_is_closed_if_its_request_cannot_be_built(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject_target(*_arguments: object, **_options: object) -> None:
        raise ValueError("the target is not a URL")

    monkeypatch.setattr("aiohttp.web.BaseRequest.__init__", reject_target)
    assert statuses_of(admin_api, get_head()) == [400]


@pytest.mark.parametrize(
    ("sent", "statuses"),
    [
        (get_head("http://[]@/"), [400]),
        (get_head("http://[::1/"), [400]),
        (get_head("http://xn--/"), [400]),
        (get_head("http://a:b/"), [400]),
        (get_head(headers=UPGRADE) + get_head("http://[]@/"), [200, 400]),
        (get_head(headers=b"Expect: \xff\r\n"), [400]),
    ],
)
def test_invalid_request_is_rejected_without_logging_an_error(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, sent: bytes, statuses: list[int]
) -> None:
    assert statuses_of(admin_api, sent) == statuses
    assert not logged_errors(caplog)


@pytest.mark.parametrize("chunks", [b"zz\r\n", b"2\r\n{}\r\nzz\r\n", b"2\r\n{}}}\r\n"])
@pytest.mark.parametrize(
    ("head", "statuses"),
    [
        (b"POST /v1/session HTTP/1.1\r\nExpect: 100-continue\r\n", [100, 400]),
        (b"POST /v1/session HTTP/1.1\r\nOrigin: null\r\n", [403]),  # The body is only being discarded.
    ],
)
def test_malformed_chunk_ends_its_request(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, head: bytes, statuses: list[int], chunks: bytes
) -> None:
    head += b"Host: localhost\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"

    assert statuses_of(admin_api, head, chunks) == statuses
    assert not logged_errors(caplog)


@pytest.mark.parametrize("path", ["/livez", "/v1/events"])
def test_tls_error_during_a_response_is_not_logged(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    async def fail(*_arguments: object) -> None:
        raise ssl.SSLError

    monkeypatch.setattr("aiohttp.http_writer.StreamWriter.write", fail)
    monkeypatch.setattr("aiohttp.http_writer.StreamWriter.write_eof", fail)
    statuses_of(admin_api, get_head(path))
    assert not [each for each in caplog.records if each.levelname in ("WARNING", "ERROR")]


def test_client_that_leaves_before_100_continue_causes_no_log_record(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write(*_arguments: object) -> None:
        raise ConnectionResetError

    monkeypatch.setattr("aiohttp.http_writer.StreamWriter.write", write)
    assert statuses_of(admin_api, get_head(headers=b"Expect: 100-continue\r\n")) == []
    assert not [each for each in caplog.records if each.levelname in ("WARNING", "ERROR")]


def test_repeated_invalid_requests_are_logged_once_and_without_their_text(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        assert statuses_of(admin_api, get_head(headers=b"Expect: secret\xff\r\n")) == [400]
    [line] = [each for each in caplog.messages if each.startswith("admin: refused")]
    assert line == "admin: refused a request from 127.0.0.1 that raised UnicodeEncodeError"


def test_repeated_error_outside_the_handlers_is_logged_once(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_arguments: object) -> None:
        raise LookupError

    monkeypatch.setattr(connections, "_send_large_body", fail)
    for _ in range(3):
        assert statuses_of(admin_api, get_head()) == []
    assert len(logged_errors(caplog)) == 1


def test_repeated_bug_in_a_handler_is_logged_once(
    admin_api: AdminHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_arguments: object) -> None:
        raise LookupError

    monkeypatch.setattr("aiohttp.web.BaseRequest.read", fail)
    for _ in range(3):
        assert admin_api.ask("POST", "/v1/session", {}).status == 500
    assert logged_errors(caplog) == ["admin: POST /v1/session failed; this is a bug"]
