"""
Responses that the proxy generates itself.

An error response has a `Proxy-Status` header (RFC 9209) with the registered error type. Its
`details` parameter gives the reason and the relevant setting, so that the operator can see which
limit was reached.
"""

from http import HTTPStatus
from typing import Final

from lb.http.message import RequestHead, header_values
from lb.http.reply import Reply
from lb.model import NO_RESPONSE

REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
_STATUS_LINES: Final = {status: b"HTTP/1.1 %d %b" % (status, reason) for status, reason in REASONS.items()}
RETRY_AFTER_S: Final = 1  # Unless an outage has lasted longer; see `retry_after`.
RETRY_AFTER_STATUSES: Final = (502, 503, 504)
BODILESS: Final = frozenset({204, 304})  # RFC 9110 15.3.5, 15.4.5
_CONTROLS_TO_QUESTION_MARKS: Final = bytes([octet if 0x20 <= octet <= 0x7E else 0x3F for octet in range(256)])

# Proxy error types (RFC 9209 2.3), keyed by the access log's `outcome`.
PROXY_ERRORS: Final = {
    "backend_refused": "connection_refused",
    "backend_connect_timeout": "connection_timeout",
    "backend_dns": "dns_error",
    "backend_reset": "connection_terminated",
    "backend_closed": "connection_terminated",
    "backend_reset_stream": "connection_terminated",
    "backend_timeout": "http_response_timeout",
    "backend_bad_response": "http_protocol_error",
    "backend_unprocessed": "connection_limit_reached",
    "no_backend": "destination_unavailable",
    "maintenance": "destination_unavailable",
    "queue_timeout": "connection_limit_reached",
    "resource_limited": "connection_limit_reached",
    "rate_limited": "http_request_denied",
    "overloaded": "proxy_internal_error",
    "too_large": "http_request_error",
    "client_error": "http_request_error",
    "client_limited": "connection_limit_reached",
    "client_slow": "http_request_error",
    "client_timeout": "http_request_error",
    "denied": "http_request_denied",
    "plugin_error": "proxy_internal_error",
    "no_route": "http_request_denied",
    "shutdown": "proxy_internal_error",
    "loop": "proxy_loop_detected",
    "internal_error": "proxy_internal_error",
}

NO_BACKEND: Final = Reply(503, "no_backend", "no backend is available")
QUEUE_FULL: Final = Reply(503, "resource_limited", "the queue of requests waiting for a backend is full")


def would_stop_event_source(reply: Reply, head: RequestHead) -> bool:
    """
    Whether sending this error would permanently stop a browser's EventSource.

    An EventSource reconnects after a closed or refused connection, but never after a status other
    than 200.
    """
    return (
        reply.status in (502, 503, 504)
        and reply.outcome != "ok"
        and head.method == b"GET"
        and b"text/event-stream" in head.fields.block  # This is much cheaper than finding the header.
        and header_values(head.fields.block, b"accept") == [b"text/event-stream"]
    )


def render_head(reply: Reply, body_size: int, name: bytes, date: bytes) -> bytes:
    """
    Serialise the status line and all headers except Connection, without a final line break.

    `name` identifies this instance in Proxy-Status.
    """
    status, outcome, headers = reply.status, reply.outcome, reply.headers
    given = {key.lower() for key, _ in headers}
    lines = [_STATUS_LINES.get(status) or b"HTTP/1.1 %d Unknown" % status]
    if "date" not in given:
        lines.append(b"Date: " + date)
    for key, value in headers:
        lines.append(f"{key}: {value}".encode("latin-1"))
    if outcome != "ok":
        error = PROXY_ERRORS.get(outcome, "proxy_internal_error").encode()
        details = b'; details="%b"' % _escape_detail(reply) if reply.detail else b""
        lines.append(b"Proxy-Status: %b; error=%b%b" % (name, error, details))
    if status >= 400 and outcome != "ok" and "cache-control" not in given:
        lines.append(b"Cache-Control: no-store")  # Caches may otherwise store a 404 indefinitely.
    if status in RETRY_AFTER_STATUSES and "retry-after" not in given:
        lines.append(b"Retry-After: %d" % RETRY_AFTER_S)
    if body_size and "content-type" not in given:
        lines.append(b"Content-Type: text/plain; charset=utf-8")
    if status not in BODILESS:
        lines.append(b"Content-Length: %d" % body_size)
    return b"\r\n".join(lines)


def finish_message(head: bytes, body: bytes, *, close: bool) -> bytes:
    """Return a complete response, given the result of `render_head`."""
    return b"".join([head, b"\r\nConnection: close\r\n\r\n" if close else b"\r\n\r\n", body])


def has_body(reply: Reply, method: bytes) -> bool:
    """Whether the response is sent with its body (RFC 9110 9.3.2, 15.3.5, 15.4.5)."""
    status = reply.status
    return method != b"HEAD" and status not in BODILESS and status != NO_RESPONSE


def reply_body(reply: Reply) -> bytes:
    """Return the body of `reply`. The default is its status, reason phrase and detail."""
    body = reply.body
    if body is not None:
        return body if isinstance(body, bytes) else body.encode()
    text = b"%d %b" % (reply.status, REASONS.get(reply.status, b"Unknown"))
    return text + (b": " + reply.detail.encode() if reply.detail else b"") + b"\n"


def _escape_detail(reply: Reply) -> bytes:
    """Escape the detail for use inside a Structured Field string (RFC 8941 3.3.3)."""
    plain = reply.detail.encode("ascii", "replace")
    return plain.translate(_CONTROLS_TO_QUESTION_MARKS).replace(b"\\", b"\\\\").replace(b'"', b'\\"')
