"""The CLI's HTTP client reads admin API responses however an intermediary frames them."""

from __future__ import annotations

import socket

import pytest

from lb.cli.http_client import BadResponseError, HttpConnection


def answered(octets: bytes, most: int = 100) -> tuple[int, bytes]:
    """Send a request to a server that writes these bytes and closes."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(octets)
        theirs.shutdown(socket.SHUT_WR)
        connection = HttpConnection(ours, "a.example:9900")
        try:
            status, body = connection.request("POST", "/v1/x", {"Accept": "*/*"}, b"{}", most)
        finally:
            connection.close()
        assert theirs.recv(1000) == (
            b"POST /v1/x HTTP/1.1\r\nHost: a.example:9900\r\nAccept: */*\r\nContent-Length: 2\r\n\r\n{}"
        )
    return status, body


@pytest.mark.parametrize(
    ("octets", "answer"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok rest", (200, b"ok")),
        (b"HTTP/1.0 404 Not Found\r\n\r\nto the end", (404, b"to the end")),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", (204, b"")),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            b"2;a=b\r\nok\r\nA\r\n0123456789\r\n0\r\nX: y\r\n\r\n",
            (200, b"ok0123456789"),
        ),
    ],
)
def test_valid_responses_are_parsed(octets: bytes, answer: tuple[int, bytes]) -> None:
    assert answered(octets) == answer


@pytest.mark.parametrize(
    "octets",
    [
        b"",
        b"\x15\x03\x01\x00\x02\x02\x16",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort",
        b"HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nshor",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfff\r\n" + b"x" * 4095,
        b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 1000,
    ],
)
def test_invalid_responses_are_rejected(octets: bytes) -> None:
    with pytest.raises((BadResponseError, ConnectionError)):
        answered(octets)


def test_newlines_cannot_be_injected_into_request_headers() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        connection = HttpConnection(ours, "a")
        with pytest.raises(ValueError, match="control characters"):
            connection.request("GET", "/", {"If-Match": "1\r\nX: y"}, b"", 1)
        connection.close()
