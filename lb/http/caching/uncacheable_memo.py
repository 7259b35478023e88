"""
Remembers why responses were not cacheable, so that similar ones need not be examined again.

The private responses of an application differ in their cookies, dates and validators, but repeat the
few headers that decide cacheability. The memo can only prevent storing a response, never allow it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from lb.http.caching.cache_policy import (
    LIFETIME_AND_SHARING_HEADERS,
    PRESENCE_HEADERS,
    is_tag_or_proxy_only_header,
    unconditional_no_store_reason,
)
from lb.http.long_lived import EVENT_STREAM_HEADERS
from lb.http.message import NAME_CACHED_BYTES_MAX, NAMES_CACHED_MAX, header_values

REASONS_MAX: Final = 64  # Per route.
SIGNATURE_BYTES_MAX: Final = 512

# What a header adds to a signature.
_NOTHING: Final = 1
_NAME: Final = 2
_LINE: Final = 3
_NO_SIGNATURE: Final = 4


class UncacheableMemo:
    """The recent reasons for which one route's responses were not stored."""

    def __init__(self, session_headers: Iterable[bytes]) -> None:
        """`session_headers` names further headers that make a response private."""
        self._presence_headers = PRESENCE_HEADERS | {name.lower() for name in session_headers}
        self._roles: dict[bytes, int] = {}  # by header name, as it was spelled
        self._reasons: dict[bytes, str] = {}

    def signature(self, status: int, lines: bytes, *, personal: bool) -> bytes:
        """
        Return what decides a response's cacheability, apart from its framing and the time.

        The result is b"" if the response has tags or headers that clients must not get, which
        rarely repeat. `personal` means that the request had credentials.
        """
        parts = [b"%d" % (-status if personal else status)]
        for line in lines.split(b"\r\n"):
            name = line.partition(b":")[0]
            role = self._roles.get(name, 0) or self._find_role(name)
            if role == _NO_SIGNATURE:
                return b""
            if role != _NOTHING:
                parts.append(line if role == _LINE else name)
        return b"\r".join(parts)

    def reason(self, signature: bytes) -> str:
        """Return why responses with this signature are not cacheable, or "" if that is not known."""
        return self._reasons.get(signature, "")

    def remember(self, signature: bytes, reason: str, status: int, lines: bytes) -> None:
        """Remember why a response was not cacheable, unless the reason may depend on Date or the time."""
        if not 0 < len(signature) <= SIGNATURE_BYTES_MAX:
            return
        if header_values(lines, b"expires") and not unconditional_no_store_reason(status, lines):
            return
        if len(self._reasons) >= REASONS_MAX:
            self._reasons.clear()
        self._reasons[signature] = reason

    def _find_role(self, name: bytes) -> int:
        lower, role = name.lower(), _NOTHING
        if is_tag_or_proxy_only_header(lower):
            role = _NO_SIGNATURE
        elif lower in LIFETIME_AND_SHARING_HEADERS or lower in EVENT_STREAM_HEADERS:
            role = _LINE
        elif lower in self._presence_headers:
            role = _NAME
        if len(self._roles) >= NAMES_CACHED_MAX:
            self._roles.clear()
        if len(name) <= NAME_CACHED_BYTES_MAX:
            self._roles[name] = role
        return role
