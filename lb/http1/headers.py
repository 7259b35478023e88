"""
The fields of a message, to be read and changed by name.

Made for who is asked of a request (plugins); what changes on every message, and costs every
message, is `forwarding`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from lb.http1.head import ANY_NAME, NAMES_KEPT_MAX, bit_of, field_values
from lb.http1.identity import folded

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
"""Fields that frame or route a message: plugins may read them, and we write them."""
FRAMING_OF_RESPONSES: Final = FRAMING - {"via"}
"""The same in a response, where a Via is the backend's: we write none."""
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
"""Fields in which we speak: a client's own are dropped, see `ClientInfo`."""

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
        `block` is what came, `kept` what of it goes on: lines, each led by CRLF.

        `plain`: no name among them may pass for another. `names`: which there may be, by `bit_of`.
        """
        self._block = block
        self._owned = owned
        self._odd = False if plain else None
        self._names: i64 = names
        self.kept = kept
        self.changed = False
        self.claimed: tuple[str, ...] = ()  # Names that were written or taken out, there or not.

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
        """Whether there is such a field."""
        return bool(self.all(name))

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield name and value of each field that goes on, in order."""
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
        """Return where the lines of a name begin and end; it is in lower case."""
        places: list[tuple[int, int]] = []
        if not self._names & _bit(name):  # Mostly, and sooner known than looked for.
            return places
        kept, wanted = self.kept, name.encode("latin-1", "replace")  # A `?` is in no name.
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
        """Have these lines in the first of those places, and nothing in the others."""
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
        """Return a name that may be written, and have it be nobody else's."""
        field = _names.get(name) or _remember(name)
        if field.lower in self._owned:
            raise ValueError(f"{name} cannot be changed, because Accord manages this header")
        self.claimed += (field.lower,)
        if self._has_odd_names():
            self._drop_doubles(field.lower)
        return field

    def _has_odd_names(self) -> bool:
        """Whether there are names that some take for others, like X.User for X-User."""
        if self._odd is None:
            self._odd = _ODD_NAME.search(self.kept) is not None
        return self._odd

    def _drop_doubles(self, name: str) -> None:
        """Take out the fields that some take for those of a name."""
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
    """The name of a header, as somebody writes it. ValueError if it can be none."""

    __slots__ = ("begins", "bit", "lower")

    def __init__(self, name: str) -> None:
        if _NAME.fullmatch(name) is None:
            raise ValueError(f"{name!r} is not a valid header name")
        self.lower = name.lower()
        self.bit: i64 = _bit(self.lower)
        self.begins = f"\r\n{name}: ".encode()

    def line(self, value: str) -> bytes:
        """Return the line that says a value. ValueError if none may say it."""
        if not (value.isascii() and value.isprintable()) and _VALUE.fullmatch(value) is None:
            name = self.begins[2:-2].decode()
            raise ValueError(
                f"the value of {name} contains a character that is not allowed in a header"
            )
        # No other blank: in UTF-8 those are parts of letters.
        return self.begins + value.strip(" \t").encode("latin-1")


_names: Final[dict[str, _Name]] = {}  # that were written before


def _remember(name: str) -> _Name:
    if len(_names) >= NAMES_KEPT_MAX:
        _names.clear()
    field = _names[name] = _Name(name)
    return field


def _bit(lower: str) -> i64:
    """Return the bit of a name; one that is none has any."""
    return bit_of(ord(lower[0]), len(lower)) if lower else ANY_NAME


def can_be_field(name: str, value: str) -> bool:
    """Whether these may stand in a head: a token, and text without line ends (RFC 9110 5.5)."""
    return _NAME.fullmatch(name) is not None and _VALUE.fullmatch(value) is not None


def _value_of(line: bytes) -> bytes:
    return line.partition(b":")[2].strip(b" \t")
