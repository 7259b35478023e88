"""
Finds the spellings of a header, cookie or query parameter name that backends treat as one name.

Backends ignore case, do not distinguish some punctuation, or read `name[key]` as part of `name`.
Code that protects a backend must therefore compare folded names. The fold is the union of these
habits, so a match means only that some backend could read the two names as the same.

Clients choose the names, so the work is linear in their length, and no Python code runs per name.
"""

import re
from functools import lru_cache
from itertools import compress
from operator import itemgetter
from typing import Final

from lb.http.header_policy import punctuation_to_dashes
from lb.http.paths import percent_decode_lines
from lb.http.work_budget import STEP_WORK, charge

NAMES_CACHED_MAX: Final = 4096  # Folded names. They come from the config.
SEARCHES_MAX: Final = 4  # Names that are searched for in the whole text before it is split anyway.
_FIELD_WORK: Final = 300  # For each separator, in the unit of `work_budget`.

_FOLDING: Final = bytes(
    byte if byte in b"\r\n:" or byte > 127 else punctuation_to_dashes(bytes([byte]).lower())[0]
    for byte in range(256)
)
_TRAILING_DASHES: Final = re.compile(rb"(?<!-)-++(?=\n)")
_HEADER: Final = re.compile(rb"\n([^:\r\n]*+):[ \t]*+([^\r]*+)")
_COOKIE: Final = re.compile(rb";[ \t=]*+([^;=]*+)=?[ \t]*+([^;]*+)")
_PARAMETER: Final = re.compile(rb"&([^&=]*+)=?([^&]*+)")
# Older parsers also separate cookies with a comma or a space, and query parameters with a semicolon.
_EMBEDDED_COOKIE: Final = re.compile(
    rb'[," \t](?<![;," \t].)[," \t]*+([^;,=" \t]++)[ \t]*+=[ \t]*+([^;, \t]*+)'
)
_EMBEDDED_PARAMETER: Final = re.compile(rb";([^&;=]*+)=?([^&;]*+)")


def fold_names(text: bytes) -> bytes:
    """Fold ASCII case and punctuation. The length, line breaks and colons do not change."""
    return text.translate(_FOLDING)


class FoldedFields:
    """The headers, cookies or query parameters of a request, looked up by folded name."""

    __slots__ = ("_by_depth", "_folded_text", "_patterns", "_searches", "_text")

    def __init__(self, text: bytes, patterns: tuple[re.Pattern[bytes], ...]) -> None:
        charge(STEP_WORK + 3 * len(text))
        self._text = text
        self._patterns = patterns  # Each match has a name and a value.
        self._folded_text = _fold_text(_decode_names(text))
        self._searches = 0
        self._by_depth: dict[int, tuple[list[bytes], set[bytes], list[bytes]]] = {}

    @staticmethod
    def of_headers(block: bytes) -> FoldedFields:
        """Return the headers in `block`, in which CRLF precedes each line."""
        return FoldedFields(block, (_HEADER,))

    @staticmethod
    def of_cookies(header: bytes) -> FoldedFields:
        """Return the cookies in the value of a Cookie header."""
        return FoldedFields(b";" + header, (_COOKIE, _EMBEDDED_COOKIE))

    @staticmethod
    def of_query(query: bytes) -> FoldedFields:
        """Return the parameters of a query string, which has no leading `?`."""
        return FoldedFields(b"&" + query, (_PARAMETER, _EMBEDDED_PARAMETER))

    def values(self, name: bytes) -> list[bytes]:
        """Return the undecoded values of all fields that a backend could read as `name`."""
        wanted, depth = _fold_configured_name(name)
        if depth not in self._by_depth:
            # Most requests do not contain the name anywhere, so they need not be split into fields.
            if self._searches < SEARCHES_MAX and wanted not in self._folded_text:
                self._searches += 1
                return []
            self._by_depth[depth] = self._split(depth)
        names, distinct, values = self._by_depth[depth]
        return list(compress(values, map(wanted.__eq__, names))) if wanted in distinct else []

    def _split(self, depth: int) -> tuple[list[bytes], set[bytes], list[bytes]]:
        """Return the folded names, the same as a set, and the values."""
        text = self._text
        # Only headers have line feeds. Cookies and queries begin with their main separator.
        fields = text.count(b"\n") or text.count(text[:1]) + max(text.count(b"="), text.count(b";"))
        charge(12 * len(text) + _FIELD_WORK * fields)
        pairs: list[tuple[bytes, bytes]] = []
        for pattern in self._patterns:
            pairs += pattern.findall(text)
        names = _fold_lines(_decode_names(b"\n".join([b"", *map(itemgetter(0), pairs)])), depth)
        return names, set(names), list(map(itemgetter(1), pairs))


def _decode_names(text: bytes) -> bytes:
    return percent_decode_lines(text.replace(b"+", b" "))


def _fold_text(text: bytes) -> bytes:
    """Fold each character. `a[b][c]` becomes `a-b-c`, like `a.b.c`."""
    if not text.isascii():  # Some letters equal an ASCII letter only in upper case.
        text = text.decode(errors="replace").upper().lower().encode()
    return fold_names(text.replace(b"]", b""))


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _fold_configured_name(name: bytes) -> tuple[bytes, int]:
    """Return the folded name, and the number of its subscripts: one for `user[role]`, none for `ids[]`."""
    depth = name.removesuffix(b"[]").count(b"]")
    return _fold_lines(b"\n" + name, depth)[0], depth


def _fold_lines(lines: bytes, depth: int) -> list[bytes]:
    """Fold names that each follow a line feed, ignoring the subscripts after the first `depth`."""
    names = b"\n".join([*_significant_part(depth).findall(lines), b""])
    return _TRAILING_DASHES.sub(b"", _fold_text(names)).split(b"\n")[:-1]


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _significant_part(depth: int) -> re.Pattern[bytes]:
    """Match a name without leading filler, and up to a NUL. An unclosed bracket is not a subscript."""
    subscripts = rb"(?:\[[^\]\0\n]*+\]){0,%d}+" % depth
    unclosed = rb"(?:\[[^\]\0\n]*+(?!\]))?"
    return re.compile(rb"\n[ \t,\[\]]*+([^\[\0\n]*+%b%b)" % (subscripts, unclosed))
