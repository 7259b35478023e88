"""An HTTP/3 client without I/O that can break the rules. It uses aioquic's QUIC and writes its own frames."""

import ssl
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from aioquic._crypto import CryptoError
from aioquic.buffer import Buffer, BufferReadError, encode_uint_var
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import (
    HandshakeCompleted,
    StopSendingReceived,
    StreamDataReceived,
    StreamReset,
)
from aioquic.quic.packet import pull_ack_frame
from aioquic.tls import Epoch
from pylsqpack import Decoder

Field = tuple[bytes, bytes]

DATA, HEADERS, SETTINGS, PRIORITY_UPDATE = 0, 1, 4, 0xF0700
NO_ERROR, FRAME_UNEXPECTED, EXCESSIVE_LOAD, CANCELLED, MESSAGE_ERROR = 0x100, 0x105, 0x107, 0x10C, 0x10E
CONTROL_STREAM = 2
SERVER = "127.0.0.1", 443  # This only names the path for aioquic.
_INTEGERS_IN_FRAME = {0x04: 3, 0x05: 2, 0x10: 1, 0x11: 2, 0x12: 1, 0x14: 1, 0x15: 2, 0x19: 1}


def frame(kind: int, payload: bytes = b"") -> bytes:
    """Return an HTTP/3 frame."""
    return encode_uint_var(kind) + encode_uint_var(len(payload)) + payload


def _string(flags: int, bits: int, text: bytes) -> bytes:
    """Return a string literal whose length starts in the low `bits` of `flags` (RFC 9204 4.1.2)."""
    limit = (1 << bits) - 1
    coded, rest = [flags | min(len(text), limit)], len(text) - limit
    while rest >= 0:
        coded.append(rest % 128 + (128 if rest >= 128 else 0))
        rest = rest // 128 or -1
    return bytes(coded) + text


def head(fields: Sequence[Field]) -> bytes:
    """Return a HEADERS frame with exactly these fields, however invalid they are."""
    lines = [_string(0x20, 3, name) + _string(0, 7, value) for name, value in fields]
    return frame(HEADERS, b"\0\0" + b"".join(lines))


def request(path: bytes = b"/", *more: Field, method: bytes = b"GET") -> list[Field]:
    """Return the fields of a request."""
    return [
        (b":method", method),
        (b":scheme", b"https"),
        (b":path", path),
        (b":authority", b"a.example"),
        *more,
    ]


def _stream_frames(payload: bytes) -> Iterator[tuple[int, int, bool]]:
    """Yield the stream, the offset and the FIN bit of each STREAM frame in a packet (RFC 9000 19)."""
    buffer = Buffer(data=payload)
    while not buffer.eof():
        kind = buffer.pull_uint_var()
        if kind == 0x02:
            pull_ack_frame(buffer)
        elif kind == 0x18:  # NEW_CONNECTION_ID
            buffer.pull_uint_var(), buffer.pull_uint_var()
            buffer.pull_bytes(buffer.pull_uint8() + 16)
        elif 0x08 <= kind <= 0x0F:
            yield buffer.pull_uint_var(), buffer.pull_uint_var() if kind & 4 else 0, bool(kind & 1)
            buffer.pull_bytes(buffer.pull_uint_var())  # ngtcp2 always writes the length.
        else:
            for _ in range(_INTEGERS_IN_FRAME.get(kind, 0)):
                buffer.pull_uint_var()


@dataclass
class Response:
    """What has arrived on one stream."""

    raw: bytearray = field(default_factory=bytearray)
    ended: bool = False
    reset: int | None = None
    stopped: int | None = None  # This is the error code of STOP_SENDING.

    def payloads(self, wanted: int) -> list[bytes]:
        """Return the payloads of the complete frames of one type."""
        buffer, found = Buffer(data=bytes(self.raw)), []
        try:
            while not buffer.eof():
                kind, payload = buffer.pull_uint_var(), buffer.pull_bytes(buffer.pull_uint_var())
                if kind == wanted:
                    found.append(payload)
        except BufferReadError:
            pass  # The rest of the frame has not arrived.
        return found

    @property
    def status(self) -> int:
        """The status code, or 0 if there is none yet."""
        blocks = self.payloads(HEADERS)
        return int(dict(Decoder(0, 0).feed_header(0, blocks[0])[1])[b":status"]) if blocks else 0

    @property
    def body(self) -> bytes:
        return b"".join(self.payloads(DATA))


class Peer:
    """One connection. `options` are those of aioquic's configuration, and times are in seconds."""

    def __init__(self, now: float, **options: Any) -> None:
        defaults: dict[str, Any] = {"alpn_protocols": ["h3"], "server_name": "a.example"}
        self.quic = QuicConnection(
            configuration=QuicConfiguration(verify_mode=ssl.CERT_NONE, **(defaults | options))
        )
        self.quic.connect(SERVER, now)
        self.quic.send_stream_data(CONTROL_STREAM, b"\0" + frame(SETTINGS))
        self.responses: dict[int, Response] = defaultdict(Response)
        self.is_established = False

    @property
    def close_code(self) -> int | None:
        """The error code with which the connection was closed, or None while it is open."""
        event = self.quic._closing_event
        return None if event is None else event.error_code

    def open(self, data: bytes, *, end: bool = True) -> int:
        """Queue bytes on a new request stream, and return its ID."""
        stream = self.quic.get_next_available_stream_id()
        self.quic.send_stream_data(stream, data, end)
        return stream

    def stop_granting_credit(self) -> None:
        """Never extend a flow-control window again, like an application that does not read."""
        for name in ("_write_stream_limits", "_write_connection_limits"):
            setattr(self.quic, name, lambda **_: None)

    def lose_packets_with(self, is_lost: Callable[[int, int, bool], bool]) -> None:
        """Drop each packet that has a STREAM frame for whose stream, offset and FIN bit `is_lost` holds."""
        crypto = self.quic._cryptos[Epoch.ONE_RTT]
        decrypt = crypto.decrypt_packet

        def decrypt_or_drop(*arguments: Any) -> tuple[bytes, bytes, int]:
            header, payload, number = decrypt(*arguments)
            if any(is_lost(*each) for each in _stream_frames(payload)):
                raise CryptoError("the packet is lost")
            return header, payload, number

        crypto.decrypt_packet = decrypt_or_drop  # type: ignore[assignment]

    def packet_with(self, frames: bytes) -> bytes:
        """Return a valid 1-RTT packet with arbitrary QUIC frames."""
        quic = self.quic
        crypto, number = quic._cryptos[Epoch.ONE_RTT], quic._packet_number
        quic._packet_number += 1
        quic._spaces[
            Epoch.ONE_RTT
        ].largest_sent_packet = number  # Otherwise, its acknowledgement is an error.
        header = bytes([0x43 | crypto.key_phase << 2]) + quic._peer_cid.cid + number.to_bytes(4)
        return crypto.encrypt_packet(header, frames, number)

    def datagrams(self, now: float) -> list[bytes]:
        """Handle the timer, and return the datagrams to send."""
        if (due := self.quic.get_timer()) is not None and due <= now:
            self.quic.handle_timer(now)
        return [data for data, _ in self.quic.datagrams_to_send(now)]

    def receive(self, datagram: bytes, now: float) -> None:
        """Process a datagram from the server."""
        self.quic.receive_datagram(datagram, SERVER, now)
        while event := self.quic.next_event():
            match event:
                case HandshakeCompleted():
                    self.is_established = True
                case StreamDataReceived(stream_id=stream):
                    self.responses[stream].raw += event.data
                    self.responses[stream].ended |= event.end_stream
                case StreamReset(stream_id=stream):
                    self.responses[stream].reset = event.error_code
                case StopSendingReceived(stream_id=stream):
                    self.responses[stream].stopped = event.error_code
                case _:
                    pass
