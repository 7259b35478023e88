"""Decides which media types the `compress` plugin compresses, and with which coding."""

import re
from typing import Final

from lb.http.header_lists import LIST_ITEMS_MAX
from lb.http.headers import Headers
from lb.support.memo import memoise

CACHE_SIZE: Final = 512  # Memoised Accept-Encoding and Content-Type values.
CACHE_KEY_CHARS_MAX: Final = 256
EVENT_STREAM: Final = "text/event-stream"
_QUALITY: Final = re.compile(r"q=(0(?:\.\d{0,3})?|1(?:\.0{0,3})?)", re.IGNORECASE)


class Negotiator:
    """Applies the offered `codings`, in order of preference, and the plugin's setting `types`."""

    def __init__(self, codings: list[str], types: list[str]) -> None:
        self._codings = tuple(codings)
        # Some clients, such as httpx, hold back the end of a flushed Brotli block until the next one arrives.
        self._stream_codings = tuple(sorted(codings, key=lambda each: each == "br"))
        self._coding_cache: dict[str, tuple[str, str]] = {}  # By Accept-Encoding.
        self._type_cache: dict[str, bool] = {}  # Whether to compress, by Content-Type.
        self._exact = {each for each in types if "*" not in each}
        self._families = {each[:-1] for each in types if each.endswith("/*")}
        self._suffixes = tuple([each[1:] for each in types if each.startswith("*+")])
        if "*/*" in types:
            self._suffixes = ("",)  # Every type ends with the empty string.

    def choose_codings(self, headers: Headers) -> tuple[str, str]:
        """Return the coding for a body of known length and that for a stream. "" means no compression."""
        accepted = ",".join(headers.all("accept-encoding"))
        cached = self._coding_cache.get(accepted)
        if cached is not None:
            return cached
        chosen = negotiate_coding(accepted, self._codings), negotiate_coding(accepted, self._stream_codings)
        return _memoise(self._coding_cache, accepted, chosen)

    def is_compressible(self, content_type: str) -> bool:
        """Whether a Content-Type value has one of the configured types."""
        cached = self._type_cache.get(content_type)
        if cached is not None:
            return cached
        kind = content_type.partition(";")[0].strip().lower()
        family = "".join(kind.partition("/")[:2])
        is_listed = kind in self._exact or (
            kind != EVENT_STREAM and (family in self._families or kind.endswith(self._suffixes))
        )
        return _memoise(self._type_cache, content_type, is_listed)


def _memoise[T](cache: dict[str, T], key: str, value: T) -> T:
    if len(key) <= CACHE_KEY_CHARS_MAX:
        memoise(cache, key, value, CACHE_SIZE)
    return value


def negotiate_coding(accepted: str, codings: tuple[str, ...]) -> str:
    """Return the coding that Accept-Encoding prefers (RFC 9110 12.5.3), or "" if there is none."""
    qualities: dict[str, float] = {}
    for each in accepted.split(",", LIST_ITEMS_MAX)[:LIST_ITEMS_MAX]:
        token, semicolon, parameters = each.partition(";")
        quality = 1.0
        if semicolon:
            found = _QUALITY.fullmatch(parameters.rpartition(";")[2].strip())
            quality = float(found[1]) if found is not None else 0.0
        name = token.strip().lower()
        qualities.setdefault("gzip" if name == "x-gzip" else name, quality)
    rest = qualities.get("*", 0.0)
    best = max(codings, key=lambda coding: qualities.get(coding, rest))  # The first one wins a tie.
    quality = qualities.get(best, rest)
    return best if quality > 0 and quality >= qualities.get("identity", 0.0) else ""
