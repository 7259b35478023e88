"""
Encodes commands for the log: a format byte followed by JSON, which is compressed if long.

A member that cannot decode a command must stop applying entries. If it skipped the command, its
state would silently diverge from that of the other members.
"""

from __future__ import annotations

import json
import zlib
from typing import Final

from lb.errors import OperatorError
from lb.registry.commands import Command, command_from_plain, command_to_plain

JSON: Final = 1
PACKED: Final = 2  # JSON, compressed with zlib.

PACK_FROM_BYTES: Final = 16 << 10
COMMAND_BYTES_MAX = 64 << 20  # Limit on the JSON after decompression.

_ENCODE: Final = json.JSONEncoder(separators=(",", ":")).encode
_DECODE: Final = json.JSONDecoder().decode


class UnknownCommandError(OperatorError):
    """This version cannot decode a log entry, and must not skip it."""

    def __init__(self, why: str) -> None:
        super().__init__(
            f"the cluster log holds a command that this version cannot read: {why}",
            "upgrade this instance to the version that the rest of the cluster runs",
        )


def encode_command(command: Command) -> bytes:
    """Serialise a command as the data of a log entry."""
    text = _ENCODE(command_to_plain(command)).encode()
    if len(text) < PACK_FROM_BYTES:
        return bytes([JSON]) + text
    return bytes([PACKED]) + zlib.compress(text, level=1)


def decode_command(data: bytes) -> Command:
    """Decode a command from this or an older version. Raise `UnknownCommandError` on failure."""
    try:
        return command_from_plain(_DECODE(_text_of(data).decode()))
    except KeyError as error:
        raise UnknownCommandError(
            f"a cluster state change has a missing or unexpected field {error}"
        ) from error
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise UnknownCommandError(str(error)) from error


def unpack(data: bytes, most: int) -> bytes:
    """Decompress zlib data. Raise ValueError if it is invalid, truncated or over `most` bytes."""
    unpacker = zlib.decompressobj()
    try:
        unpacked = unpacker.decompress(data, most)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if not unpacker.eof or unpacker.unused_data:
        raise ValueError(f"the compressed cluster data is truncated or longer than {most} bytes")
    return unpacked


def _text_of(data: bytes) -> bytes:
    form, body = data[:1], data[1:]
    if form == bytes([JSON]):
        return body
    if form != bytes([PACKED]):
        raise UnknownCommandError(
            f"a cluster state change has the unsupported format {form.hex() or '(empty)'}"
        )
    return unpack(body, COMMAND_BYTES_MAX)
