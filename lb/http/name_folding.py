"""
Finds the spellings of a header, cookie or query parameter name that backends treat as one name.

Backends ignore case, do not distinguish some punctuation, or read `name[key]` as part of `name`.
Code that protects a backend must therefore compare folded names. The fold is the union of these
habits, so a match means only that some backend could read the two names as the same.

Clients choose the names, so the work is linear in their length, and no Python code runs per name.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import compress
from operator import itemgetter
from typing import Final

from lb.http.header_policy import punctuation_to_dashes
from lb.http.paths import percent_decode_lines

NAMES_CACHED_MAX: Final = 4096  # Folded names. They come from the config.

_FOLDING: Final = bytes(
    byte if byte in b"\r\n:" or byte > 127 else punctuation_to_dashes(bytes([byte]).lower())[0]
    for byte in range(256)
)
_TRAILING_DASHES: Final = re.compile(rb"(?<!-)-++(?=\n)")
_HEADER: Final = re.compile(rb"\n([^:\r]*+):[ \t]*+([^\r]*+)")
_COOKIE: Final = re.compile(rb";[ \t=]*+([^;=]*+)=?[ \t]*+([^;]*+)")
_PARAMETER: Final = re.compile(rb"&([^&=]*+)=?([^&]*+)")
# Older parsers also separate cookies with a comma or a space, and query parameters with a semicolon.
_EMBEDDED_COOKIE: Final = re.compile(rb'(?<![;," \t])[," \t]++([^;,=" \t]++)[ \t]*+=[ \t]*+([^;, \t]*+)')
_EMBEDDED_PARAMETER: Final = re.compile(rb";([^&;=]*+)=?([^&;]*+)")


def fold_names(text: bytes) -> bytes:
    """Fold ASCII case and punctuation. The length, line breaks and colons do not change."""
    return text.translate(_FOLDING)


class FoldedFields:
    """The headers, cookies or query parameters of a request, looked up by folded name."""

    __slots__ = ("_by_depth", "_lines", "_values")

    def __init__(self, pairs: list[tuple[bytes, bytes]]) -> None:
        names = map(itemgetter(0), pairs)
        self._values: list[bytes] = list(map(itemgetter(1), pairs))
        self._lines = percent_decode_lines(b"\n".join((b"", *names)).replace(b"+", b" "))
        self._by_depth: dict[int, tuple[list[bytes], set[bytes]]] = {}

    @staticmethod
    def of_headers(block: bytes) -> FoldedFields:
        """Return the headers in `block`, in which CRLF precedes each line."""
        return FoldedFields(_HEADER.findall(block))

    @staticmethod
    def of_cookies(header: bytes) -> FoldedFields:
        """Return the cookies in the value of a Cookie header."""
        text = b";" + header
        return FoldedFields(_COOKIE.findall(text) + _EMBEDDED_COOKIE.findall(text))

    @staticmethod
    def of_query(query: bytes) -> FoldedFields:
        """Return the parameters of a query string, which has no leading `?`."""
        return FoldedFields(_PARAMETER.findall(b"&" + query) + _EMBEDDED_PARAMETER.findall(query))

    def values(self, name: bytes) -> list[bytes]:
        """Return the undecoded values of all fields that a backend could read as `name`."""
        wanted, depth = _fold_configured_name(name)
        if depth not in self._by_depth:
            folded = _fold_lines(self._lines, depth)
            self._by_depth[depth] = folded, set(folded)
        names, distinct = self._by_depth[depth]
        return list(compress(self._values, map(wanted.__eq__, names))) if wanted in distinct else []


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _fold_configured_name(name: bytes) -> tuple[bytes, int]:
    """Return the folded name, and the number of its subscripts: one for `user[role]`, none for `ids[]`."""
    depth = name.removesuffix(b"[]").count(b"]")
    return _fold_lines(b"\n" + name, depth)[0], depth


def _fold_lines(lines: bytes, depth: int) -> list[bytes]:
    """Fold names that each follow a line feed, ignoring the subscripts after the first `depth`."""
    if not lines.isascii():  # Some letters equal an ASCII letter only in upper case.
        lines = lines.decode(errors="replace").upper().lower().encode()
    names = b"\n".join([*_significant_part(depth).findall(lines), b""])
    return _TRAILING_DASHES.sub(b"", fold_names(names.replace(b"]", b""))).split(b"\n")[:-1]


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _significant_part(depth: int) -> re.Pattern[bytes]:
    """Match a name without leading filler, and up to a NUL. An unclosed bracket is not a subscript."""
    subscripts = rb"(?:\[[^\]\0\n]*+\]){0,%d}+" % depth
    unclosed = rb"(?:\[[^\]\0\n]*+(?!\]))?"
    return re.compile(rb"\n[ \t,\[\]]*+([^\[\0\n]*+%b%b)" % (subscripts, unclosed))
