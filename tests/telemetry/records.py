"""Sample access log records."""

from typing import Any

from lb.telemetry.request_record import Record

HEAD = (
    b"GET /a?b=c HTTP/1.1\r\nHost: example.com\r\nUser-Agent:  curl/8 \r\n"
    b"Referer: http://x/y?token=1\r\nX-Note: one\r\nx-note: two\r\n\r\n"
)


def record(**changes: Any) -> Record:
    """Return a typical record with the given changes."""
    made = Record()
    fields: dict[str, Any] = {
        "ended": 1764000000.1239,
        "seconds": 0.0123456,
        "end": "ok",
        "request_id": b"5f1c9d",
        "client_address": "192.0.2.7",
        "user": b"",
        "scheme": b"http",
        "tls_version": "",
        "method": b"GET",
        "host": b"example.com",
        "target": b"/a?b=c",
        "minor": 1,
        "raw_headers": HEAD,
        "bytes_in": 3,
        "listener_name": "web",
        "site_name": "",
        "route_name": "api",
        "upstream_name": "app",
        "backend_key": "10.0.0.4:80",
        "tries": [("10.0.0.4:80", 0.011, "ok", "")],
        "backend_error": "",
        "failover": "",
        "reused": True,
        "connect_s": None,
        "first_byte_s": 0.01,
        "delays": None,
        "status": 200,
        "grpc_status": 0,
        "has_failed": False,
        "response_headers": b"",
        "plugin": "",
        "cache": "",
        "bytes_out": 1024,
        "body_out": 900,
    }
    for name, value in (fields | changes).items():
        setattr(made, name, value)
    return made
