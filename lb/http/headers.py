"""
A mutable view of a message's headers, for plugins.

The changes that apply to every message are in `forwarding`, which is on the hot path.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from lb.http.header_policy import punctuation_to_dashes
from lb.http.message import ANY_NAME, NAMES_CACHED_MAX, header_values, name_hash_bit

if TYPE_CHECKING:
    from mypy_extensions import i64

_COLON: Final = 0x3A
_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_AMBIGUOUS_NAME: Final = re.compile(rb"\r\n[0-9A-Za-z-]*+[^0-9A-Za-z:\r-]")
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
FRAMING_HEADERS: Final = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "host",
        "keep-alive",
        "max-forwards",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "via",
    }
)
"""Headers that frame or route a message. Plugins may read them, but only the proxy writes them."""
RESPONSE_READ_ONLY: Final = FRAMING_HEADERS - {"via"}
"""The same for responses. The proxy adds no Via to a response, so plugins may change it."""
CLIENT_CERT_HEADERS: Final = frozenset({"client-cert", "x-client-cert-san", "x-client-cert-subject"})
"""Headers that describe a verified client certificate; see `ClientCertificate`."""
GENERATED_HEADERS: Final = CLIENT_CERT_HEADERS | frozenset(
    {"x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip", "x-request-id"}
)
"""Headers that the proxy generates. A client's own values are dropped; see `ClientInfo`."""

REQUEST_READ_ONLY: Final = FRAMING_HEADERS | GENERATED_HEADERS


class Headers:
    """
    The headers of a message. Names are case-insensitive, and values are Latin-1 strings.

    Headers that frame or route the message, such as Content-Length and Host, are read-only. A
    request's X-Forwarded-* and similar headers cannot be read or written, because clients can forge
    them.
    """

    __slots__ = ("_ambiguous", "_block", "_names", "_read_only", "changed", "claimed", "forwarded")

    def __init__(
        self,
        block: bytes,
        forwarded: bytes,
        read_only: frozenset[str] = REQUEST_READ_ONLY,
        plain: bool = False,
        names: i64 = ANY_NAME,
    ) -> None:
        """
        Wrap the header lines of one message.

        Args:
            block: All received lines, each preceded by CRLF.
            forwarded: The lines to forward, in the same format.
            read_only: The lower-case names that cannot be changed.
            plain: No name can be mistaken for another, as X_Name for X-Name.
            names: The `name_hash_bit` mask of the names that may be in `forwarded`.
        """
        self._block = block
        self._read_only = read_only
        self._ambiguous = False if plain else None
        self._names: i64 = names
        self.forwarded = forwarded
        self.changed = False
        self.claimed: tuple[str, ...] = ()  # Names that were set or removed, even if absent.

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return the first value of a header, or `default` if it is missing."""
        values = self.all(name)
        return values[0] if values else default

    def all(self, name: str) -> list[str]:
        """Return all values of a header, in order."""
        lower = name.lower()
        if lower in FRAMING_HEADERS and lower in self._read_only:
            values = header_values(self._block, lower.encode("latin-1"))
        else:
            values = [_line_value(self.forwarded[at:end]) for at, end in self._find_lines(lower)]
        return [value.decode("latin-1") for value in values]

    def __contains__(self, name: str) -> bool:
        """Return whether the header is present."""
        return bool(self.all(name))

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield the name and value of each forwarded header, in order."""
        for line in self.forwarded.split(b"\r\n")[1:]:
            yield line.partition(b":")[0].decode("latin-1"), _line_value(line).decode("latin-1")

    def set(self, name: str, value: str) -> None:
        """Replace all values of a header with `value`, or add the header if it is missing."""
        field = self._prepare_name_for_write(name)
        line = field.format_line(value)
        spans = self._find_lines(field.lower) if self._names & field.bit else None
        if spans:
            self._replace_lines(spans, [line])
        else:
            self._append_line(field, line)

    def append(self, name: str, value: str) -> None:
        """Add a header at the end, keeping any existing values."""
        field = self._prepare_name_for_write(name)
        self._append_line(field, field.format_line(value))

    def remove(self, name: str) -> None:
        """Remove all headers with this name."""
        self._replace_lines(self._find_lines(self._prepare_name_for_write(name).lower), [])

    def rename(self, name: str, to: str) -> None:
        """Rename all headers with this name, keeping their positions."""
        old, new = self._prepare_name_for_write(name), self._prepare_name_for_write(to)
        self._names |= new.bit
        spans = self._find_lines(old.lower)
        self._replace_lines(spans, [new.prefix + _line_value(self.forwarded[at:end]) for at, end in spans])

    def _find_lines(self, name: str) -> list[tuple[int, int]]:
        """
        Return the start and end offsets in `forwarded` of the lines with this lower-case name.
        """
        spans: list[tuple[int, int]] = []
        if not self._names & _name_mask(name):  # The common case, and faster than a search.
            return spans
        forwarded, wanted = (
            self.forwarded,
            name.encode("latin-1", "replace"),
        )  # No header name contains `?`.
        if b"\r\n%b:" % wanted not in forwarded.lower():
            return spans
        at: i64 = 0
        size: i64 = len(forwarded)
        past_name: i64 = len(wanted) + 2
        while at < size:
            end: i64 = forwarded.find(b"\r", at + 2)
            end = size if end < 0 else end
            colon = at + past_name
            if colon < end and forwarded[colon] == _COLON and forwarded[at + 2 : colon].lower() == wanted:
                spans.append((int(at), int(end)))
            at = end
        return spans

    def _append_line(self, field: _HeaderName, line: bytes) -> None:
        self.forwarded += line
        self._names |= field.bit
        self.changed = True

    def _replace_lines(self, spans: list[tuple[int, int]], lines: list[bytes]) -> None:
        """Replace the first `spans` with `lines`, and delete the remaining places."""
        if not spans:
            return
        pieces = []
        after = 0
        for number, (at, end) in enumerate(spans):
            pieces.append(self.forwarded[after:at])
            pieces += lines[number : number + 1]
            after = end
        pieces.append(self.forwarded[after:])
        self.forwarded = b"".join(pieces)
        self.changed = True

    def _prepare_name_for_write(self, name: str) -> _HeaderName:
        """
        Reserve a name and drop its look-alikes. Raise ValueError if it is invalid or read-only.
        """
        field = _names.get(name) or _validate_and_cache_name(name)
        if field.lower in self._read_only:
            raise ValueError(f"{name} cannot be changed, because Accord manages this header")
        self.claimed += (field.lower,)
        if self._has_ambiguous_names():
            self._drop_lookalikes(field.lower)
        return field

    def _has_ambiguous_names(self) -> bool:
        """Whether a backend could mistake any name for another, such as X.User for X-User."""
        if self._ambiguous is None:
            self._ambiguous = _AMBIGUOUS_NAME.search(self.forwarded) is not None
        return self._ambiguous

    def _drop_lookalikes(self, name: str) -> None:
        """Remove the headers that a backend could mistake for `name`."""
        own = name.encode()
        plain = punctuation_to_dashes(own)
        lines = self.forwarded.split(b"\r\n")
        forwarded = [
            line
            for line in lines
            if line.find(b":") != len(own)
            or (other := line[: len(own)].lower()) == own
            or punctuation_to_dashes(other) != plain
        ]
        if len(forwarded) < len(lines):
            self.forwarded = b"\r\n".join(forwarded)
            self.changed = True


class _HeaderName:
    """A validated header name. The constructor raises ValueError if the name is invalid."""

    __slots__ = ("bit", "lower", "prefix")

    def __init__(self, name: str) -> None:
        if _NAME.fullmatch(name) is None:
            raise ValueError(f"{name!r} is not a valid header name")
        self.lower = name.lower()
        self.bit: i64 = _name_mask(self.lower)
        self.prefix = f"\r\n{name}: ".encode()

    def format_line(self, value: str) -> bytes:
        """Return the header line for `value`. Raise ValueError if the value is invalid."""
        if not (value.isascii() and value.isprintable()) and _VALUE.fullmatch(value) is None:
            name = self.prefix[2:-2].decode()
            raise ValueError(f"the value of {name} contains a character that is not allowed in a header")
        # Strip only spaces and tabs. Other Latin-1 whitespace bytes occur inside UTF-8 characters.
        return self.prefix + value.strip(" \t").encode("latin-1")


_names: Final[dict[str, _HeaderName]] = {}  # Memo of validated names.


def _validate_and_cache_name(name: str) -> _HeaderName:
    if len(_names) >= NAMES_CACHED_MAX:
        _names.clear()
    field = _names[name] = _HeaderName(name)
    return field


def _name_mask(lower: str) -> i64:
    """Return the `name_hash_bit` hash of a name, or all bits for an empty name."""
    return name_hash_bit(ord(lower[0]), len(lower)) if lower else ANY_NAME


def is_valid_header(name: str, value: str) -> bool:
    """Whether a header name and value are syntactically valid (RFC 9110 5.1 and 5.5)."""
    return _NAME.fullmatch(name) is not None and _VALUE.fullmatch(value) is not None


def _line_value(line: bytes) -> bytes:
    return line.partition(b":")[2].strip(b" \t")
