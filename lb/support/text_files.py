"""Turns the bytes of the files that operators write into text."""

import io
from collections.abc import Iterator
from typing import Final

ENCODING: Final = "utf-8-sig"  # UTF-8, without the byte order mark that Windows programs write.
NOT_UTF8: Final = "the file is not UTF-8 text; save it as UTF-8"


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Return a file's text. With the default `errors`, raise UnicodeDecodeError unless it is UTF-8."""
    return content.decode(ENCODING, errors)


def decode_lines(content: bytes, errors: str = "replace") -> Iterator[str]:
    """Return the lines of a file that may be large, or whose comments may have another encoding."""
    return io.TextIOWrapper(io.BytesIO(content), ENCODING, errors)


def is_garbled(line: str) -> bool:
    """Whether the error about an invalid line should blame another encoding, such as UTF-16."""
    return "\0" in line or "\ufffd" in line


def is_blank(content: bytes) -> bool:
    """Whether a file has nothing but white space. A failed command leaves this, unlike a comment."""
    return not any(map(str.strip, decode_lines(content)))
