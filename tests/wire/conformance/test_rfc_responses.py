"""
Requirements of RFC 9110 and RFC 9112 for an intermediary that forwards responses.

Responses are validated as strictly as requests, and a connection in an uncertain state is never
reused. Test names are numbered as in `test_rfc_requests`.
"""

import re
import threading

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.http1.parser import RESPONSE_HEAD_BYTES_MAX
from lb.model import Upstream, UpstreamTimeouts

pytestmark = pytest.mark.core

CLOSE = b"Connection: close\r\n\r\n"
GET_CLOSE = b"GET / HTTP/1.1\r\nHost: a\r\n" + CLOSE
OLD = b"GET / HTTP/1.0\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def through(backend_response: bytes, request: bytes = GET_CLOSE) -> bytes:
    """Return what the client receives when the backend sends `backend_response`."""
    with Origin(response_script(backend_response)) as origin, Proxy([origin]) as proxy:
        return proxy.talk(request)


def refused(backend_response: bytes) -> None:
    """Assert that the response causes a 502 and that its connection is not reused."""
    with (
        Origin(response_script(backend_response)) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as sock,
    ):
        for number in (1, 2):
            sock.sendall(GET)
            head, body = read_response(sock)
            assert head.startswith(b"HTTP/1.1 502 "), (head, body)
            assert b"error=http_protocol_error" in head
            assert len(origin.connections) == number
        assert proxy.idle == 0


def connections_after(backend_response: bytes, request: bytes = GET_CLOSE) -> int:
    """Return how many backend connections three requests on new connections took."""
    with Origin(response_script(backend_response)) as origin, Proxy([origin]) as proxy:
        for _ in range(3):
            assert proxy.talk(request).startswith(b"HTTP/1.1 ")
        return len(origin.connections)


def fields_of(head: bytes) -> list[bytes]:
    return head.partition(b"\r\n\r\n")[0].split(b"\r\n")[1:]


# --- Headers --------------------------------------------------------------------------------------


def test_duty_01_headers_listed_in_connection_are_removed() -> None:
    reply = through(response(b"ok", b"Connection: , X-A ,,x-b", b"X-Kept: 1", b"X-A: 1", b"X-b: 2"))
    assert reply.startswith(b"HTTP/1.1 200 OK\r\nX-Kept: 1\r\n")
    assert b"x-a" not in reply.lower()
    assert b"x-b" not in reply.lower()


@pytest.mark.parametrize(
    "field",
    [
        b"Proxy-Connection: close", b"Keep-Alive: timeout=5", b"TE: trailers", b"Trailer: X",
        b"Upgrade: h2,h2c", b"Proxy-Authenticate: Basic", b"HTTP2-Settings: x",
    ],
)  # fmt: skip
def test_duty_02_hop_by_hop_headers_are_removed(field: bytes) -> None:
    name = b"\r\n" + field.partition(b":")[0].lower() + b":"
    assert name not in through(response(b"ok", field)).lower()


def test_duty_03_and_11_other_headers_are_forwarded_in_order() -> None:
    own = [
        b"Set-Cookie: a=1", b"X_Odd: kept", b"set-cookie: b=2",
        b'WWW-Authenticate: Basic realm="x"',
        b"Allow: GET, BREW", b"Server: mine", b"Set-Cookie: c=\xff", b"X-Empty:", b"Via: 1.1 far",
        b"WWW-Authenticate: Negotiate", b'ETag: W/"x"', b"Content-Range: bytes 0-1/9",
    ]  # fmt: skip
    reply = through(response(b"ok", *own, status=b"206 Partial"))
    assert reply.startswith(b"HTTP/1.1 206 Partial\r\n")
    assert [field for field in fields_of(reply) if field in own] == own


@pytest.mark.parametrize("byte", [b"\r", b"\n", b"\0", b"\x01", b"\x0b", b"\x7f"])
def test_duty_04_control_characters_in_a_header_cause_502(byte: bytes) -> None:
    refused(response(b"ok", b"X: 1" + byte + b"2"))


def test_duty_08_proxy_uses_http11_for_any_backend_version() -> None:
    for request in (GET_CLOSE, OLD):
        reply = through(b"HTTP/1.0 200 Fine\r\nContent-Length: 2\r\n\r\nok", request)
        assert reply.startswith(b"HTTP/1.1 200 Fine\r\n")


def test_duty_10_content_is_left_alone() -> None:
    body = b"\x1f\x8b\x08 not really \0\xff\r\n"
    own = [b"Content-Encoding: gzip", b"Cache-Control: no-transform", b"Content-Type: x"]
    reply = through(response(body, *own))
    assert reply.endswith(b"\r\n\r\n" + body)
    assert [field for field in fields_of(reply) if field in own] == own


def test_duty_16_date_is_added_where_it_is_missing() -> None:
    dates = re.findall(rb"(?i)date: ([^\r]*)", through(response()))
    assert len(dates) == 1
    assert re.fullmatch(rb"\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT", dates[0])
    dates = re.findall(rb"(?i)date: ([^\r]*)", through(response(b"", b"date: long ago")))
    assert dates == [b"long ago"]


# --- Framing ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "value",
    [b"", b"+2", b"-2", b"2, 2", b"2,3", b"0x2", b"2 2", b"9" * 40, b"two", b"1" * 20],
)  # fmt: skip
def test_duty_18_and_22_invalid_content_length_causes_502(value: bytes) -> None:
    refused(b"HTTP/1.1 200 OK\r\nContent-Length: " + value + b"\r\n\r\nok")


def test_duty_18_duplicate_content_length_causes_502() -> None:
    for second in (b"1", b"2", b"02"):
        twice = b"Content-Length: 2\r\nContent-Length: " + second
        refused(b"HTTP/1.1 200 OK\r\n" + twice + b"\r\n\r\nok")
    reply = through(b"HTTP/1.1 200 OK\r\nContent-Length: 002\r\n\r\nok")
    assert reply.count(b"Content-Length: 2\r\n") == 1


@pytest.mark.parametrize("length", [b"", b"Content-Length: 0\r\n", b"Content-Length: 5\r\n"])
def test_duty_19_no_length_and_no_chunks_in_204(length: bytes) -> None:
    for coding in (b"", b"Transfer-Encoding: chunked\r\n"):
        if not (length and coding):
            reply = through(b"HTTP/1.1 204 No Content\r\n" + length + coding + b"\r\n")
            assert reply.startswith(b"HTTP/1.1 204 ")
            assert b"content-length" not in reply.lower()
            assert b"transfer-encoding" not in reply.lower()


def test_duty_19_no_length_and_no_chunks_in_1xx() -> None:
    for field in (b"Content-Length: 5", b"Transfer-Encoding: chunked"):
        reply = through(b"HTTP/1.1 103 Hints\r\nX: y\r\n" + field + b"\r\n\r\n" + response())
        assert reply.startswith(b"HTTP/1.1 103 Hints\r\nX: y\r\n\r\nHTTP/1.1 200 OK\r\n")
        assert reply.endswith(b"\r\n\r\nok")


@pytest.mark.parametrize("length", [b"2", b"0", b"x"])
def test_duty_20_content_length_with_chunked_causes_502(length: bytes) -> None:
    body = b"\r\n\r\n2\r\nok\r\n0\r\n\r\n"
    pair = [b"Content-Length: " + length, b"Transfer-Encoding: chunked"]
    for fields in (pair, pair[::-1]):
        refused(b"HTTP/1.1 200 OK\r\n" + b"\r\n".join(fields) + body)


@pytest.mark.parametrize(
    "coding",
    [
        b"gzip", b"identity", b"gzip, chunked", b"chunked, chunked", b"xchunked", b"",
        b"chunked;a", b"\x0bchunked", b"chunked\r\nTransfer-Encoding: chunked",
        b"chunked\r\nTransfer-Encoding: x",
    ],
)  # fmt: skip
def test_duty_21_a_coding_other_than_chunked_is_a_502(coding: bytes) -> None:
    refused(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: " + coding + b"\r\n\r\n0\r\n\r\n")


@pytest.mark.parametrize(
    "backend_response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf",
        CHUNKED + b"9\r\nhalf",
        CHUNKED + b"4\r\nhalf\r\n",
        CHUNKED + b"4\r\nhalf\r\n0\r\n",
        CHUNKED + b"4\r\nhalf\r\n0\r\nX: y\r\n",
    ],
)
def test_duty_23_truncated_response_never_looks_complete(backend_response: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(backend_response)

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        pieces: list[bytes] = []
        with pytest.raises(ConnectionResetError):  # Some clients do not check the length.
            pieces.extend(iter(lambda: sock.recv(65536), b""))
        reply = b"".join(pieces)
        assert reply.startswith(b"HTTP/1.1 200 ")
        assert b"half" in reply
        assert b"\r\n0\r\n" not in reply
        assert proxy.idle == 0
    assert len(origin.requests) == 1


@pytest.mark.parametrize(
    "chunks",
    [b"x\r\n", b"+2\r\nok\r\n", b"2\nok\n0\n\n", b"1\r\nok\r\n0\r\n\r\n", b"f" * 17 + b"\r\n",
     b"2;" + b"x" * 300 + b"\r\nok\r\n0\r\n\r\n", b"0\r\n" + b"X: y\r\n" * 3000 + b"\r\n"],
)  # fmt: skip
def test_duty_24_malformed_chunks_abort_the_response(chunks: bytes) -> None:
    reply = through(CHUNKED + chunks)
    assert reply.startswith((b"HTTP/1.1 502 ", b"HTTP/1.1 200 "))
    assert reply.count(b"HTTP/1.1 ") == 1
    assert not (reply.startswith(b"HTTP/1.1 200 ") and reply.endswith(b"0\r\n\r\n"))


@pytest.mark.parametrize(
    ("asked", "header", "passes"),
    [(b"", b"", False), (b"TE: trailers\r\n", b"", True), (b"", b"Trailer: X-Error\r\n", True)],
)
def test_duty_25_trailers_are_forwarded_if_requested_or_announced(
    asked: bytes, header: bytes, passes: bool
) -> None:
    """Without an error trailer, a partial download would look complete."""
    trailers = b"X-Error: disk\r\nSet-Cookie: a=1\r\nContent-Length: 7\r\n"
    backend_response = CHUNKED.replace(b"\r\n\r\n", b"\r\n" + header + b"\r\n") + b"2\r\nok\r\n0\r\n"
    request = GET_CLOSE.replace(b"Host: a\r\n", b"Host: a\r\n" + asked)
    reply = through(backend_response + trailers + b"\r\n", request)
    assert header in reply
    assert reply.endswith(b"2\r\nok\r\n0\r\n" + (b"X-Error: disk\r\n" if passes else b"") + b"\r\n")


def test_duty_25_and_26_trailers_are_dropped_and_http10_gets_no_chunks() -> None:
    backend_response = CHUNKED + b"2;x\r\nok\r\n0\r\nSet-Cookie: evil\r\n\r\n"
    assert through(backend_response).endswith(b"\r\n\r\n2\r\nok\r\n0\r\n\r\n")
    old = through(backend_response, OLD)
    assert old.endswith(b"\r\n\r\nok")
    assert b"Transfer-Encoding" not in old
    assert b"\r\nConnection: close\r\n" in old


# --- Status line and header syntax ----------------------------------------------------------------


@pytest.mark.parametrize(
    "line",
    [
        b"X : 1", b"X\t: 1", b"Content-Length : 2", b" X: 1", b": 1", b"no colon", b"X\xc3: 1",
        b"X: 1\r\n folded", b"X: 1\r\n\tfolded", b"X: 1\nY: 2", b"X: 1\rY: 2",
    ],
)  # fmt: skip
def test_duty_29_30_and_31_malformed_header_lines_cause_502(line: bytes) -> None:
    refused(b"HTTP/1.1 200 OK\r\n" + line + b"\r\nContent-Length: 2\r\n\r\nok")


@pytest.mark.parametrize(
    "line",
    [
        b"HTTP/2 200 OK", b"HTTP/1.2 200 OK", b"HTTP/0.9 200 OK", b"http/1.1 200 OK",
        b"HTTP/1.1  200 OK", b"HTTP/1.1 20 OK", b"HTTP/1.1 2000 OK", b"HTTP/1.1 099 OK",
        b"HTTP/1.1 +20 OK", b"HTTP/1.1 200OK", b"HTTP/1.1 OK", b"HTTP/1.1 200 O\0K",
        b" HTTP/1.1 200",
        b"ICY 200 OK", b"\r\nHTTP/1.1 200 OK", b"HTTP/1.1\t200 OK",
    ],
)  # fmt: skip
def test_duty_31_malformed_status_lines_cause_502(line: bytes) -> None:
    refused(line + b"\r\nContent-Length: 2\r\n\r\nok")


@pytest.mark.parametrize("text", [b"200", b"200 ", b"200 \xc3\xa4 ok", b"299 X", b"599", b"999 X"])
def test_duty_31_status_and_reason_are_forwarded_unchanged(text: bytes) -> None:
    reply = through(b"HTTP/1.1 " + text + b"\r\nContent-Length: 2\r\n\r\nok")
    assert reply.startswith(b"HTTP/1.1 " + text + b"\r\n")


@pytest.mark.parametrize("whole", [True, False])
def test_oversized_response_headers_cause_502(whole: bool) -> None:
    big = b"HTTP/1.1 200 OK\r\nX: " + b"y" * RESPONSE_HEAD_BYTES_MAX
    reply = through(big + (b"\r\nContent-Length: 0\r\n\r\n" if whole else b""))
    assert reply.startswith(b"HTTP/1.1 502 ")
    assert b"65536" in reply
    many = response(b"ok", *[b"X: y"] * 300)
    assert through(many).startswith(b"HTTP/1.1 502 ")
    most = response(b"ok", *[b"X: y"] * 200)
    assert through(most).startswith(b"HTTP/1.1 200 ")


# --- Bodiless and close-delimited responses -------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "backend_response"),
    [
        (b"HEAD", response(b"a body that HEAD may not have")),
        (b"HEAD", CHUNKED + b"2\r\nok\r\n0\r\n\r\n"),
        (b"GET", b"HTTP/1.1 204 No\r\nContent-Length: 2\r\n\r\nok"),
        (b"GET", b"HTTP/1.1 304 Not\r\nContent-Length: 2\r\n\r\nok"),
        (b"GET", response(b"ok") + b"more"),
        (b"GET", response(b"ok") + response(b"an answer that nobody asked for")),
        (b"GET", CHUNKED + b"0\r\n\r\n\r\n"),
    ],
)
def test_bytes_after_the_end_of_a_response_are_discarded(method: bytes, backend_response: bytes) -> None:
    request = method + b" / HTTP/1.1\r\nHost: a\r\n\r\n"
    with (
        Origin(response_script(backend_response)) as origin,
        Proxy([origin]) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(request * 2)
        sock.sendall(request.replace(b"\r\n\r\n", b"\r\n" + CLOSE))
        reply = read_all(sock)
        assert proxy.idle == 0
    assert len(origin.connections) == 3
    assert reply.count(b"HTTP/1.1 ") == 3
    assert not re.search(rb"may not|more|nobody", reply)


@pytest.mark.parametrize(
    ("backend_response", "request_", "connections"),
    [
        (response(), GET_CLOSE, 1),
        (response(b"ok", b"Connection: close"), GET_CLOSE, 3),
        (response(b"ok", b"Connection: Keep-Alive, CLOSE"), GET_CLOSE, 3),
        (response().replace(b"1.1", b"1.0"), GET_CLOSE, 3),
        (response(b"ok", b"Connection: keep-alive").replace(b"1.1", b"1.0"), GET_CLOSE, 1),
        (response(b"ok", b"Keep-Alive: timeout=0"), GET_CLOSE, 3),
        (response(b"no", status=b"500 No"), GET_CLOSE, 1),
    ],
)
def test_duty_35_which_backend_connections_are_reused(
    backend_response: bytes, request_: bytes, connections: int
) -> None:
    assert connections_after(backend_response, request_) == connections


def test_close_delimited_body_is_forwarded() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nall ")
        connection.send(b"of it")

    with Origin(script) as origin, Proxy([origin]) as proxy:
        new, old = proxy.talk(GET_CLOSE), proxy.talk(OLD)
        head = proxy.talk(b"HEAD / HTTP/1.1\r\nHost: a\r\n" + CLOSE)
        assert proxy.idle == 0
    assert re.sub(rb"\r\n\d\r\n|\r\n0\r\n\r\n", b"", new.partition(b"\r\n\r\n")[2])
    assert new.endswith(b"\r\n0\r\n\r\n")
    assert old.endswith(b"\r\n\r\nall of it")
    assert head.endswith(b"\r\n\r\n")


def test_close_delimited_body_that_is_reset_does_not_look_complete() -> None:
    got = threading.Event()

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nhalf")
        got.wait(DEADLINE_S)
        connection.reset()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        reply = b""
        while not reply.endswith(b"half\r\n"):
            reply += sock.recv(1000)
        got.set()
        assert read_all(sock) == b"", "no last chunk"


# --- 1xx --------------------------------------------------------------------------------------


def test_duty_14_interim_responses_are_forwarded_in_order() -> None:
    interim = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\nLink: </a>\r\n\r\n"
    more = b"HTTP/1.1 102 Processing\r\nX: y\r\n\r\nHTTP/1.1 199 Odd\r\n\r\n"
    reply = through(interim + more + response())
    assert reply.startswith(interim + more + b"HTTP/1.1 200 OK\r\n")


def test_number_of_interim_responses_is_unlimited() -> None:
    """Backends use them as heartbeats. Many in one read must not cause deep recursion."""
    reply = through(b"HTTP/1.1 102 Processing\r\n\r\n" * 2000 + response(b"done"))
    assert reply.count(b"HTTP/1.1 102 ") == 2000
    assert reply.endswith(b"done")


def test_interim_responses_restart_the_response_header_timeout() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        for _ in range(4):
            proxy.await_ticks(2)  # Half a second each, so twice the timeout in total.
            connection.send(b"HTTP/1.1 102 Processing\r\n\r\n")
        connection.send(response(b"done"))

    policy = Upstream("app", timeouts=UpstreamTimeouts(response_header=1.0))
    with Origin(script) as origin, Proxy([origin], upstream=policy) as proxy:
        assert proxy.talk(GET_CLOSE).endswith(b"done")


def test_interim_responses_respect_client_backpressure() -> None:
    """An endless stream of them must not exhaust memory."""
    sent = 0

    def script(connection: Connection, number: int) -> None:
        nonlocal sent
        connection.request()
        hints = b"HTTP/1.1 103 Early\r\nLink: " + b"x" * 30_000 + b"\r\n\r\n"
        while sent < 40_000_000:
            connection.send(hints)
            sent += len(hints)

    with Origin(script) as origin, Proxy([origin], narrow=True) as proxy, proxy.connect_slowly() as sock:
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked)
        before = -1
        while before != sent:
            before = sent
            proxy.await_ticks(2)
        assert sent < 40_000_000, "what the kernel holds apart, it had to wait"


def test_duty_14_hop_by_hop_headers_are_removed_from_1xx() -> None:
    reply = through(b"HTTP/1.1 103 E\r\nConnection: X-A\r\nX-A: 1\r\nKeep-Alive: x\r\n\r\n" + response())
    assert reply.startswith(b"HTTP/1.1 103 E\r\n\r\nHTTP/1.1 200 OK\r\n")


@pytest.mark.parametrize(
    ("raw_bytes", "advice"),
    [
        (b"\x15\x03\x01\x00\x02\x02\x46", b"prefix its address with https://"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", b"check its port"),
        (b"220 mail ESMTP\r\n", b"check its port"),
        (b"\0\0\x12\4\0\0\0\0\0" + bytes(18), b"HTTP/2"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 0\n\n", b"bare CR, LF"),
        (b"HTTP/1.1 200 OK\nContent-Length: 0\r\n\n", b"bare CR, LF"),
    ],
)
def test_non_http_response_fails_immediately_with_a_hint(raw_bytes: bytes, advice: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(raw_bytes)
        assert connection.sock.recv(1) == b"", "we leave"

    with Origin(script) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(GET_CLOSE)
    assert reply.startswith(b"HTTP/1.1 502 ")
    assert advice in reply


def test_interim_response_without_a_final_one_is_not_retried() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 103 Early\r\n\r\n")

    with Origin(script) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(GET_CLOSE)
    assert reply.startswith(b"HTTP/1.1 103 Early\r\n\r\n")
    assert reply.count(b"HTTP/1.1 200") == 0
    assert len(origin.requests) == 1, "a response had begun, so there is no retry"


@pytest.mark.parametrize("upgrade", [b"", b"Connection: Upgrade\r\nUpgrade: websocket\r\n"])
def test_duty_37_unsolicited_101_causes_502(upgrade: bytes) -> None:
    reply = through(b"HTTP/1.1 101 Switching\r\n" + upgrade + b"\r\nraw octets")
    assert reply.startswith(b"HTTP/1.1 502 ")
    assert b"raw octets" not in reply


# --- Unsolicited responses ------------------------------------------------------------------------


def test_duty_34_response_before_the_request_prevents_reuse() -> None:
    """The backend responds as soon as it accepts the connection."""

    def script(connection: Connection, number: int) -> None:
        connection.send(response(b"poison"))
        while connection.request() is not None:
            connection.send(response(b"good"))

    with Origin(script) as origin, Proxy([origin]) as proxy:
        responses = []
        for _ in range(4):
            responses.append(proxy.talk(GET_CLOSE))
            until(lambda: proxy.idle == 0, "a connection with unread data is closed")
    # A response that crosses the request cannot be told from the real one. The real one that
    # follows must not reach any client.
    assert all(reply.count(b"HTTP/1.1 ") == 1 for reply in responses)
    assert len(origin.connections) >= 4


def test_duty_34_bytes_on_an_idle_connection_close_it() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(response(b"good"))
        spoken.wait(DEADLINE_S)
        connection.send(response(b"poison"))
        connection.request()

    spoken = threading.Event()
    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        sock.sendall(GET)
        read_response(sock)
        until(lambda: proxy.idle == 1, "its connection kept")
        spoken.set()
        until(lambda: proxy.idle == 0, "and given up")
        sock.sendall(GET)
        assert read_response(sock)[1] == b"good"


def test_duty_17_proxy_generates_503_and_504_and_forwards_421() -> None:
    """The proxy never generates 421 in these cases."""
    with Proxy([]) as proxy:
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 503 ")
    upstream = Upstream("app", timeouts=UpstreamTimeouts(response_header=0.1))

    def silent(connection: Connection, number: int) -> None:
        connection.request()
        connection.request()

    with Origin(silent) as origin, Proxy([origin], upstream=upstream) as proxy:
        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 504 ")
    assert through(response(status=b"421 Misdirected")).startswith(b"HTTP/1.1 421 ")


def test_responses_with_identical_headers_keep_their_own_bodies() -> None:
    """Identical headers are parsed only once, which must not affect the bodies."""

    def script(connection: Connection, number: int) -> None:
        for body in (b"one", b"two", b"six"):
            connection.request()
            connection.send(response(body))
        connection.request()

    with Origin(script) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:
        bodies = []
        for _ in range(3):
            sock.sendall(GET)
            bodies.append(read_response(sock)[1])
    assert bodies == [b"one", b"two", b"six"]


@pytest.mark.parametrize("pieces", [1, 40], ids=["at once", "by octets"])
def test_headers_with_only_bare_lf_line_endings_are_accepted(pieces: int) -> None:
    """MicroPython boards and netcat scripts respond this way. The body is left unchanged."""
    data = b"HTTP/1.0 200 OK\nX-A: 1\n\na\r\n\r\nb\n\nc"

    def script(connection: Connection, number: int) -> None:
        connection.request()
        size = len(data) // pieces + 1
        for start in range(0, len(data), size):
            connection.send(data[start : start + size])
        connection.close()

    with Origin(script) as origin, Proxy([origin]) as proxy:
        reply = proxy.talk(GET_CLOSE.replace(b"1.1", b"1.0"))
    assert reply.startswith(b"HTTP/1.1 200 OK\r\nX-A: 1\r\n")
    assert reply.endswith(b"\r\n\r\na\r\n\r\nb\n\nc")
