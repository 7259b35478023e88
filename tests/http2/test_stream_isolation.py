"""A protocol error on one stream does not affect other streams on the same connection."""

import queue
import socket
import struct
import threading
from collections.abc import Callable

import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived
from hpack import Decoder

from harness.wire.peers import CLIENTS
from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, response, until
from http2.harness import PREFACE, SETTINGS, Script, frame, h2_script, send_ok
from http2.test_backends import H2
from lb.model import Upstream

DATA, HEADERS, PRIORITY, RESET, GOAWAY, WINDOW, CONTINUATION = 0, 1, 2, 3, 7, 8, 9
END, WHOLE = 1, 4  # END_STREAM and END_HEADERS
GET = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
POST = [(b":method", b"POST"), *GET[1:]]
Field = tuple[bytes, bytes]


def head(stream: int, fields: list[Field], flags: int = END) -> bytes:
    """Return HEADERS and any CONTINUATION frames, without changing the HPACK table."""
    block = b"".join(b"\0" + text(name) + text(value) for name, value in fields)
    parts = [block[at : at + 16384] for at in range(0, len(block), 16384)] or [b""]
    frames = [frame(HEADERS if not at else CONTINUATION, 0, stream, each)
              for at, each in enumerate(parts)]  # fmt: skip
    frames[0] = frames[0][:4] + bytes([flags]) + frames[0][5:]
    last = frames[-1]
    frames[-1] = last[:4] + bytes([last[4] | WHOLE]) + last[5:]
    return b"".join(frames)


def text(data: bytes) -> bytes:
    size, coded = len(data), b""
    if size < 127:
        return bytes([size]) + data
    size -= 127
    while size >= 128:
        coded += bytes([size % 128 + 128])
        size //= 128
    return b"\x7f" + coded + bytes([size]) + data


def grown(more: int) -> bytes:
    return struct.pack("!I", more)


MALFORMED_HEADS: dict[str, list[Field]] = {
    "no path": [GET[0], GET[1], GET[3]],
    "no fields": [],
    "a capital": [*GET, (b"X-Y", b"1")],
    "a connection's own field": [*GET, (b"connection", b"close")],
    "te": [*GET, (b"te", b"gzip")],
    "a pseudo-header field behind the others": [*GET[:3], (b"x", b"1"), GET[3]],
    "two paths": [*GET, GET[2]],
    "a head of 100 KB": [*GET, (b"x", b"x" * 100_000)],
    "a thousand fields": [*GET, *[(b"x", b"1")] * 1000],
    "line ends": [*GET, (b"x", b"1\r\nhost: b")],
}
# Faults of a client, on stream 3.
OF_CLIENTS = {
    **{what: head(3, fields) for what, fields in MALFORMED_HEADS.items()},
    "a declared body that is missing": head(3, [*POST, (b"content-length", b"1")]),
    "a shorter body": head(3, [*POST, (b"content-length", b"9")], 0) + frame(DATA, END, 3, b"abc"),
    "a longer body": head(3, [*POST, (b"content-length", b"1")], 0) + frame(DATA, 0, 3, b"abc"),
    "more than its window": head(3, POST, 0) + frame(DATA, 0, 3, bytes(16384)) * 4
    + frame(DATA, 0, 3, b"x"),
    "more behind the end": head(3, GET) + frame(DATA, END, 3, b"abc"),
    "a head behind the end": head(3, GET) + head(3, GET),
    "a second head": head(3, POST, 0) + head(3, GET, 0),
    "odd trailers": head(3, POST, 0) + head(3, [(b":path", b"/")]),
    "a window that grows by nothing": head(3, POST, 0) + frame(WINDOW, 0, 3, bytes(4)),
    "a window beyond all bounds": head(3, POST, 0) + frame(WINDOW, 0, 3, grown(2**31 - 1)),
    "a priority on itself": head(3, POST, 0) + frame(PRIORITY, 0, 3, grown(3) + b"\0"),
    "a priority of four bytes": head(3, POST, 0) + frame(PRIORITY, 0, 3, bytes(4)),
    "a reset": head(3, POST, 0) + frame(RESET, 0, 3, grown(8)),
    "a reset with an unknown code": head(3, POST, 0) + frame(RESET, 0, 3, grown(99)),
    "an unknown frame type": frame(77, 255, 3, b"abc"),
}  # fmt: skip


def over_http1(connection: Connection, _: int) -> None:
    """Respond to `/slow` only once `/next` has been requested."""
    while (request := connection.request()) is not None:
        path = request.split()[1]
        if path == b"/slow":
            NEXT.wait(DEADLINE_S)
        elif path == b"/next":
            NEXT.set()
        connection.send(response())


def over_http2(h2: H2Connection, event: RequestReceived, _: int) -> None:
    """The HTTP/2 equivalent of `over_http1`."""
    path = dict(event.headers)[b":path"]
    if path == b"/slow":
        WAITING.append(event)
        return
    while path == b"/next" and WAITING:
        send_ok(h2, WAITING.pop())
    send_ok(h2, event)


NEXT = threading.Event()
WAITING: list[RequestReceived] = []


@pytest.mark.parametrize(
    ("script", "upstream"),
    [(over_http1, Upstream("app")), (h2_script(over_http2), H2)],
    ids=["http/1.1", "h2"],
)
def test_client_fault_does_not_affect_other_streams(script: Script, upstream: Upstream) -> None:
    with Origin(script) as origin, Proxy([origin], upstream=upstream) as proxy:
        for what, data in OF_CLIENTS.items():
            NEXT.clear()
            with proxy.connect() as sock:
                sock.sendall(PREFACE + SETTINGS + head(1, get(b"/slow")))
                until(lambda: proxy.running, "the other request")
                sock.sendall(data + head(5, get(b"/next")))
                assert ends(sock, {1, 5}) == {1: 0, 5: 0}, what


def get(path: bytes) -> list[Field]:
    return [*GET[:2], (b":path", path), GET[3]]


def ends(sock: socket.socket, streams: set[int]) -> dict[int, int]:
    """Read until the streams end or the connection closes, and return their error codes."""
    codes: dict[int, int] = {}
    with sock.makefile("rb") as file:
        while codes.keys() != streams and len(start := file.read(9)) == 9:
            size, kind, flags, number = struct.unpack("!IBBI", b"\0" + start)
            payload = file.read(size)
            if number in streams and kind == RESET:
                codes[number] = int.from_bytes(payload, "big")
            elif number in streams and kind in (DATA, HEADERS) and flags & END:
                codes[number] = 0
    return codes


OK = (b":status", b"200")
GOODBYE = "a GOAWAY that covers all streams"
# Faults of a backend, on the given stream.
OF_BACKENDS: dict[str, Callable[[int], bytes]] = {
    "a head of 80 KB": lambda n: head(n, [OK, (b"x", b"x" * 80_000)]),
    "a head of 2 MB": lambda n: head(n, [OK, (b"x", b"x" * 2_000_000)]),
    "trailers of 80 KB": lambda n: head(n, [OK], 0) + head(n, [(b"x", b"x" * 80_000)]),
    "a thousand fields": lambda n: head(n, [OK, *[(b"x", b"1")] * 1000]),
    "no status": lambda n: head(n, [(b"x", b"1")]),
    "an invalid status": lambda n: head(n, [(b":status", b"2x0")]),
    "a 101": lambda n: head(n, [(b":status", b"101")], 0),
    "a 100 at the end": lambda n: head(n, [(b":status", b"100")]),
    "a capital": lambda n: head(n, [OK, (b"X-Y", b"1")]),
    "a connection's own field": lambda n: head(n, [OK, (b"transfer-encoding", b"chunked")]),
    "line ends": lambda n: head(n, [OK, (b"x", b"1\r\nx-y: 2")]),
    "a body without a head": lambda n: frame(DATA, END, n, b"abc"),
    "a shorter body": lambda n: head(n, [OK, (b"content-length", b"9")], 0)
    + frame(DATA, END, n, b"abc"),
    "a longer body": lambda n: head(n, [OK, (b"content-length", b"1")], 0)
    + frame(DATA, END, n, b"abc"),
    "odd trailers": lambda n: head(n, [OK], 0) + head(n, [OK]),
    "a second head": lambda n: head(n, [OK], 0) + head(n, [OK], 0),
    "more behind the end": lambda n: head(n, [OK]) + frame(DATA, END, n, b"abc"),
    "a window that grows by nothing": lambda n: frame(WINDOW, 0, n, bytes(4)),
    "a window beyond all bounds": lambda n: frame(WINDOW, 0, n, grown(2**31 - 1)),
    "a reset": lambda n: frame(RESET, 0, n, grown(2)),
    "a reset within its body": lambda n: head(n, [OK], 0) + frame(DATA, 0, n, b"abc")
    + frame(RESET, 0, n, grown(0)),
    GOODBYE: lambda n: frame(GOAWAY, 0, 0, grown(2**31 - 1) + bytes(4))
    + head(n, [OK]),
}  # fmt: skip


@pytest.mark.parametrize("client", CLIENTS)
def test_backend_fault_does_not_affect_other_streams(client: str) -> None:
    """Each fault occurs while another request is waiting on the same backend."""
    faults = iter(OF_BACKENDS.items())
    requested = threading.Event()

    def script(connection: Connection, _: int) -> None:
        decoder = Decoder()
        sock = connection.sock
        file = sock.makefile("rb")
        file.read(len(PREFACE))
        sock.sendall(SETTINGS)
        slow = 0
        while len(start := file.read(9)) == 9:
            size, kind, flags, number = struct.unpack("!IBBI", b"\0" + start)
            payload = file.read(size)
            if kind == 4 and not flags:
                sock.sendall(frame(4, 1, 0))
            elif kind == HEADERS:
                path = dict(decoder.decode(payload, raw=True))[b":path"]
                if path == b"/slow":
                    slow = number
                    requested.set()
                elif path == b"/odd":
                    what, data = next(faults)
                    sock.sendall(data(number))
                    if what == GOODBYE:  # No more requests will use this connection.
                        sock.sendall(answered(slow, b"slow"))
                else:  # The proxy has processed the fault by now.
                    sock.sendall(answered(slow, b"slow") + answered(number, b"ok"))

    responses: queue.Queue[bytes] = queue.Queue()
    with Origin(script) as origin, Proxy([origin], upstream=H2) as proxy:
        for what in OF_BACKENDS:
            requested.clear()
            slow = threading.Thread(target=lambda: responses.put(ask(proxy, client, b"/slow")))
            slow.start()
            assert requested.wait(DEADLINE_S)
            ask(proxy, client, b"/odd", method=b"POST")
            if what != GOODBYE:
                assert b"ok" in ask(proxy, client, b"/next"), what
            assert b"slow" in responses.get(timeout=DEADLINE_S), what
            slow.join()


def answered(stream: int, body: bytes) -> bytes:
    return head(stream, [OK], 0) + frame(DATA, END, stream, body)


def ask(proxy: Proxy, protocol: str, path: bytes, method: bytes = b"GET") -> bytes:
    """Send a request on a new connection and return the response body."""
    with CLIENTS[protocol](proxy.connect()) as client:
        return client.ask(path, method=method).body
