"""HTTP/2 headers either map to exactly one HTTP/1.1 message or are rejected."""

import pytest

from lb.errors import BackendError, ClientError
from lb.http.message import RequestHead
from lb.http2.translate import request_from_h2, response_from_h2

LENGTHS = b" 5", b"5 ", b"\t5", b"5, 5", b"+5", b"5\r\nx: y", b"", b"0" * 30 + b"5"


def ask(method: bytes = b"POST", path: bytes = b"/", *more: tuple[bytes, bytes]) -> RequestHead:
    pseudo = (b":method", method), (b":scheme", b"https"), (b":authority", b"a"), (b":path", path)
    return request_from_h2([*pseudo, *more], 8192, 100, end_stream=False)


def test_valid_headers_are_accepted() -> None:
    head = ask(b"POST", b"/a?b", (b"content-length", b"5"), (b"x-a", b"1"))

    assert (head.method, head.target) == (b"POST", b"/a?b")


@pytest.mark.parametrize("length", LENGTHS)
def test_content_length_must_be_a_plain_number(length: bytes) -> None:
    """Otherwise the body length would go unchecked, and its rest could become another request."""
    with pytest.raises(ClientError):
        ask(b"POST", b"/", (b"content-length", length))
    with pytest.raises(BackendError):
        response_from_h2([(b":status", b"200"), (b"content-length", length)], b"GET", end_stream=False)


@pytest.mark.parametrize(
    ("authority", "host"),
    [
        (b"/run/app.sock", b"localhost"),
        (b"unix:///run/app.sock", b"localhost"),
        (b"@abstract", b"localhost"),
        (b"", b"localhost"),
        (b"10.0.0.1:80,10.0.0.2:80", b"10.0.0.1:80"),
        (b"10.0.0.1:80%2C10.0.0.2:80", b"10.0.0.1:80"),
        (b"%5B::1%5D:80", b"[::1]:80"),
        (b"::1", b"[::1]"),
        (b"a.example:https", b"a.example"),
        (b"a:%0D%0Ax:y", b"localhost"),
    ],
)
def test_invalid_authority_is_replaced_only_for_grpc(authority: bytes, host: bytes) -> None:
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", authority), (b":path", b"/a/B")]
    grpc = [*fields, (b"content-type", b"application/grpc+proto")]

    assert request_from_h2(grpc, 8192, 100, end_stream=False).fields.host == host
    for rejected in (fields, [*grpc, (b"x", b"\0")], [*grpc, (b"x", b"1\r\ny: 2")]):
        with pytest.raises(ClientError):
            request_from_h2(rejected, 8192, 100, end_stream=False)


LINES = b" HTTP/1.1\r\nhost: y\r\n\r\n", b" HTTP/1.1\r\nupgrade: x\r\ny: ", b"\nx", b"\rx"


@pytest.mark.parametrize("more", LINES)
def test_line_breaks_in_pseudo_headers_are_rejected(more: bytes) -> None:
    for method, path in ((b"GET", b"/a" + more), (b"GET" + more, b"/")):
        with pytest.raises(ClientError):
            ask(method, path)
    with pytest.raises(BackendError):
        response_from_h2([(b":status", b"200" + more)], b"GET", end_stream=True)


def test_space_in_the_path_is_rejected() -> None:
    with pytest.raises(ClientError):
        ask(b"GET", b"/a b")
