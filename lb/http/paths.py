"""
Path normalisation for routing and access control.

Backends, redirects and logs get the path as received. Routes, plugins and external authorization
services see its normal form, so that an alternative spelling cannot bypass a rule. Servers still
differ in how they read path parameters, encoded slashes and backslashes. A second form,
`normalise_aggressively`, interprets all of those as the most aggressive servers do.
"""

from __future__ import annotations

import codecs
import re
from functools import lru_cache
from itertools import product
from string import hexdigits
from typing import Final

from lb.errors import ClientError

# An ACME HTTP-01 challenge. The token is base64url with at least 128 bits (RFC 8555 8.1, 8.3).
ACME_CHALLENGE_PATH: Final = re.compile(rb"/\.well-known/acme-challenge/([A-Za-z0-9_-]{22,128})")
# Routing, each plugin and static files all ask for the forms of the same path, one after the other.
PATHS_CACHED_MAX: Final = 4
_SPECIAL = re.compile(r"[%\\;]|//|/\.")
_MALFORMED_ESCAPE = re.compile(r"%(?![0-9A-Fa-f][0-9A-Fa-f])")
_PARAMETERS = re.compile(r";[^/]*")
_AMBIGUOUS_ESCAPE = re.compile(r"%(?:2[5F]|5C|3B|C0%A[EF]|(?:20|0[9A-D])(?:[./%]|\Z))")
_ESCAPED_PERCENTS = re.compile(r"%25(?:25)*(?=[0-9A-Fa-f]{2})")
# A dot segment next to a backslash or a parameter, after encoded separators became backslashes.
_HIDDEN_DOTS: Final = re.compile(r"\.(?:(?<=\\\.)\.?[/\\;]|(?<=/\.)\.?[\\;])")
_WHITESPACE: Final = " \t\n\v\f\r"
_UNRESERVED: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~"
# A `%` that stays as it is: it begins no escape, or it encodes the line feed that separates values.
_LITERAL_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})|%(?=0[Aa])")


def _escape_table(decoded: str) -> dict[str, str]:
    """Map two hex digits to their character if it is in `decoded`, else to a canonical escape."""
    chars = {high + low: chr(int(high + low, 16)) for high, low in product(hexdigits, repeat=2)}
    return {key: char if char in decoded else f"%{key.upper()}" for key, char in chars.items()}


_NORMAL_ESCAPES: Final = _escape_table(_UNRESERVED)
_SEPARATORS: Final = "/\\;" + _WHITESPACE  # Decoded only in the plainest form.
_AGGRESSIVE_ESCAPES: Final = _escape_table(_UNRESERVED + _SEPARATORS)
_SEPARATOR_ESCAPES: Final = [(f"%{ord(char):02X}", char) for char in _SEPARATORS]
_PUNCTUATION_ESCAPES: Final = [(f"%{ord(char):02X}", char) for char in "!$&'()*+,:=@"]


def normalise_path(target_path: str) -> str:
    """
    Return a path's normal form: unreserved bytes decoded, dot segments resolved, slashes merged.

    Raises:
        ClientError: The path is malformed, or servers would resolve it in different ways.
    """
    if target_path[:1] != "/":
        raise ClientError(400, "the path does not begin with /")
    if not _SPECIAL.search(target_path):
        return target_path
    return _normalise_cached(target_path)


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _normalise_cached(path: str) -> str:
    # A path may have thousands of segments or escapes, so no function is called for each of them.
    if "%" in path:
        if _MALFORMED_ESCAPE.search(path):
            raise ClientError(400, "the path has a % without two hex digits", "write % as %25")
        if "%00" in path:
            raise ClientError(400, "the path must not contain %00")
        path = _replace_escapes(path, _NORMAL_ESCAPES)
    if "." in path:
        terminated = path.replace("%2F", "\\").replace("%5C", "\\") + "/"
        if ("\\" in terminated or ";" in terminated) and _HIDDEN_DOTS.search(terminated):
            raise ClientError(
                400,
                "the path contains a disguised dot segment (a form of . or .. that a backend could resolve)",
            )
        if "/./" in terminated or "/../" in terminated:
            path = _remove_dot_segments(path)
    return _merge_slashes(path)


def _replace_escapes(path: str, table: dict[str, str]) -> str:
    """Replace each escape with its entry in `table`. All escapes must be well-formed."""
    pieces = path.split("%")
    return pieces[0] + "".join([table[piece[:2]] + piece[2:] for piece in pieces[1:]])


def _remove_dot_segments(path: str) -> str:
    """Resolve `.` and `..`. Empty segments are preserved, so that a following `..` is detected."""
    segments: list[str] = []
    for segment in path[1:].split("/"):
        if segment == "..":
            if not segments:
                raise ClientError(400, "the path uses .. to go above the root")
            if not segments.pop():
                # The result would depend on whether a server merges slashes or resolves dots first.
                raise ClientError(400, "the path has .. after an empty segment")
        elif segment != ".":
            segments.append(segment)
    return "/" + "/".join(segments) + ("/" if path.endswith(("/.", "/..")) else "")


def _merge_slashes(path: str) -> str:
    """Merge repeated slashes. Each round halves every run of them."""
    while "//" in path:
        path = path.replace("//", "/")
    return path


def percent_decode(text: str) -> bytes:
    """
    Return `text` in UTF-8 with its escapes decoded. A malformed escape becomes `?`.

    Unlike `urllib.parse.unquote`, this runs no Python code per escape.
    """
    data = text.encode().replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    return codecs.escape_decode(data, "replace")[0]


def percent_decode_lines(lines: bytes) -> bytes:
    """Percent-decode lines, without creating new ones."""
    if b"%" not in lines:
        return lines
    return percent_decode(_LITERAL_PERCENT.sub("%25", lines.decode(errors="replace")))


def is_ambiguous_path(path: str) -> bool:
    """Whether some servers may interpret a normalised path as a different path."""
    if "%" in path and _AMBIGUOUS_ESCAPE.search(path):
        return True  # Escapes of ordinary non-ASCII letters do not match.
    return ";" in path or "\\" in path or "./" in path or path[-1:] == "."


def decode_punctuation(path: str) -> str:
    """Decode the punctuation that a normalised path may also contain literally (RFC 3986 3.3)."""
    for escape, char in _PUNCTUATION_ESCAPES:
        path = path.replace(escape, char)
    return path


def decode_path(path: str) -> str:
    """Decode all escapes of a normalised path, as most backends do before they route it."""
    return percent_decode(path).decode(errors="replace")


def strip_path_params(path: str) -> str:
    """Strip parameters from a normalised path as servlet containers do: `/a;b=c/d` gives `/a/d`."""
    return _merge_slashes(_PARAMETERS.sub("", path)) if ";" in path else path


def normalise_aggressively(path: str) -> str:
    """
    Return the most aggressive interpretation of a normalised path.

    This decodes nested escapes and overlong UTF-8, treats a backslash as `/`, and removes
    parameters. It also removes trailing dots (as Windows does) and trailing whitespace (as `$` and
    `strip` often do) from each segment. Only unusual paths such as `/a%2Fb` change.
    """
    return _normalise_aggressively(path) if is_ambiguous_path(path) else path


@lru_cache(maxsize=PATHS_CACHED_MAX)
def _normalise_aggressively(path: str) -> str:
    text = path
    if "%25" in text and not _MALFORMED_ESCAPE.search(text):
        text = _replace_escapes(_ESCAPED_PERCENTS.sub("%", text), _AGGRESSIVE_ESCAPES)
    elif "%" in text:  # Without nested escapes, the normal form has only one spelling of each.
        for escape, char in _SEPARATOR_ESCAPES:
            text = text.replace(escape, char)
    text = text.replace("\\", "/").replace("%C0%AF", "/").replace("%C0%AE", ".")
    text = _merge_slashes(_PARAMETERS.sub("", text))
    blanks = [blank for blank in _WHITESPACE if blank in text]
    if any(last + "/" in text or text.endswith(last) for last in [".", *blanks]):
        text = _strip_trailing_dots_and_blanks(text)
    for blank in blanks:
        text = text.replace(blank, f"%{ord(blank):02X}")
    return text


def _strip_trailing_dots_and_blanks(path: str) -> str:
    """Remove dots and blanks from the end of each segment, and resolve `..`."""
    segments: list[str] = []
    name, ignored = "", _WHITESPACE + "."
    for segment in path[1:].split("/"):
        name = segment.rstrip(ignored)
        if name:
            segments.append(name)
        elif segments and segment.rstrip(_WHITESPACE) == "..":
            segments.pop()
    return "/" + "/".join(segments) + ("/" if segments and not name else "")
