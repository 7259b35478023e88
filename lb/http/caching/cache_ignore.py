"""
Removes the cookies and query parameters that a cached route ignores.

They are removed from the forwarded request, and not only from the cache key. A backend therefore
cannot base a response on a value that the cache disregards.
"""

import re
from collections.abc import Iterable
from typing import Final

from lb.http.header_lists import COOKIES_MAX

PARAMETERS_MAX: Final = 256  # Query parameters that are examined. Later ones are never ignored.

_COOKIE_LINE: Final = re.compile(rb"\r\ncookie:([^\r]*)", re.IGNORECASE)


class CookieAndQueryFilter:
    """A set of case-sensitive names without `exceptions`. A pattern that ends in `*` matches by prefix."""

    __slots__ = ("_exact", "_exceptions", "_prefixes")

    def __init__(self, patterns: Iterable[str], exceptions: Iterable[str] = ()) -> None:
        self._exceptions = frozenset(each.encode() for each in exceptions)
        encoded = [each.encode() for each in patterns]
        self._exact = frozenset(encoded)
        self._prefixes = tuple(each[:-1] for each in encoded if each.endswith(b"*"))

    def remove_cookies(self, lines: bytes) -> bytes:
        """
        Return header lines, each preceded by CRLF, without the matching cookies.

        If a cookie is removed, the others are joined in one Cookie header. Only the first
        `COOKIES_MAX` cookies are examined.
        """
        pieces: list[bytes] = _COOKIE_LINE.split(lines)
        if len(pieces) == 1:
            return lines
        remaining = self._unmatched_pairs(b";".join(pieces[1::2]), b";", COOKIES_MAX)
        if remaining is None:
            return lines
        line = b"\r\nCookie: " + b"; ".join(remaining) if remaining else b""
        return pieces[0] + line + b"".join(pieces[2::2])

    def remove_query_params(self, target: bytes) -> bytes:
        """Return a request target without the matching query parameters."""
        path, _, query = target.partition(b"?")
        remaining = self._unmatched_pairs(query, b"&", PARAMETERS_MAX) if query else None
        if remaining is None:
            return target
        return path + b"?" + b"&".join(remaining) if remaining else path

    def _unmatched_pairs(self, text: bytes, separator: bytes, limit: int) -> list[bytes] | None:
        """Return the non-empty `name=value` items that do not match, or None if none matches."""
        remaining: list[bytes] = []
        matched = False
        for index, item in enumerate(text.split(separator, limit)):
            pair = item.strip(b" \t")
            name = pair.partition(b"=")[0].rstrip(b" \t")
            is_listed = name in self._exact or name.startswith(self._prefixes)
            if is_listed and index < limit and name not in self._exceptions:
                matched = True
            elif pair:
                remaining.append(pair)
        return remaining if matched else None
