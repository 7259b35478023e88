"""
The messages that PostgreSQL clients send before, or instead of, a TLS ClientHello.

Each starts with its length and a request code, of four bytes each.

https://www.postgresql.org/docs/current/protocol-message-formats.html
"""

from typing import Final

SSL_REQUEST: Final = b"\x00\x00\x00\x08\x04\xd2\x16\x2f"
GSS_REQUEST: Final = b"\x00\x00\x00\x08\x04\xd2\x16\x30"
ACCEPTED: Final = b"S"  # The server's reply if the client may start a TLS handshake.
DECLINED: Final = b"N"
CANCEL_BYTES_MIN: Final = 16
CANCEL_BYTES_MAX: Final = 12 + 256  # Since protocol 3.2, the secret key has up to 256 bytes.
_CANCEL_CODE: Final = b"\x04\xd2\x16\x2e"


def may_be_incomplete_request(data: bytes) -> bool:
    """Whether more bytes could make `data` one of these messages."""
    if len(data) < len(SSL_REQUEST):
        return b"\x00\x00".startswith(data[:2])
    return len(data) < _cancel_request_size(data)


def is_cancel_request(data: bytes) -> bool:
    """Whether `data` is exactly one CancelRequest, which many clients send without TLS in any `sslmode`."""
    return 0 < _cancel_request_size(data) == len(data)


def _cancel_request_size(data: bytes) -> int:
    """Return the length of the CancelRequest that `data` starts with, or 0 if there is none."""
    size = int.from_bytes(data[:4], "big")
    return size if data[4:8] == _CANCEL_CODE and CANCEL_BYTES_MIN <= size <= CANCEL_BYTES_MAX else 0
