"""Clients with one interface for HTTP/1.1, HTTP/2 and HTTP/3, which can break the rules."""

import select
import socket
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from hpack import Decoder, Encoder

from http2.harness import PREFACE, SETTINGS, frame
from quic import peer
from quic.harness import POLL_S, Client
from quic.peer import Field

ABORTED = -1  # This is the outcome of a request whose stream or connection ends without a response.
UNKNOWN_FRAME = 0x21


class AnyClient(ABC):
    """One connection. It never grants a stream more credit, so a long response stays unread."""

    @abstractmethod
    def send(self, fields: Sequence[Field], *, end: bool = True) -> int:
        """Queue the headers of a request, and return its number."""

    @abstractmethod
    def send_incomplete(self, fields: Sequence[Field]) -> int:
        """Queue all but the last byte of a request's headers, and return its number."""

    @abstractmethod
    def send_body(self, number: int, data: bytes, *, end: bool = False) -> None:
        """Queue a part of a request's body."""

    @abstractmethod
    def send_trailers(self, number: int, fields: Sequence[Field]) -> None:
        """Queue the trailers of a request that has no Content-Length."""

    @abstractmethod
    def send_filler(self, count: int) -> None:
        """Queue empty frames or lines, which belong to no request."""

    @abstractmethod
    def cancel(self, number: int) -> None:
        """Cancel a request."""

    @abstractmethod
    def poll(self) -> None:
        """Send what is queued, and wait briefly for input."""

    @abstractmethod
    def outcome(self, number: int) -> int:
        """Return a request's status, `ABORTED`, or 0 if it has neither yet."""

    @abstractmethod
    def is_stopped(self, number: int) -> bool:
        """Whether the proxy has said that it takes no more of a request."""

    @abstractmethod
    def is_blocked(self, number: int) -> bool:
        """Whether flow control lets the client send no more of a request."""

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether the connection has ended."""


class TcpClient(AnyClient):
    """A client on a non-blocking socket. It reads nothing while `reads` is false."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setblocking(False)
        self.reads = True
        self._sock, self._output, self._input = sock, b"", b""
        self._has_eof = self._is_reset = False
        self._outcomes: dict[int, int] = {}

    def poll(self) -> None:
        try:
            with suppress(BlockingIOError):
                self._output = self._output[self._sock.send(self._output) :] if self._output else b""
        except ConnectionError:
            self._is_reset = True
        if select.select([self._sock] if self.reads and not self._has_eof else [], [], [], POLL_S)[0]:
            data = b""
            with suppress(ConnectionError):
                data = self._sock.recv(1 << 20)
            self._has_eof = not data
            self._input += data

    def outcome(self, number: int) -> int:
        return self._outcomes.get(number, ABORTED if self.is_closed else 0)

    @property
    def is_closed(self) -> bool:
        return self._has_eof


class Http1Client(TcpClient):
    """It sends a body in chunks unless the request has a Content-Length."""

    _count = 0
    _is_chunked = False

    def send(self, fields: Sequence[Field], *, end: bool = True) -> int:
        named = dict(fields)
        self._is_chunked = not end and b"content-length" not in named
        lines = [(b"host", named[b":authority"]), *(each for each in fields if each[0][:1] != b":")]
        lines += [(b"transfer-encoding", b"chunked")] if self._is_chunked else []
        self._output += b"%b %b HTTP/1.1\r\n%b" % (named[b":method"], named[b":path"], _section(lines))
        self._count += 1
        return self._count

    def send_incomplete(self, fields: Sequence[Field]) -> int:
        number = self.send(fields)
        self._output = self._output[:-1]
        return number

    def send_body(self, number: int, data: bytes, *, end: bool = False) -> None:
        self._output += b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data
        if end and self._is_chunked:
            self.send_trailers(number, [])

    def send_trailers(self, number: int, fields: Sequence[Field]) -> None:
        self._output += b"0\r\n" + _section(fields)

    def send_filler(self, count: int) -> None:
        self._output += b"\r\n" * count

    def cancel(self, number: int) -> None:
        self._sock.shutdown(socket.SHUT_RDWR)

    def poll(self) -> None:
        super().poll()
        responses = self._input.split(b"HTTP/1.1 ")[1:]
        self._outcomes = {number: int(each[:3]) for number, each in enumerate(responses, 1)}

    def is_stopped(self, number: int) -> bool:
        return self._is_reset

    def is_blocked(self, number: int) -> bool:
        return bool(self._output)


def _section(fields: Sequence[Field]) -> bytes:
    return b"".join(b"%b: %b\r\n" % field for field in fields) + b"\r\n"


class Http2Client(TcpClient):
    """It uses prior knowledge, and obeys flow control but not the limit on streams."""

    DATA, HEADERS, RST_STREAM, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 8, 9
    END_STREAM, END_HEADERS = 1, 4
    FRAME_BYTES = 16384

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self._output = PREFACE + SETTINGS + frame(self.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
        self._last, self._decoder, self._is_in_frame = -1, Decoder(), False
        self._credit: dict[int, int] = defaultdict(lambda: 65535)
        self._bodies: dict[int, bytearray] = defaultdict(bytearray)
        self._ends: dict[int, bytes] = {}  # These frames follow the rest of each body.
        self._reset: set[int] = set()

    def _write(self, frames: bytes) -> None:
        if not self._is_in_frame:  # Nothing can follow an incomplete frame.
            self._output += frames

    def _headers(self, number: int, fields: Sequence[Field], flags: int) -> bytes:
        block = Encoder().encode([(*each, True) for each in fields], huffman=False)
        frames, kind = b"", self.HEADERS
        while block:
            piece, block = block[: self.FRAME_BYTES], block[self.FRAME_BYTES :]
            frames += frame(kind, flags | (0 if block else self.END_HEADERS), number, piece)
            kind, flags = self.CONTINUATION, 0
        return frames

    def send(self, fields: Sequence[Field], *, end: bool = True) -> int:
        self._last += 2
        self._write(self._headers(self._last, fields, self.END_STREAM if end else 0))
        return self._last

    def send_incomplete(self, fields: Sequence[Field]) -> int:
        number = self.send(fields)
        self._output, self._is_in_frame = self._output[:-1], True
        return number

    def send_body(self, number: int, data: bytes, *, end: bool = False) -> None:
        self._bodies[number] += data
        if end:
            self._ends[number] = frame(self.DATA, self.END_STREAM, number)

    def send_trailers(self, number: int, fields: Sequence[Field]) -> None:
        self._ends[number] = self._headers(number, fields, self.END_STREAM)

    def send_filler(self, count: int) -> None:
        self._write(frame(UNKNOWN_FRAME, 0, 0) * count)

    def cancel(self, number: int) -> None:
        self._write(frame(self.RST_STREAM, 0, number, (8).to_bytes(4)))

    def poll(self) -> None:
        credit, bodies = self._credit, self._bodies
        for number in bodies:
            while size := min(len(bodies[number]), credit[0], credit[number], self.FRAME_BYTES):
                self._write(frame(self.DATA, 0, number, bytes(bodies[number][:size])))
                del bodies[number][:size]
                credit[0], credit[number] = credit[0] - size, credit[number] - size
            if not bodies[number]:
                self._write(self._ends.pop(number, b""))
        super().poll()
        while len(self._input) >= (end := 9 + int.from_bytes(self._input[:3])):
            header, payload, self._input = self._input[:9], self._input[9:end], self._input[end:]
            number = int.from_bytes(header[5:])
            if header[3] == self.HEADERS:
                self._outcomes[number] = int(dict(self._decoder.decode(payload, raw=True))[b":status"])
            elif header[3] == self.RST_STREAM:
                self._outcomes.setdefault(number, ABORTED)
                self._reset.add(number)
            elif header[3] == self.WINDOW_UPDATE:
                credit[number] += int.from_bytes(payload)

    def is_stopped(self, number: int) -> bool:
        return number in self._reset

    def is_blocked(self, number: int) -> bool:
        return not (self._credit[0] and self._credit[number])


class Http3Client(AnyClient):
    """It obeys flow control and the limit on streams, because QUIC enforces both."""

    def __init__(self, client: Client) -> None:
        self._client, self._quic = client, client.quic
        self._quic._write_stream_limits = lambda **_: None  # type: ignore[method-assign]

    def send(self, fields: Sequence[Field], *, end: bool = True) -> int:
        return self._client.open(peer.head(fields), end=end)

    def send_incomplete(self, fields: Sequence[Field]) -> int:
        return self._client.open(peer.head(fields)[:-1], end=False)

    def send_body(self, number: int, data: bytes, *, end: bool = False) -> None:
        if not self.is_stopped(number):
            self._quic.send_stream_data(number, peer.frame(peer.DATA, data), end)

    def send_trailers(self, number: int, fields: Sequence[Field]) -> None:
        self._quic.send_stream_data(number, peer.head(fields), end_stream=True)

    def send_filler(self, count: int) -> None:
        self._quic.send_stream_data(peer.CONTROL_STREAM, peer.frame(UNKNOWN_FRAME) * count)

    def cancel(self, number: int) -> None:
        self._quic.reset_stream(number, peer.CANCELLED)

    def poll(self) -> None:
        self._client.flush()
        self._client.read()

    def outcome(self, number: int) -> int:
        reply = self._client.responses[number]
        return reply.status or (ABORTED if reply.reset is not None or self.is_closed else 0)

    def is_stopped(self, number: int) -> bool:
        return self._client.responses[number].stopped is not None

    def is_blocked(self, number: int) -> bool:
        quic, stream = self._quic, self._quic._streams[number]
        has_no_credit = quic._remote_max_data_used == quic._remote_max_data
        return has_no_credit or stream.sender.highest_offset == stream.max_stream_data_remote

    @property
    def is_closed(self) -> bool:
        return self._client.close_code is not None
