"""Active health checks over HTTP/2: a plain request, or the gRPC health checking protocol."""

from dataclasses import field
from typing import Final

from lb.health.connection import ProbeConnection, ProbeError
from lb.http2.events import (
    ConnectionClosed,
    DataReceived,
    Event,
    ResponseReceived,
    StreamClosed,
    TrailersReceived,
)
from lb.http2.fields import as_pairs
from lb.http2.grpc import says_serving
from lb.http2.settings import error_code_label, new_upstream_connection
from lb.support.fast_dataclass import dataclass

BODY_BYTES_MAX: Final = 64 * 1024  # Reading a response stops at this size.
GRPC_UNIMPLEMENTED: Final = "12"  # UNIMPLEMENTED
GRPC_NOT_FOUND: Final = "5"  # NOT_FOUND


class Http1BackendError(ProbeError):
    """The backend answered in HTTP/1."""


@dataclass(slots=True)
class ProbeResponse:
    """The response received so far. `headers` holds both headers and trailers."""

    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    @property
    def status(self) -> int:
        """The HTTP status code, or 0 if no headers have arrived."""
        return int(self.headers.get(":status", "0"))

    def handle_event(self, event: Event) -> bool:
        """Process an event. Return True if the response has ended; raise ProbeError on error."""
        if isinstance(event, ResponseReceived | TrailersReceived):
            for name, value in as_pairs(event.headers):
                self.headers[name.decode("latin-1")] = value.decode("latin-1")
        elif isinstance(event, DataReceived):
            self.body += event.data
        elif isinstance(event, ConnectionClosed | StreamClosed):
            if event.reason:
                raise ProbeError(f"invalid HTTP/2 response: {event.reason}")
            if event.error_code and not self.status:
                raise ProbeError(f"the backend refused the request: {error_code_label(event.error_code)}")
            return True
        return False


async def send_request(
    connection: ProbeConnection, headers: list[tuple[bytes, bytes]], body: bytes | None = None
) -> ProbeResponse:
    """Send one request on a new connection and read the response. May raise ProbeError."""
    engine = new_upstream_connection()
    stream = engine.send_request(headers, end_stream=body is None)
    if body is not None:
        engine.send_data(stream, body, end_stream=True)
    await connection.send(engine.data_to_send())
    response = ProbeResponse()
    while len(response.body) < BODY_BYTES_MAX:
        data = await connection.receive()
        if not data:
            raise ProbeError("the backend closed the connection without a response")
        if data.startswith(b"HTTP/1"):
            raise Http1BackendError("the backend uses HTTP/1.1")
        engine.receive_data(data)
        await connection.send(engine.data_to_send())
        if any(response.handle_event(event) for event in engine.events()):
            break
    return response


def encode_grpc_check(service: str) -> bytes:
    """Encode a gRPC HealthCheckRequest for `service`, or for the whole server if it is empty."""
    name = service.encode()
    size = len(name)
    length = bytes([size]) if size < 128 else bytes([size & 127 | 128, size >> 7])
    message = b"\x0a" + length + name if name else b""
    return b"\0" + len(message).to_bytes(4, "big") + message


def grpc_health_failure_reason(response: ProbeResponse) -> str:
    """Return why a gRPC health check failed, or "" if the service is serving."""
    if response.status != 200:
        return f"status {response.status}: the backend may not be a gRPC server"
    match response.headers.get("grpc-status"):
        case "0":
            return "" if says_serving(response.body) else "the gRPC health status is not SERVING"
        case code if code == GRPC_UNIMPLEMENTED:
            return 'the backend has no gRPC health service: set health.type = "tcp"'
        case code if code == GRPC_NOT_FOUND:
            return "the backend does not know this gRPC service"
        case code:
            return f"grpc-status {code}: {response.headers.get('grpc-message', '')}"
