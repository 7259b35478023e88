"""Requests that raise errors, with which no client may flood the log."""

from __future__ import annotations

import re
from contextlib import closing
from socket import create_connection

import pytest

from harness.admin_api import WAIT_TIMEOUT_S, AdminHarness
from lb.admin.framework import connections

UPGRADE = b"Connection: upgrade\r\nUpgrade: websocket\r\n"  # What follows it is parsed after the response.


def get_head(target: str = "/livez", headers: bytes = b"") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n".encode() + headers + b"\r\n"


def statuses_of(admin_api: AdminHarness, sent: bytes) -> list[int]:
    """Send bytes, and return the status of each response until the server closes the connection."""
    with closing(create_connection(("127.0.0.1", admin_api.port), WAIT_TIMEOUT_S)) as client:
        client.sendall(sent)
        return [int(each) for each in re.findall(rb"HTTP/1\.[01] (\d+) ", client.makefile("rb").read())]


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
