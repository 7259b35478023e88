"""
Reads the server name (SNI) from a TLS ClientHello, without taking part in the handshake.

A ClientHello with a post-quantum key share does not fit in one TCP segment, and TLS also allows it
to span several records (RFC 8446 5.1). Only the structure that leads to the name is checked; the
server that completes the handshake validates the rest. With Encrypted Client Hello, the result is
the public outer name.
"""

# Compiled: it runs for new TLS connections.

import re
from typing import Final

HANDSHAKE_RECORD: Final = 22  # The first byte of every TLS connection.
HELLO_BYTES_MAX: Final = 17 * 1024  # Including record headers. Browsers send about 2 KiB.

_TLS_MAJOR_VERSION: Final = 3
_RECORD_HEADER_BYTES: Final = 5
_MESSAGE_HEADER_BYTES: Final = 4
_CLIENT_HELLO: Final = 1
_SESSION_ID_OFFSET: Final = 38  # After the message header, the version and the random value.
_SERVER_NAME_EXTENSION: Final = 0
_HOST_NAME_TYPE: Final = 0
_NAME: Final = re.compile(rb"[!-~]{1,255}")


class ClientHelloError(Exception):
    """The data is not a valid ClientHello. The message gives the reason."""


class ClientHelloTooLargeError(ClientHelloError):
    """The ClientHello exceeds `HELLO_BYTES_MAX`."""


class ClientHelloReader:
    """Reassembles one ClientHello. `data` holds every byte that was fed, for forwarding unchanged."""

    __slots__ = ("_message", "_record_start", "data")

    def __init__(self) -> None:
        self.data = b""
        self._record_start = 0  # The offset in `data` of the first record that is not in `_message`.
        self._message = b""

    def feed(self, data: bytes) -> str | None:
        """
        Add received bytes. Return the server name, "" if there is none, or None if more are needed.

        The name is in lower case and has no trailing dot.

        Raises:
            ClientHelloError: The bytes cannot be the start of a valid ClientHello.
        """
        data = self.data = self.data + data
        while len(data) >= self._record_start + _RECORD_HEADER_BYTES:
            at = self._record_start
            if data[at] != HANDSHAKE_RECORD or data[at + 1] != _TLS_MAJOR_VERSION:
                raise ClientHelloError("the client sent something other than a TLS handshake record")
            start = at + _RECORD_HEADER_BYTES
            end = start + (data[at + 3] << 8 | data[at + 4])
            if end == start:
                raise ClientHelloError("the ClientHello has an empty TLS record")
            _check_size(end)
            if len(data) < end:
                break
            self._record_start = end
            message = self._message = self._message + data[start:end]
            if message[0] != _CLIENT_HELLO:
                raise ClientHelloError("the first TLS handshake message is not a ClientHello")
            if len(message) >= _MESSAGE_HEADER_BYTES:
                size = _MESSAGE_HEADER_BYTES + (message[1] << 16 | message[2] << 8 | message[3])
                _check_size(size)
                if len(message) >= size:
                    return _find_server_name(message, size)
        return None


def _check_size(size: int) -> None:
    if size > HELLO_BYTES_MAX:
        raise ClientHelloTooLargeError(f"the ClientHello is larger than {HELLO_BYTES_MAX} bytes")


def _find_server_name(message: bytes, end: int) -> str:
    """Return the name in the complete ClientHello `message[:end]` (RFC 8446 4.1.2), or ""."""
    at = _skip_vector(message, _SESSION_ID_OFFSET, 1, end)
    at = _skip_vector(message, at, 2, end)  # The cipher suites.
    at = _skip_vector(message, at, 1, end)  # The compression methods.
    if at == end:
        return ""  # Before TLS 1.3, extensions are optional.
    if _skip_vector(message, at, 2, end) != end:
        raise ClientHelloError("the ClientHello has data after its extensions")
    at += 2
    name: str | None = None
    while at < end:
        extension_end = _skip_vector(message, at + 2, 2, end)
        if (message[at] << 8 | message[at + 1]) == _SERVER_NAME_EXTENSION:
            if name is not None:  # The backend might use another name than the one that chose the route.
                raise ClientHelloError("the ClientHello has more than one server name")
            name = _parse_server_name(message, at + 4, extension_end)
        at = extension_end
    return name or ""


def _parse_server_name(message: bytes, at: int, end: int) -> str:
    """Parse a server_name extension, which must list exactly one host name (RFC 6066 3)."""
    name = message[at + 5 : end]
    if (
        _skip_vector(message, at, 2, end) != end
        or _skip_vector(message, at + 3, 2, end) != end
        or message[at + 2] != _HOST_NAME_TYPE
        or _NAME.fullmatch(name) is None
    ):
        raise ClientHelloError("the ClientHello has an invalid server name")
    return name.decode("ascii").lower().removesuffix(".")


def _skip_vector(message: bytes, at: int, length_bytes: int, end: int) -> int:
    """Return the offset after the vector at `at`, whose length prefix has 1 or 2 bytes."""
    after = at + length_bytes
    if after <= end:
        after += message[at] if length_bytes == 1 else message[at] << 8 | message[at + 1]
    if after > end:
        raise ClientHelloError("a field of the ClientHello is truncated")
    return after
