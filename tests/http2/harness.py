"""A blocking HTTP/2 client and backend built on `h2`, which share no code with Accord."""

import socket
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from types import TracebackType
from typing import Self

from h2.config import H2Configuration
from h2.connection import ConnectionInputs, ConnectionState, H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    InformationalResponseReceived,
    RequestReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.settings import SettingCodes, Settings

from harness.wire.proxy import Connection, Proxy

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
Script = Callable[[Connection, int], None]


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Return a raw frame."""
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


STAYS = (None, ConnectionState.CLIENT_OPEN)
SETTINGS = frame(4, 0, 0)


@dataclass
class StreamResponse:
    """The response received so far on one stream."""

    status: int = 0
    lines: list[tuple[bytes, bytes]] = field(default_factory=list)  # in the order received
    fields: dict[bytes, bytes] = field(default_factory=dict)  # the last value of each header
    body: bytes = b""
    trailers: dict[bytes, bytes] = field(default_factory=dict)
    interim: list[int] = field(default_factory=list)
    ended: bool = False
    reset: int | None = None

    def record_headers(self, status: int, lines: list[tuple[bytes, bytes]]) -> None:
        """Record the status and headers."""
        self.status, self.lines, self.fields = status, lines, dict(lines)


class Client:
    """One client connection. With `acknowledges`, it replenishes its flow-control windows."""

    def __init__(self, sock: socket.socket, *, acknowledges: bool = True) -> None:
        self.sock = sock
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.h2 = H2Connection(
            H2Configuration(
                header_encoding=None, validate_outbound_headers=False, normalize_outbound_headers=False
            )
        )
        # `h2` rejects all frames after a GOAWAY, although RFC 9113 6.8 allows them.
        machine = self.h2.state_machine
        stays = {(ConnectionState.CLIENT_OPEN, ConnectionInputs.RECV_GOAWAY): STAYS}
        machine._transitions = {**machine._transitions, **stays}
        self.answers: dict[int, StreamResponse] = defaultdict(StreamResponse)
        self.goaways: list[ConnectionTerminated] = []
        self.closed = False
        self.authority = b"a.example"
        self.corked = False  # suppresses writes, e.g. in the middle of a frame
        self._acknowledges = acknowledges
        # Avoid the settings by which the proxy recognises `h2`; see `test_goaway`.
        self.h2.local_settings = Settings(client=True, initial_values={SettingCodes.HEADER_TABLE_SIZE: 4095})
        self.h2.initiate_connection()
        self.flush()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: TracebackType | None) -> None:
        self.sock.close()

    def flush(self) -> None:
        if not self.corked:
            self.sock.sendall(self.h2.data_to_send())

    def send(
        self,
        path: bytes = b"/",
        *more: tuple[bytes, bytes],
        method: bytes = b"GET",
        body: bytes | None = None,
        end: bool = True,
    ) -> int:
        """Send a request and return its stream ID. `end` sets END_STREAM."""
        stream = self.h2.get_next_available_stream_id()
        fields = [
            (b":method", method),
            (b":scheme", b"http"),
            (b":path", path),
            (b":authority", self.authority),
            *more,
        ]
        self.h2.send_headers(stream, fields, end_stream=end and body is None)
        if body is not None:
            self.send_body(stream, body, end=end)
        self.flush()
        return stream

    def send_body(self, stream: int, body: bytes, *, end: bool = True) -> None:
        """Send body data, waiting for flow-control window as needed."""
        while body:
            room = min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
            if room:
                self.h2.send_data(stream, body[:room])
                body = body[room:]
                self.flush()
            else:
                self.read()
        if end:
            self.h2.end_stream(stream)
        self.flush()

    def read(self) -> None:
        """Read once from the socket and process the frames."""
        data = self.sock.recv(65536)
        self.closed = not data
        for event in self.h2.receive_data(data):
            self._take(event)
        self.flush()

    def wait(self, stream: int) -> StreamResponse:
        """Read until the stream ends or the connection closes."""
        response = self.answers[stream]
        while not response.ended and response.reset is None and not self.closed:
            self.read()
        return response

    def ask(
        self,
        path: bytes = b"/",
        *more: tuple[bytes, bytes],
        method: bytes = b"GET",
        body: bytes | None = None,
    ) -> StreamResponse:
        """Send a request and return its response."""
        return self.wait(self.send(path, *more, method=method, body=body))

    def wait_for_end(self) -> list[int]:
        """Read until the connection ends; return the error codes of all GOAWAYs."""
        try:
            while not self.closed:
                self.read()
        except ConnectionError:
            pass
        return [int(each.error_code or 0) for each in self.goaways]

    def _take(self, event: Event) -> None:
        match event:
            case ResponseReceived(headers=fields, stream_id=int(stream)):
                lines = list(fields or ())
                self.answers[stream].record_headers(int(dict(lines)[b":status"]), lines)
            case InformationalResponseReceived(headers=fields, stream_id=int(stream)):
                self.answers[stream].interim.append(int(dict(fields or ())[b":status"]))
            case TrailersReceived(headers=fields, stream_id=int(stream)):
                self.answers[stream].trailers = dict(fields or ())
            case DataReceived(data=data, stream_id=int(stream), flow_controlled_length=int(size)):
                self.answers[stream].body += data or b""
                if self._acknowledges and size:
                    self.h2.acknowledge_received_data(size, stream)
            case StreamEnded(stream_id=int(stream)):
                self.answers[stream].ended = True
            case StreamReset(stream_id=int(stream), error_code=code):
                self.answers[stream].reset = int(code or 0)
            case ConnectionTerminated():
                self.goaways.append(event)
            case _:
                pass


def connect(proxy: Proxy, **how: bool) -> Client:
    """Connect to the proxy using HTTP/2 with prior knowledge."""
    return Client(proxy.connect(), **how)


Handler = Callable[[H2Connection, RequestReceived, int], None]


def h2_script(handle: Handler, settings: dict[SettingCodes, int] | None = None) -> Script:
    """Make a backend script that calls `handle` with each request and its connection number."""

    def script(connection: Connection, number: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        if settings:
            h2.local_settings = Settings(client=False, initial_values=settings)
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while data := connection.sock.recv(65536):
            for event in h2.receive_data(data):
                if isinstance(event, RequestReceived):
                    handle(h2, event, number)
                elif isinstance(event, DataReceived) and event.flow_controlled_length:
                    h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            connection.send(h2.data_to_send())

    return script


def send_ok(h2: H2Connection, event: RequestReceived, body: bytes = b"ok") -> None:
    """Send a 200 response."""
    length = (b"content-length", b"%d" % len(body))
    h2.send_headers(event.stream_id, [(b":status", b"200"), length, (b"x-y", b"1")])
    h2.send_data(event.stream_id, body, end_stream=True)
