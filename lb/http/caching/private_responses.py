"""Keeps a response out of the shared caches in front of Accord, such as those of a CDN."""

from typing import Final

from lb.http.headers import Headers

_FOR_SHARED_CACHES: Final = ("public", "private", "s-maxage")  # `private` may be limited to some headers.
# Shared caches give headers whose names end like this precedence over Cache-Control (RFC 9213).
_TARGETED_HEADERS: Final = ("-cache-control", "edge-control", "surrogate-control", "x-accel-expires")
_TARGETED_BYTES: Final = [name.encode() for name in _TARGETED_HEADERS]


def mark_private(headers: Headers) -> None:
    """Forbid shared caches to store a response (RFC 9111 5.2.2.7). Its lifetime in browsers is unchanged."""
    values = headers.all("cache-control")
    directives = [each.strip() for value in values for each in value.split(",") if each.strip()]
    words = [each.partition("=")[0].strip().lower() for each in directives]
    if "no-store" not in words and ("private" not in directives or "public" in words):
        retained = [each for at, each in enumerate(directives) if words[at] not in _FOR_SHARED_CACHES]
        headers.set("Cache-Control", ", ".join(["private", *retained]))
    lines = headers.forwarded.lower()
    if any(each in lines for each in _TARGETED_BYTES):  # Few responses need the slower search by name.
        for name in [name for name, _ in headers if name.lower().endswith(_TARGETED_HEADERS)]:
            headers.remove(name)
