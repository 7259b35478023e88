"""The application's side of FastCGI, written independently of `lb.fastcgi`."""

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass

BEGIN_REQUEST, END_REQUEST, PARAMS, STDIN, STDOUT, STDERR = 1, 3, 4, 5, 6, 7
_HEADER = struct.Struct(">BBHHBx")


def record(kind: int, content: bytes = b"", *, padding: int = 0, request_id: int = 1) -> bytes:
    """Encode one record."""
    return _HEADER.pack(1, kind, request_id, len(content), padding) + content + b"\xff" * padding


def stdout(output: bytes) -> bytes:
    """Encode output of any size."""
    return b"".join(record(STDOUT, output[at : at + 8192]) for at in range(0, len(output), 8192))


END = record(END_REQUEST, b"\0\0\0\0\0abc")  # PHP-FPM does not clear the reserved bytes.


def read_records(read: Callable[[int], bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield the type and content of each record. `read` returns fewer bytes only at the end."""
    while len(header := read(_HEADER.size)) == _HEADER.size:
        _, kind, _, length, padding = _HEADER.unpack(header)
        yield kind, read(length + padding)[:length]


def decode_variables(content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the variables of one record. Like PHP-FPM, fail if one continues in the next record."""
    at = 0
    while at < len(content):
        lengths = []
        for _ in "name", "value":
            size = 1 if content[at] < 128 else 4
            lengths.append(int.from_bytes(content[at : at + size]) & 0x7FFFFFFF)
            at += size
        middle, end = at + lengths[0], at + sum(lengths)
        assert end <= len(content), "a variable is split between records"
        yield content[at:middle], content[middle:end]
        at = end


@dataclass
class ScriptRequest:
    """A request as an application received it. `is_complete` means that its body was terminated."""

    variables: dict[bytes, bytes]
    body: bytes
    is_complete: bool


def read_request(read: Callable[[int], bytes]) -> ScriptRequest:
    """Read a request up to the end of its body or of the connection."""
    variables: dict[bytes, bytes] = {}
    pieces: list[bytes] = []
    for kind, content in read_records(read):
        if kind == PARAMS:
            variables.update(decode_variables(content))
        elif kind == STDIN and not content:
            return ScriptRequest(variables, b"".join(pieces), is_complete=True)
        elif kind == STDIN:
            pieces.append(content)
    return ScriptRequest(variables, b"".join(pieces), is_complete=False)
