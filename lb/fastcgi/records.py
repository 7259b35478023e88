"""
Encodes and decodes the records of a FastCGI responder's connection (FastCGI Specification 1.0).

Each connection carries one request, so the request ID is always 1.
"""

from typing import Final

from lb.errors import BackendError, ClientError

CONTENT_BYTES_MAX: Final = 0xFFFF  # The content length of a record has 16 bits.
_HEADER_BYTES: Final = 8
_VERSION: Final = 1
_REQUEST_ID: Final = 1

_END_REQUEST: Final = 3
_STDOUT: Final = 6
_STDERR: Final = 7
_END_REQUEST_BYTES: Final = 8
# The values of `protocolStatus` other than FCGI_REQUEST_COMPLETE.
_REFUSALS: Final = {1: "it cannot multiplex", 2: "it is overloaded", 3: "it is not a responder"}

# Without the flag FCGI_KEEP_CONN, the application closes the connection after the response.
_BEGIN_RESPONDER: Final = b"\1\1\0\1\0\x08\0\0" + b"\0\1\0\0\0\0\0\0"
_PARAMS_PREFIX: Final = b"\1\4\0\1"
_STDIN_PREFIX: Final = b"\1\5\0\1"
_END_OF_PARAMS: Final = _PARAMS_PREFIX + b"\0\0\0\0"
END_OF_STDIN: Final = _STDIN_PREFIX + b"\0\0\0\0"
_SHORT_LENGTHS: Final = [bytes([length]) for length in range(128)]


def encode_variable(name: bytes, value: bytes) -> bytes:
    """Return a variable as a name-value pair."""
    return _encode_length(len(name)) + _encode_length(len(value)) + name + value


def encode_request_start(variables: list[bytes]) -> bytes:
    """
    Return the records that precede a request's body, given the results of `encode_variable`.

    No variable is split between two records, because PHP-FPM would reset the connection.

    Raises:
        ClientError: A variable does not fit into one record (431).
    """
    content = b"".join(variables)
    if 0 < len(content) <= CONTENT_BYTES_MAX:
        return _BEGIN_RESPONDER + _encode_record(_PARAMS_PREFIX, content) + _END_OF_PARAMS
    records = [_BEGIN_RESPONDER]
    pairs: list[bytes] = []
    size = 0
    for pair in variables:
        if len(pair) > CONTENT_BYTES_MAX:
            raise ClientError(
                431, "a request header or the URL is too large for FastCGI, which allows 64 KiB"
            )
        if size + len(pair) > CONTENT_BYTES_MAX:
            records.append(_encode_record(_PARAMS_PREFIX, b"".join(pairs)))
            pairs, size = [], 0
        pairs.append(pair)
        size += len(pair)
    if pairs:
        records.append(_encode_record(_PARAMS_PREFIX, b"".join(pairs)))
    records.append(_END_OF_PARAMS)
    return b"".join(records)


def encode_stdin(data: bytes) -> bytes:
    """Return the records for a part of the request body. `END_OF_STDIN` must follow the last part."""
    starts = range(0, len(data), CONTENT_BYTES_MAX)
    return b"".join([_encode_record(_STDIN_PREFIX, data[at : at + CONTENT_BYTES_MAX]) for at in starts])


def _encode_length(length: int) -> bytes:
    return _SHORT_LENGTHS[length] if length < 128 else (length | 0x80000000).to_bytes(4, "big")


def _encode_record(prefix: bytes, content: bytes) -> bytes:
    return b"".join((prefix, (len(content) << 16).to_bytes(4, "big"), content))


class RecordDecoder:
    """
    Splits the bytes that an application sends into its output and its error output.

    Attributes:
        is_ended: END_REQUEST has arrived. Nothing else ends a response, and any later bytes are ignored.
    """

    __slots__ = ("_buffer", "_errors", "is_ended")

    def __init__(self) -> None:
        self._buffer = b""  # an incomplete record, which is smaller than 66 KiB
        self._errors = b""
        self.is_ended = False

    def feed(self, data: bytes) -> bytes:
        """
        Return the output (STDOUT) of the records that `data` completes. Call `take_errors` afterwards.

        Raises:
            BackendError: A record is malformed, or the application has refused the request.
        """
        if self._buffer:
            data = self._buffer + data
        output: list[bytes] = []
        at = 0
        while not self.is_ended and len(data) - at >= _HEADER_BYTES:
            kind = _checked_type(data, at)
            start = at + _HEADER_BYTES
            end = start + (data[at + 4] << 8 | data[at + 5])
            if end + data[at + 6] > len(data):
                break
            if kind == _STDOUT:
                output.append(data[start:end])
            elif kind == _STDERR:
                self._errors += data[start:end]
            else:
                _check_end_request(data[start:end])
                self.is_ended = True
            at = end + data[at + 6]
        self._buffer = b"" if self.is_ended else data[at:]
        return b"".join(output)

    def take_errors(self) -> bytes:
        """Return the error output (STDERR) that has arrived since the last call."""
        errors, self._errors = self._errors, b""
        return errors


def _checked_type(data: bytes, at: int) -> int:
    """Return the type of the record whose header starts at `at`. Raise BackendError if that is invalid."""
    if data[at] != _VERSION:
        if data[at : at + 5] == b"HTTP/":
            raise BackendError('the backend uses HTTP: remove protocol = "fastcgi", or check its port')
        raise BackendError("the backend's response is not FastCGI; check its port")
    kind = data[at + 1]
    if kind not in (_STDOUT, _STDERR, _END_REQUEST):
        raise BackendError(f"the backend sent a FastCGI record of the unexpected type {kind}")
    if data[at + 2] or data[at + 3] != _REQUEST_ID:
        raise BackendError("the backend sent a FastCGI record for another request")
    return kind


def _check_end_request(content: bytes) -> None:
    # The exit status says nothing about the response, and PHP-FPM does not clear the reserved bytes.
    if len(content) != _END_REQUEST_BYTES:
        raise BackendError("the backend sent a malformed FastCGI END_REQUEST record")
    if content[4]:
        reason = _REFUSALS.get(content[4], "the reason is unknown")
        raise BackendError(f"the FastCGI backend refused the request: {reason}")
