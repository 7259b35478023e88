"""The CLI reads admin API responses however a proxy frames them, and rejects incomplete ones."""

import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from lb.cli.toolkit import admin_client
from lb.cli.toolkit.admin_client import AdminClient, UnknownOutcomeError
from lb.errors import UsageError

Post = Callable[..., Any]


@pytest.fixture
def post(monkeypatch: pytest.MonkeyPatch) -> Iterator[Post]:
    """Return a function that sends a POST to a server that writes the given bytes and closes."""
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(admin_client, "_connect", lambda *_: ours)
    monkeypatch.setattr(admin_client, "RESPONSE_BYTES_MAX", 100)

    def send(response: bytes, **headers: str) -> Any:
        theirs.sendall(response)
        theirs.shutdown(socket.SHUT_WR)
        data = AdminClient("a.example:9900").request(dict, "POST", "/v1/x", {}, headers=headers).data
        request = theirs.recv(1000)
        assert request.startswith(b"POST /v1/x HTTP/1.1\r\nHost: a.example:9900\r\n")
        assert b"\r\nContent-Length: 2\r\n" in request
        assert request.endswith(b"\r\n\r\n{}")
        return data

    with ours, theirs:
        yield send


@pytest.mark.parametrize(
    "response",
    [
        b'HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n{"a":1} rest',
        b'HTTP/1.0 200 OK\r\n\r\n{"a":1}',
        b'HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n{"a":1}',
        b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a\r\n{"\r\n5\r\na":1}\r\n0\r\nX: y\r\n\r\n',
    ],
)
def test_valid_responses_are_parsed(post: Post, response: bytes) -> None:
    assert post(response) == {"a": 1}


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"\x15\x03\x01\x00\x02\x02\x16",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}",
        b"HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 200\r\n\r\n{}" + b" " * 198,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nshor",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfff\r\n" + b"x" * 4095,
        b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 1000,
    ],
    ids=range(9),
)
def test_an_invalid_response_to_a_write_leaves_the_outcome_unknown(post: Post, response: bytes) -> None:
    with pytest.raises(UnknownOutcomeError) as raised:
        post(response)

    assert raised.value.message.isprintable()


@pytest.mark.parametrize("value", ["1\r\nX: y", "1\r\n X: y", "\N{SNOWMAN}"])
def test_invalid_header_values_are_not_sent(post: Post, value: str) -> None:
    with pytest.raises(UsageError, match="not allowed in an HTTP header"):
        post(b"", Note=value)
