"""Active health checks over HTTP/2: a plain request, or the gRPC health checking protocol."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final

from lb.http2.events import (
    ConnectionClosed,
    DataReceived,
    Event,
    ResponseReceived,
    StreamClosed,
    TrailersReceived,
)
from lb.http2.settings import reason, with_backend

BODY_BYTES_MAX: Final = 64 * 1024  # Reading a response stops at this size.
GRPC_CHECK: Final = b"/grpc.health.v1.Health/Check"
SERVING: Final = b"\x08\x01"  # An encoded HealthCheckResponse with status SERVING.
NO_SUCH_CALL: Final = "12"  # UNIMPLEMENTED
NO_SUCH_SERVICE: Final = "5"  # NOT_FOUND


class ProbeError(Exception):
    """No valid response was received. The message gives the reason."""


@dataclass(slots=True)
class ProbeResponse:
    """The response received so far. `fields` holds both headers and trailers."""

    fields: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    @property
    def status(self) -> int:
        """The HTTP status code, or 0 if no headers have arrived."""
        return int(self.fields.get(":status", "0"))

    def take(self, event: Event) -> bool:
        """Process an event. Return True if the response has ended; raise ProbeError on error."""
        if isinstance(event, ResponseReceived | TrailersReceived):
            for name, value in event.headers:
                self.fields[name.decode("latin-1")] = value.decode("latin-1")
        elif isinstance(event, DataReceived):
            self.body += event.data
        elif isinstance(event, ConnectionClosed | StreamClosed):
            if event.why:
                raise ProbeError(f"invalid HTTP/2 response: {event.why}")
            if event.error_code and not self.status:
                raise ProbeError(f"the backend refused the request: {reason(event.error_code)}")
            return True
        return False


async def ask(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    fields: list[tuple[bytes, bytes]],
    body: bytes | None = None,
) -> ProbeResponse:
    """Send one request on a new connection and read the response. May raise ProbeError."""
    engine = with_backend()
    stream = engine.send_request(fields, end_stream=body is None)
    if body is not None:
        engine.send_data(stream, body, end_stream=True)
    writer.write(engine.data_to_send())
    answer = ProbeResponse()
    while len(answer.body) < BODY_BYTES_MAX:
        data = await reader.read(BODY_BYTES_MAX)
        if not data:
            raise ProbeError("the backend closed the connection without a response")
        if data.startswith(b"HTTP/1"):
            raise ProbeError("the backend uses HTTP/1.1: remove the upstream's `protocol` setting")
        engine.receive_data(data)
        writer.write(engine.data_to_send())
        if any(answer.take(event) for event in engine.events()):
            break
        await writer.drain()  # Otherwise replies pile up for a backend that does not read.
    return answer


def grpc_question(service: str) -> bytes:
    """Encode a gRPC HealthCheckRequest for `service`, or for the whole server if it is empty."""
    name = service.encode()
    size = len(name)
    length = bytes([size]) if size < 128 else bytes([size & 127 | 128, size >> 7])
    message = b"\x0a" + length + name if name else b""
    return b"\0" + len(message).to_bytes(4, "big") + message


def grpc_trouble(answer: ProbeResponse) -> str:
    """Return why a gRPC health check failed, or "" if the service is serving."""
    if answer.status != 200:
        return f"status {answer.status}: the backend may not be a gRPC server"
    match answer.fields.get("grpc-status"):
        case "0":
            return "" if answer.body[5:] == SERVING else "the gRPC health status is not SERVING"
        case code if code == NO_SUCH_CALL:
            return 'the backend has no gRPC health service: set health.type = "tcp"'
        case code if code == NO_SUCH_SERVICE:
            return "the backend does not know this gRPC service"
        case code:
            return f"grpc-status {code}: {answer.fields.get('grpc-message', '')}"
