"""
A mutable view of a message's headers, for plugins.

The changes that apply to every message are in `forwarding`, which is on the hot path.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from lb.http.header_policy import folded
from lb.http.message import ANY_NAME, NAMES_KEPT_MAX, bit_of, field_values

if TYPE_CHECKING:
    from mypy_extensions import i64

_COLON: Final = 0x3A
_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_ODD_NAME: Final = re.compile(rb"\r\n[0-9A-Za-z-]*+[^0-9A-Za-z:\r-]")
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
FRAMING: Final = frozenset(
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
FRAMING_OF_RESPONSES: Final = FRAMING - {"via"}
"""The same for responses. The proxy adds no Via to a response, so plugins may change it."""
OURS: Final = frozenset(
    {
        "x-client-cert-subject",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-forwarded-proto",
        "x-real-ip",
        "x-request-id",
    }
)
"""Headers that the proxy generates. A client's own values are dropped; see `ClientInfo`."""

OF_REQUESTS: Final = FRAMING | OURS


class Headers:
    """
    The headers of a message. Names are case-insensitive, and values are Latin-1 strings.

    Headers that frame or route the message, such as Content-Length and Host, are read-only. A
    request's X-Forwarded-* and similar headers cannot be read or written, because clients can forge
    them.
    """

    __slots__ = ("_block", "_names", "_odd", "_owned", "changed", "claimed", "kept")

    def __init__(
        self,
        block: bytes,
        kept: bytes,
        owned: frozenset[str] = OF_REQUESTS,
        plain: bool = False,
        names: i64 = ANY_NAME,
    ) -> None:
        """
        Wrap the header lines of one message.

        Args:
            block: All received lines, each preceded by CRLF.
            kept: The lines to forward, in the same format.
            owned: The lower-case names that cannot be changed.
            plain: No name can be mistaken for another, as X_Name for X-Name.
            names: The `bit_of` mask of the names that may be in `kept`.
        """
        self._block = block
        self._owned = owned
        self._odd = False if plain else None
        self._names: i64 = names
        self.kept = kept
        self.changed = False
        self.claimed: tuple[str, ...] = ()  # Names that were set or removed, even if absent.

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return the first value of a header, or `default` if it is missing."""
        values = self.all(name)
        return values[0] if values else default

    def all(self, name: str) -> list[str]:
        """Return all values of a header, in order."""
        lower = name.lower()
        if lower in FRAMING and lower in self._owned:
            values = field_values(self._block, lower.encode("latin-1"))
        else:
            values = [_value_of(self.kept[at:end]) for at, end in self._places(lower)]
        return [value.decode("latin-1") for value in values]

    def __contains__(self, name: str) -> bool:
        """Return whether the header is present."""
        return bool(self.all(name))

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield the name and value of each forwarded header, in order."""
        for line in self.kept.split(b"\r\n")[1:]:
            yield line.partition(b":")[0].decode("latin-1"), _value_of(line).decode("latin-1")

    def set(self, name: str, value: str) -> None:
        """Replace all values of a header with `value`, or add the header if it is missing."""
        field = self._claim(name)
        line = field.line(value)
        places = self._places(field.lower) if self._names & field.bit else None
        if places:
            self._write(places, [line])
        else:
            self._add(field, line)

    def append(self, name: str, value: str) -> None:
        """Add a header at the end, keeping any existing values."""
        field = self._claim(name)
        self._add(field, field.line(value))

    def remove(self, name: str) -> None:
        """Remove all headers with this name."""
        self._write(self._places(self._claim(name).lower), [])

    def rename(self, name: str, to: str) -> None:
        """Rename all headers with this name, keeping their positions."""
        old, new = self._claim(name), self._claim(to)
        self._names |= new.bit
        places = self._places(old.lower)
        self._write(places, [new.begins + _value_of(self.kept[at:end]) for at, end in places])

    def _places(self, name: str) -> list[tuple[int, int]]:
        """Return the start and end offsets in `kept` of the lines with this lower-case name."""
        places: list[tuple[int, int]] = []
        if not self._names & _bit(name):  # The common case, and faster than a search.
            return places
        kept, wanted = self.kept, name.encode("latin-1", "replace")  # No header name contains `?`.
        if b"\r\n%b:" % wanted not in kept.lower():
            return places
        at: i64 = 0
        size: i64 = len(kept)
        past_name: i64 = len(wanted) + 2
        while at < size:
            end: i64 = kept.find(b"\r", at + 2)
            end = size if end < 0 else end
            colon = at + past_name
            if colon < end and kept[colon] == _COLON and kept[at + 2 : colon].lower() == wanted:
                places.append((int(at), int(end)))
            at = end
        return places

    def _add(self, field: _Name, line: bytes) -> None:
        self.kept += line
        self._names |= field.bit
        self.changed = True

    def _write(self, places: list[tuple[int, int]], lines: list[bytes]) -> None:
        """Replace the first `places` with `lines`, and delete the remaining places."""
        if not places:
            return
        pieces = []
        after = 0
        for number, (at, end) in enumerate(places):
            pieces.append(self.kept[after:at])
            pieces += lines[number : number + 1]
            after = end
        pieces.append(self.kept[after:])
        self.kept = b"".join(pieces)
        self.changed = True

    def _claim(self, name: str) -> _Name:
        """
        Reserve a name and drop its look-alikes. Raise ValueError if it is invalid or read-only.
        """
        field = _names.get(name) or _remember(name)
        if field.lower in self._owned:
            raise ValueError(f"{name} cannot be changed, because Accord manages this header")
        self.claimed += (field.lower,)
        if self._has_odd_names():
            self._drop_doubles(field.lower)
        return field

    def _has_odd_names(self) -> bool:
        """Whether a backend could mistake any name for another, such as X.User for X-User."""
        if self._odd is None:
            self._odd = _ODD_NAME.search(self.kept) is not None
        return self._odd

    def _drop_doubles(self, name: str) -> None:
        """Remove the headers that a backend could mistake for `name`."""
        own = name.encode()
        plain = folded(own)
        lines = self.kept.split(b"\r\n")
        kept = [
            line
            for line in lines
            if line.find(b":") != len(own)
            or (other := line[: len(own)].lower()) == own
            or folded(other) != plain
        ]
        if len(kept) < len(lines):
            self.kept = b"\r\n".join(kept)
            self.changed = True


class _Name:
    """A validated header name. The constructor raises ValueError if the name is invalid."""

    __slots__ = ("begins", "bit", "lower")

    def __init__(self, name: str) -> None:
        if _NAME.fullmatch(name) is None:
            raise ValueError(f"{name!r} is not a valid header name")
        self.lower = name.lower()
        self.bit: i64 = _bit(self.lower)
        self.begins = f"\r\n{name}: ".encode()

    def line(self, value: str) -> bytes:
        """Return the header line for `value`. Raise ValueError if the value is invalid."""
        if not (value.isascii() and value.isprintable()) and _VALUE.fullmatch(value) is None:
            name = self.begins[2:-2].decode()
            raise ValueError(
                f"the value of {name} contains a character that is not allowed in a header"
            )
        # Strip only spaces and tabs. Other Latin-1 whitespace bytes occur inside UTF-8 characters.
        return self.begins + value.strip(" \t").encode("latin-1")


_names: Final[dict[str, _Name]] = {}  # Memo of validated names.


def _remember(name: str) -> _Name:
    if len(_names) >= NAMES_KEPT_MAX:
        _names.clear()
    field = _names[name] = _Name(name)
    return field


def _bit(lower: str) -> i64:
    """Return the `bit_of` hash of a name, or all bits for an empty name."""
    return bit_of(ord(lower[0]), len(lower)) if lower else ANY_NAME


def can_be_field(name: str, value: str) -> bool:
    """Whether a header name and value are syntactically valid (RFC 9110 5.1 and 5.5)."""
    return _NAME.fullmatch(name) is not None and _VALUE.fullmatch(value) is not None


def _value_of(line: bytes) -> bytes:
    return line.partition(b":")[2].strip(b" \t")
