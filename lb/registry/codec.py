"""
Encodes commands for the log: a format byte followed by JSON, which is compressed if long.

A member that cannot decode a command must stop applying entries. If it skipped the command, its
state would silently diverge from that of the other members.
"""

# Compiled with Raft: every member runs it for each write.

import json
import zlib
from typing import Final

from lb.errors import OperatorError
from lb.registry.commands import Command, command_from_dict, command_to_dict
from lb.support.json_types import JsonDict

JSON: Final = 1
COMPRESSED: Final = 2  # JSON, compressed with zlib.

COMPRESS_MIN_BYTES: Final = 16 << 10
COMMAND_BYTES_MAX = 64 << 20  # Limit on the JSON after decompression.

_ENCODE: Final = json.JSONEncoder(separators=(",", ":")).encode
_DECODE: Final = json.JSONDecoder().decode


class UnknownCommandError(OperatorError):
    """This version cannot decode a log entry, and must not skip it."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"the cluster log holds a command that this version cannot read: {reason}",
            "upgrade this instance to the version that the rest of the cluster runs",
        )


def encode_command(command: Command) -> bytes:
    """Serialise a command as the data of a log entry."""
    text = _ENCODE(command_to_dict(command)).encode()
    if len(text) < COMPRESS_MIN_BYTES:
        return bytes([JSON]) + text
    return bytes([COMPRESSED]) + zlib.compress(text, level=1)


def decode_command(data: bytes) -> Command:
    """Decode a command from this or an older version. Raise `UnknownCommandError` on failure."""
    plain = decode_plain_command(data)
    try:
        return command_from_dict(plain)
    except KeyError as error:
        raise UnknownCommandError(f"a registry change has a missing or unexpected field {error}") from error
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise UnknownCommandError(str(error)) from error


def decode_plain_command(data: bytes) -> JsonDict:
    """Return a command's JSON object, without checking its fields. Raise `UnknownCommandError`."""
    try:
        plain = _DECODE(_extract_json(data).decode())
    except (ValueError, RecursionError) as error:
        raise UnknownCommandError(str(error)) from error
    if not isinstance(plain, dict):
        raise UnknownCommandError("a registry change is not a JSON object")
    return plain


def is_compressed(data: bytes) -> bool:
    """Whether an encoded command is compressed, which means that it is large."""
    return data[:1] == bytes([COMPRESSED])


def decompress(data: bytes, max_bytes: int) -> bytes:
    """
    Decompress zlib data. Raise ValueError if it is invalid, truncated or over `max_bytes` bytes.
    """
    unpacker = zlib.decompressobj()
    try:
        unpacked = unpacker.decompress(data, max_bytes)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if not unpacker.eof or unpacker.unused_data:
        raise ValueError(f"the compressed cluster data is truncated or longer than {max_bytes} bytes")
    return unpacked


def _extract_json(data: bytes) -> bytes:
    tag, body = data[:1], data[1:]
    if tag == bytes([JSON]):
        return body
    if tag != bytes([COMPRESSED]):
        raise UnknownCommandError(f"a registry change has the unsupported format {tag.hex() or '(empty)'}")
    return decompress(body, COMMAND_BYTES_MAX)
