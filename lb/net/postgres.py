"""
The messages that PostgreSQL clients send before, or instead of, a TLS ClientHello.

Each starts with its length and a request code, of four bytes each.

https://www.postgresql.org/docs/current/protocol-message-formats.html
"""

from __future__ import annotations

from typing import Final

SSL_REQUEST: Final = b"\x00\x00\x00\x08\x04\xd2\x16\x2f"
GSS_REQUEST: Final = b"\x00\x00\x00\x08\x04\xd2\x16\x30"
ACCEPTED: Final = b"S"  # The server's reply if the client may start a TLS handshake.
DECLINED: Final = b"N"
_CANCEL_CODE: Final = b"\x04\xd2\x16\x2e"


def may_be_incomplete_request(data: bytes) -> bool:
    """Whether `data` is too short to tell if it is one of these messages."""
    return len(data) < len(SSL_REQUEST) and b"\x00\x00".startswith(data[:2])


def is_cancel_request(data: bytes) -> bool:
    """Whether `data` starts a CancelRequest, which many clients send without TLS in any `sslmode`."""
    return data[:2] == b"\x00\x00" and data[4:8] == _CANCEL_CODE
