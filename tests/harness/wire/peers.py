"""
HTTP/1.1 and HTTP/2 clients and backends with one interface, so that a test covers both.

They use `h11` and `h2`, and share no code with Accord. Clients have the interface of
`http2.harness.Client`. A backend calls a handler with each request, as a `ReceivedRequest`.
"""

import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, Self

import h11
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import DataReceived, RequestReceived, StreamEnded, StreamReset

from harness.wire.proxy import Connection, Origin, Proxy
from http2.harness import Client, StreamResponse
from lb.model import Upstream, UpstreamTimeouts

Field = tuple[bytes, bytes]
PIECE = 65536
# Connecting includes waiting for a test thread's SETTINGS, which is slow on a busy machine.
LONG_TIMEOUTS = UpstreamTimeouts(connect=30.0)


# --- Clients --------------------------------------------------------------------------------------


class Http1Client:
    """An HTTP/1.1 client with the interface of `http2.harness.Client`, one request at a time."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.h11 = h11.Connection(h11.CLIENT)
        self._answer = StreamResponse()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: TracebackType | None) -> None:
        self.sock.close()

    def send(
        self,
        path: bytes = b"/",
        *more: Field,
        method: bytes = b"GET",
        body: bytes | None = None,
        end: bool = True,
    ) -> int:
        """Send a request. A body without Content-Length is chunked."""
        fields = [(b"host", b"a.example"), *more]
        if (body is not None or not end) and not any(n == b"content-length" for n, _ in more):
            fields.append((b"transfer-encoding", b"chunked"))
        self._answer = StreamResponse()
        self._say(h11.Request(method=method, target=path, headers=fields))
        if body is not None:
            self.send_body(0, body, end=end)
        elif end:
            self._say(h11.EndOfMessage())
        return 0

    def send_body(self, _: int, body: bytes, *, end: bool = True) -> None:
        """Send body data, ignoring errors: the proxy may have responded and stopped reading."""
        with suppress(ConnectionError):
            for at in range(0, len(body), PIECE):
                self._say(h11.Data(data=body[at : at + PIECE]))
            if end:
                self._say(h11.EndOfMessage())

    def wait(self, _: int = 0) -> StreamResponse:
        """Read until the response ends or the connection closes."""
        handler = self._answer
        while not handler.ended:
            try:
                event = self.h11.next_event()
            except h11.RemoteProtocolError:  # The response was truncated.
                break
            match event:
                case h11.NEED_DATA:
                    self._read()
                case h11.InformationalResponse():
                    handler.interim.append(event.status_code)
                case h11.Response():
                    handler.record_headers(event.status_code, list(event.headers))
                case h11.Data():
                    handler.body += event.data
                case h11.EndOfMessage():
                    handler.trailers = dict(event.headers)
                    handler.ended = True
                case _:
                    break
        if self.h11.states == {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}:
            self.h11.start_next_cycle()
        return handler

    def ask(
        self, path: bytes = b"/", *more: Field, method: bytes = b"GET", body: bytes | None = None
    ) -> StreamResponse:
        """Send a request and return its response."""
        return self.wait(self.send(path, *more, method=method, body=body))

    def _say(self, event: Any) -> None:
        # Even an empty write fails if the proxy has already responded and reset the connection.
        if data := self.h11.send(event):
            self.sock.sendall(data)

    def _read(self) -> None:
        data = b""
        with suppress(ConnectionError):
            data = self.sock.recv(PIECE)
        self.h11.receive_data(data)


AnyClient = Http1Client | Client
CLIENTS: dict[str, type[Http1Client | Client]] = {"h1": Http1Client, "h2": Client}


def reset_connection(client: AnyClient) -> None:
    """Close with a TCP reset, because an HTTP/1.1 FIN may be only a half-close."""
    client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.sock.close()


# --- Backends -------------------------------------------------------------------------------------


@dataclass
class ReceivedRequest:
    """A request that a backend received, with methods to respond to it."""

    method: bytes
    path: bytes
    fields: Sequence[Field]
    to: Http1Backend | Http2Backend
    stream: int = 0
    body: bytes = b""
    cut: bool = False  # The proxy reset the stream.

    def all(self, name: bytes) -> list[bytes]:
        """Return all values of a header."""
        return [value for each, value in self.fields if each.lower() == name]

    def interim(self, status: int, *fields: Field) -> None:
        self.to.begin(self, status, list(fields))

    def begin(self, status: int, *fields: Field) -> None:
        self.to.begin(self, status, list(fields))

    def write(self, raw: bytes) -> None:
        self.to.write(self, raw)

    def finish(self, *trailers: Field) -> None:
        self.to.finish(self, list(trailers))

    def abandon(self) -> None:
        """Abort the response."""
        self.to.abandon(self)

    def cancel(self) -> None:
        """Reset the HTTP/2 stream, as a gRPC server does at the client's deadline."""
        self.to.abandon(self, ErrorCodes.CANCEL)

    def respond(self, body: bytes = b"ok", *fields: Field, status: int = 200) -> None:
        """Send a complete response with Content-Length."""
        self.begin(status, (b"content-length", b"%d" % len(body)), *fields)
        self.write(body)
        self.finish()


Handler = Callable[[ReceivedRequest], None]


class AbandonedError(ConnectionError):
    """Raised to make a backend abort its connection."""


class Http1Backend:
    """One HTTP/1.1 connection of a backend."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._h11 = h11.Connection(h11.SERVER)

    def serve(self, handle: Handler, *, early: bool) -> None:
        request: ReceivedRequest | None = None
        while True:
            try:
                event = self._h11.next_event()
            except h11.RemoteProtocolError:  # The request was aborted.
                return
            match event:
                case h11.NEED_DATA:
                    self._h11.receive_data(self._connection.sock.recv(PIECE))
                case h11.Request():
                    request = ReceivedRequest(event.method, event.target, list(event.headers), self)
                    if early:
                        handle(request)
                case h11.Data() if request:
                    request.body += event.data
                case h11.EndOfMessage() if request:
                    if not early:
                        handle(request)
                    if self._h11.our_state is not h11.DONE:
                        return
                    self._h11.start_next_cycle()
                case _:
                    return

    def begin(self, _: ReceivedRequest, status: int, fields: list[Field]) -> None:
        kind = h11.InformationalResponse if status < 200 else h11.Response
        self._say(kind(status_code=status, headers=fields))

    def write(self, _: ReceivedRequest, raw: bytes) -> None:
        self._say(h11.Data(data=raw))

    def finish(self, _: ReceivedRequest, trailers: list[Field]) -> None:
        self._say(h11.EndOfMessage(headers=trailers))

    def abandon(self, _: ReceivedRequest) -> None:
        raise AbandonedError

    def _say(self, event: Any) -> None:
        self._connection.send(self._h11.send(event) or b"")


class Http2Backend:
    """One HTTP/2 connection of a backend."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        self._streams: dict[int, ReceivedRequest] = {}
        self._come: list[tuple[bool, int]] = []  # (is_head, stream ID) events

    def serve(self, handle: Handler, *, early: bool) -> None:
        self._h2.initiate_connection()
        while True:
            self._flush()
            self._read()
            while self._come:
                is_head, stream = self._come.pop(0)
                if is_head == early:
                    handle(self._streams[stream])

    def _read(self) -> None:
        data = self._connection.sock.recv(PIECE)
        if not data:
            raise ConnectionError
        for event in self._h2.receive_data(data):
            match event:
                case RequestReceived(stream_id=int(stream)):
                    head = dict(event.headers or ())
                    fields = [each for each in event.headers or () if each[0][:1] != b":"]
                    host = (b"host", head[b":authority"])
                    self._streams[stream] = ReceivedRequest(
                        head[b":method"], head[b":path"], [host, *fields], self, stream
                    )
                    self._come.append((True, stream))
                case DataReceived(stream_id=int(stream)):
                    self._streams[stream].body += event.data or b""
                    if event.flow_controlled_length:
                        self._h2.acknowledge_received_data(event.flow_controlled_length, stream)
                case StreamEnded(stream_id=int(stream)):
                    self._come.append((False, stream))
                case StreamReset(stream_id=int(stream)):
                    self._streams[stream].cut = True
                case _:
                    pass
        self._flush()

    def begin(self, asked: ReceivedRequest, status: int, fields: list[Field]) -> None:
        self._h2.send_headers(asked.stream, [(b":status", b"%d" % status), *fields])
        self._flush()

    def write(self, asked: ReceivedRequest, raw: bytes) -> None:
        while raw and not asked.cut:
            window = self._h2.local_flow_control_window(asked.stream)
            if room := min(window, self._h2.max_outbound_frame_size):
                self._h2.send_data(asked.stream, raw[:room])
                raw = raw[room:]
                self._flush()
            else:
                self._read()

    def finish(self, asked: ReceivedRequest, trailers: list[Field]) -> None:
        if trailers:
            self._h2.send_headers(asked.stream, trailers, end_stream=True)
        elif not asked.cut:
            self._h2.end_stream(asked.stream)
        self._flush()

    def abandon(self, asked: ReceivedRequest, code: int = ErrorCodes.INTERNAL_ERROR) -> None:
        self._h2.reset_stream(asked.stream, code)
        self._flush()

    def _flush(self) -> None:
        self._connection.send(self._h2.data_to_send())


BACKENDS: dict[str, type[Http1Backend | Http2Backend]] = {"h1": Http1Backend, "h2": Http2Backend}


# --- Both, and the proxy between them -------------------------------------------------------------


@dataclass
class ProxySetup:
    """A running proxy and backend, with the requests that the backend received."""

    proxy: Proxy
    origin: Origin
    ends: ProtocolPair
    asked: list[ReceivedRequest]

    def client(self) -> AnyClient:
        return self.ends.connect_client(self.proxy)


@dataclass(frozen=True)
class ProtocolPair:
    """The protocols of the client and the backend."""

    client: str
    backend: str

    def __str__(self) -> str:
        return f"{self.client}-{self.backend}"

    def upstream(self, upstream: Upstream | None = None) -> Upstream:
        upstream = upstream or Upstream("app", timeouts=LONG_TIMEOUTS)
        return replace(upstream, protocol="h2") if self.backend == "h2" else upstream

    def connect_client(self, proxy: Proxy) -> AnyClient:
        """Connect as a client."""
        return CLIENTS[self.client](proxy.connect())

    @contextmanager
    def origin(
        self,
        handle: Handler = ReceivedRequest.respond,
        asked: list[ReceivedRequest] | None = None,
        *,
        early: bool = False,
    ) -> Iterator[Origin]:
        """Run a backend. With `early`, requests are handled before their bodies arrive."""

        def note(one: ReceivedRequest) -> None:
            if asked is not None:
                asked.append(one)
            handle(one)

        def script(connection: Connection, _: int) -> None:
            BACKENDS[self.backend](connection).serve(note, early=early)

        with Origin(script) as origin:
            yield origin

    @contextmanager
    def run_proxy(
        self,
        handle: Handler = ReceivedRequest.respond,
        *,
        early: bool = False,
        upstream: Upstream | None = None,
        **more: Any,
    ) -> Iterator[ProxySetup]:
        """Run a backend that calls `handle` for each request, behind a proxy."""
        requests: list[ReceivedRequest] = []
        with (
            self.origin(handle, requests, early=early) as origin,
            Proxy([origin], upstream=self.upstream(upstream), **more) as proxy,
        ):
            yield ProxySetup(proxy, origin, self, requests)


pairs = pytest.mark.parametrize(
    "ends", [ProtocolPair(client, backend) for client in CLIENTS for backend in BACKENDS], ids=str
)
