"""Recognises a redirect target that was meant as a URL, but that a browser resolves as a relative path."""

import re
from typing import Final

# The first segment is an IPv4 address, a name with a port, or a name with a top-level domain.
_HOST: Final = re.compile(
    r"(?:[0-9]+(?:\.[0-9]+){3}(?::[0-9]+)?|[\w.-]+:[0-9]{2,5}|(?:[\w-]+\.)+(?P<last>[a-z]{2,}))(?=[/?#]|\Z)",
    re.IGNORECASE,
)
_BROKEN_SCHEME: Final = re.compile(r"(https?)(?::/(?!/)|//)(.*)", re.IGNORECASE)
_FILE_EXTENSIONS: Final = frozenset(
    {"htm", "html", "xhtml", "shtml", "php", "asp", "aspx", "jsp", "cgi", "txt", "xml", "json", "rss", "atom"}
    | {"pdf", "csv", "css", "js", "gif", "ico", "jpg", "jpeg", "png", "svg", "webp", "gz", "zip"}
)


def intended_url(location: str) -> str:
    """Return the URL that `location` stands for if it lacks a proper scheme, or else ""."""
    if broken := _BROKEN_SCHEME.fullmatch(location):
        return f"{broken[1]}://{broken[2]}"
    host = _HOST.match(location)
    return f"https://{location}" if host and (host["last"] or "").lower() not in _FILE_EXTENSIONS else ""
