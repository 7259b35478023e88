"""
gRPC request detection, and gRPC statuses for responses that the proxy generates.

gRPC clients only read `grpc-status`. They report a response without it as a generic error, which
hides causes such as an overloaded upstream.
"""

from dataclasses import replace
from typing import Final
from urllib.parse import quote

from lb.http.local_reply import reply_body
from lb.http.message import RequestHead, header_values
from lb.http.reply import Reply
from lb.http2.translate import Fields

CONTENT_TYPE: Final = b"application/grpc"  # A suffix such as `+proto` may follow.
HEALTH_CHECK: Final = b"/grpc.health.v1.Health/Check"
HEALTH_WATCH: Final = b"/grpc.health.v1.Health/Watch"
EMPTY_MESSAGE: Final = b"\0\0\0\0\0"  # As a HealthCheckRequest, it asks about the whole server.
SERVING: Final = b"\x08\x01"  # An encoded HealthCheckResponse with status SERVING.
UNKNOWN: Final = 2
UNAVAILABLE: Final = 14
_CODES: Final = {b"%d" % code: code for code in range(17)}
# Follows gRPC's HTTP-to-gRPC status mapping, with more specific codes for exceeded limits.
_STATUSES: Final = {
    400: 13,  # INTERNAL
    401: 16,  # UNAUTHENTICATED
    403: 7,  # PERMISSION_DENIED
    404: 12,  # UNIMPLEMENTED
    405: 12,
    408: 4,  # DEADLINE_EXCEEDED
    413: 8,  # RESOURCE_EXHAUSTED
    429: UNAVAILABLE,
    431: 8,
    502: UNAVAILABLE,
    503: UNAVAILABLE,
    504: UNAVAILABLE,
}


def may_be_streaming_rpc(block: bytes) -> bool:
    """
    Whether a request's headers indicate a streaming protocol (gRPC or Connect).

    The client of such a request may wait for a response before it sends more of the body, or stay
    idle for a long time.
    """
    return b"application/grpc" in block or b"application/connect+" in block


def is_grpc(head: RequestHead | None) -> bool:
    """Whether a request has a gRPC Content-Type."""
    return head is not None and any(
        value.lower().startswith(CONTENT_TYPE) for value in header_values(head.fields.block, b"content-type")
    )


def parse_status(value: bytes) -> int:
    """Return the code in a `grpc-status` value. As for a gRPC client, an invalid one is UNKNOWN."""
    return _CODES.get(value, UNKNOWN)


def says_serving(body: bytes) -> bool:
    """Whether the response body of a health call has the status SERVING."""
    return body[len(EMPTY_MESSAGE) :] == SERVING


def status_of_proxy_error(http_status: int) -> int:
    """Return the gRPC status of a call that the proxy has ended itself. 200 means an aborted response."""
    return UNAVAILABLE if http_status == 200 else _STATUSES.get(http_status, UNKNOWN)


def grpc_status_fields(reply: Reply) -> Fields:
    """Return the `grpc-status` and `grpc-message` fields for a proxy-generated response."""
    message = quote(reply_body(replace(reply, body=None)).strip(), safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~")
    return [
        (b"grpc-status", b"%d" % status_of_proxy_error(reply.status)),
        (b"grpc-message", message.encode()),
    ]


def abort_message(outcome: str) -> bytes:
    """Return the `grpc-message` of a call that ends with `outcome` after its response has begun."""
    if outcome == "stream_age":
        return b"the call has reached stream_age_max"
    return b"the response was truncated"
