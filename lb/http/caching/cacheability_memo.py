"""
Remembers whether responses were cacheable, so that similar ones need not be examined again.

The responses of an application differ in their cookies, dates and validators, but repeat the few headers
that decide cacheability. Those make up a response's signature. A header that the policy reads, but that
the signature lacks, could get a private response stored, so a test compares the two sets.
"""

from collections.abc import Iterable
from typing import Final

from lb.http.caching.cache_policy import (
    LIFETIME_AND_SHARING_HEADERS,
    PRESENCE_HEADERS,
    Freshness,
    has_fixed_lifetime,
    is_tag_or_proxy_only_header,
    unconditional_no_store_reason,
)
from lb.http.caching.no_cache_reason import NoCacheReason
from lb.http.long_lived import EVENT_STREAM_HEADERS
from lb.http.message import header_values, memoise_by_name
from lb.support.memo import memoise

REASONS_MAX: Final = 64  # Per route.
LIFETIMES_MAX: Final = 64  # Per route.
SIGNATURE_BYTES_MAX: Final = 512

# What a header adds to a signature.
_NOTHING: Final = 1
_NAME: Final = 2
_LINE: Final = 3
_NO_SIGNATURE: Final = 4


class _Header:
    """A header name. `start` is the start of its lines, and `role` is what they add to a signature."""

    __slots__ = ("role", "start")

    def __init__(self, name: bytes, role: int) -> None:
        self.start = name + b":"
        self.role = role


class CacheabilityMemo:
    """The recent verdicts on one route's responses: why they were not stored, or for how long."""

    def __init__(self, session_headers: Iterable[bytes]) -> None:
        """`session_headers` names further headers that make a response private."""
        self._presence_headers = PRESENCE_HEADERS | {name.lower() for name in session_headers}
        self._headers: dict[bytes, _Header] = {}  # by name, as it was spelled
        self._order: list[_Header] = []  # The headers of the last response, which the next usually repeats.
        self._reasons: dict[bytes, NoCacheReason] = {}
        self._lifetimes: dict[bytes, Freshness] = {}
        self._last: tuple[int, bytes, bytes] = 0, b"", b""  # The last code and lines, and their signature.

    def signature(self, status: int, lines: bytes, *, personal: bool) -> bytes:
        """
        Return what decides a response's cacheability, apart from its framing and the time.

        The result is b"" if the response has tags or headers that clients must not get, which
        rarely repeat. `personal` means that the request had credentials.
        """
        code = -status if personal else status
        last_code, last_lines, signature = self._last
        if code != last_code or lines != last_lines:
            signature = self._build_signature(code, lines)
            self._last = code, lines, signature
        return signature

    def _build_signature(self, code: int, lines: bytes) -> bytes:
        parts = [b"%d" % code]
        previous, self._order = self._order, []
        for number, line in enumerate(lines.split(b"\r\n")[1:]):
            is_expected = number < len(previous) and line.startswith(previous[number].start)
            header = previous[number] if is_expected else self._find_header(line.partition(b":")[0])
            self._order.append(header)
            if header.role == _NO_SIGNATURE:
                return b""
            if header.role != _NOTHING:
                parts.append(line if header.role == _LINE else header.start)
        return b"\r".join(parts)

    def reason(self, signature: bytes) -> NoCacheReason | None:
        """Return why responses with this signature are not cacheable, or None if that is not known."""
        return self._reasons.get(signature)

    def remember(self, signature: bytes, reason: NoCacheReason, status: int, lines: bytes) -> None:
        """Remember why a response was not cacheable, unless the reason may depend on Date or the time."""
        if not 0 < len(signature) <= SIGNATURE_BYTES_MAX:
            return
        if header_values(lines, b"expires") and unconditional_no_store_reason(status, lines) is None:
            return
        memoise(self._reasons, signature, reason, REASONS_MAX)

    def freshness(self, signature: bytes) -> Freshness | None:
        """Return the freshness of responses with this signature, if they are known to be cacheable."""
        return self._lifetimes.get(signature)

    def remember_freshness(self, signature: bytes, freshness: Freshness, lines: bytes) -> None:
        """Remember that a response was cacheable, unless its lifetime may depend on Date or the time."""
        if 0 < len(signature) <= SIGNATURE_BYTES_MAX and has_fixed_lifetime(lines):
            memoise(self._lifetimes, signature, freshness, LIFETIMES_MAX)

    def _find_header(self, name: bytes) -> _Header:
        header = self._headers.get(name)
        if header is None:
            header = memoise_by_name(self._headers, name, _Header(name, self._role_of(name.lower())))
        return header

    def _role_of(self, name: bytes) -> int:
        if is_tag_or_proxy_only_header(name):
            return _NO_SIGNATURE
        if name in LIFETIME_AND_SHARING_HEADERS or name in EVENT_STREAM_HEADERS:
            return _LINE
        return _NAME if name in self._presence_headers else _NOTHING
