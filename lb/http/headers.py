"""
A mutable view of a message's headers, for plugins.

The changes that apply to every message are in `forwarding`, which is on the hot path.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from lb.http.header_lists import CookieFilter
from lb.http.header_policy import punctuation_to_dashes
from lb.http.message import ANY_NAME, RequestFields, header_values, memoise_by_name, name_hash_bits
from lb.support.charset import charset, consists_of
from lb.support.mypyc import mypyc_attr

if TYPE_CHECKING:
    from mypy_extensions import i64


_SPACE: Final = 0x20
_COLON: Final = 0x3A
_CASE_BIT: Final = 0x20  # The bit in which the two cases of an ASCII letter differ.
_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_AMBIGUOUS_NAME: Final = re.compile(rb"\r\n[0-9A-Za-z-]*+[^0-9A-Za-z:\r-]")
_VALUE: Final = re.compile(r"[\t -~\x80-\xff]*")
_VALUE_BYTES: Final = charset(octet for octet in range(256) if _VALUE.fullmatch(chr(octet)))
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


@mypyc_attr(allow_interpreted_subclasses=True)  # Plugins may subclass, copy and pickle it.
class Headers:
    """
    The headers of a message. Names are case-insensitive, and values are Latin-1 strings.

    Headers that determine where the message ends or where it is sent, such as Content-Length and Host,
    are read-only. A request's X-Forwarded-* and similar headers cannot be read or written, because
    clients can forge them. To get the client's address, use `Request.client`.
    """

    __slots__ = (
        "_ambiguous",
        "_block",
        "_line_ends",
        "_lower_lines",
        "_lower_text",
        "_mixed_case_names",
        "_names",
        "_read_only",
        "changed",
        "claimed",
        "forwarded",
    )

    def __init__(
        self,
        block: bytes,
        forwarded: bytes,
        read_only: frozenset[str] = REQUEST_READ_ONLY,
        plain: bool = False,
        names: i64 = ANY_NAME,
        lower_case: bool = False,
    ) -> None:
        """
        Wrap the header lines of one message.

        Args:
            block: All received lines, each preceded by CRLF.
            forwarded: The lines to forward, in the same format.
            read_only: The lower-case names that cannot be changed.
            plain: No name can be mistaken for another, as X_Name for X-Name.
            names: The `name_hash_bits` mask of the names that may be in `forwarded`.
            lower_case: All names in `forwarded` are in lower case, as in HTTP/2.
        """
        self._block = block
        self._read_only = read_only
        self._ambiguous = False if plain else None
        self._names: i64 = names
        self._line_ends: list[int] | None = None  # Offsets in `forwarded`, found by the first search.
        # A name that is not in this mask can only be in `_lower_lines`, with which `forwarded` begins.
        self._mixed_case_names: i64 = 0 if lower_case else ANY_NAME
        self._lower_lines = forwarded
        self._lower_text = ""  # The same as a string, decoded by the first search.
        self.forwarded = forwarded
        self.changed = False
        self.claimed: tuple[str, ...] = ()  # Names that were set or removed, even if absent.

    def __copy__(self) -> Headers:
        """Return a copy that can be changed without affecting the message."""
        return Headers(self._block, self.forwarded, self._read_only, self._ambiguous is False, self._names)

    def get[T](self, name: str, default: T | None = None) -> str | T | None:
        """Return the first value of a header, or `default` if it is missing."""
        values = self.all(name)
        return values[0] if values else default

    def all(self, name: str) -> list[str]:
        """Return all values of a header, in order."""
        field = _header_name(name)
        if field.is_framing and field.lower in self._read_only:
            return [value.decode("latin-1") for value in header_values(self._block, field.encoded)]
        return self._values(field, self._find_lines(field))

    def __contains__(self, name: str) -> bool:
        """Return whether the header is present."""
        field = _header_name(name)
        return bool(self.all(name)) if field.is_framing else self._has_line(field)

    def __iter__(self) -> Iterator[tuple[str, str]]:
        """Yield the name and value of each forwarded header, in order."""
        return iter(header_pairs(self.forwarded))

    def set(self, name: str, value: str) -> None:
        """Replace all values of a header with `value`, or add the header if it is missing."""
        field = self._prepare_name_for_write(name)
        line = field.format_line(value)
        if self._may_have(field) and (spans := self._find_lines(field)):
            self._replace_lines(spans, [line])
        else:
            self._append_line(field, line)

    def __setitem__(self, name: str, value: object) -> None:
        raise TypeError("a header can have several values, so use .set(name, value) or .append(name, value)")

    def append(self, name: str, value: str) -> None:
        """Add a header at the end, keeping any existing values."""
        field = self._prepare_name_for_write(name)
        self._append_line(field, field.format_line(value))

    def remove(self, name: str) -> None:
        """Remove all headers with this name."""
        self._replace_lines(self._find_lines(self._prepare_name_for_write(name)), [])

    def rename(self, name: str, to: str) -> None:
        """Rename all headers with this name, keeping their positions."""
        old, new = self._prepare_name_for_write(name), self._prepare_name_for_write(to)
        self._names |= new.bit
        spans = self._find_lines(old)
        values = self._values(old, spans)
        self._replace_lines(spans, [new.prefix + value.encode("latin-1") for value in values])

    def apply(self, changes: HeaderChanges) -> None:
        """Make the prepared changes."""
        is_independent = not self._has_ambiguous_names()
        for field in changes._fields:
            if field.lower in self._read_only or self._has_line(field):
                is_independent = False
                break
        if not is_independent:
            changes._make_one_by_one(self)
            return
        # No existing line is affected, so the result is the same as for a message without headers.
        self.claimed += changes._claimed
        if changes._lines:
            if self._line_ends is not None:
                for end in changes._line_ends:
                    self._line_ends.append(len(self.forwarded) + end)
            self._extend(changes._names, changes._lines)

    def _has_claimed(self, lower: str) -> bool:
        for name in self.claimed:  # noqa: SIM110  # When compiled, this is faster than `in` and `any`.
            if name == lower:
                return True
        return False

    def _may_have(self, field: _HeaderName) -> bool:
        """Return False for most absent names, without a search."""
        return self._names & field.bit == field.bit

    def _has_line(self, field: _HeaderName) -> bool:
        return self._may_have(field) and len(self._find_lines(field)) > 0

    def _values(self, field: _HeaderName, spans: list[tuple[int, int]]) -> list[str]:
        return [_line_value(self.forwarded, at + field.size + 3, end) for at, end in spans]

    def _find_lines(self, field: _HeaderName) -> list[tuple[int, int]]:
        """Return the start and end offsets in `forwarded` of the lines with this name."""
        if not self._may_have(field):
            return []
        if self._mixed_case_names & field.bit != field.bit:
            if not self._lower_text:
                self._lower_text = self._lower_lines.decode("latin-1")
            return _find_exact_lines(self._lower_text, field.lower_prefix)
        spans: list[tuple[int, int]] = []
        forwarded, wanted, ends = self.forwarded, field.encoded, self._line_ends
        if ends is None:
            ends = self._line_ends = _find_line_ends(forwarded)
        at = 0
        for end in ends:
            colon = at + 2 + field.size
            if colon < end and forwarded[colon] == _COLON and forwarded[at + 2] | _CASE_BIT == field.initial:
                name = forwarded[at + 2 : colon]
                if name == wanted or name.lower() == wanted:
                    spans.append((at, end))
            at = end
        return spans

    def _append_line(self, field: _HeaderName, line: bytes) -> None:
        self._extend(field.bit, line)
        if self._line_ends is not None:
            self._line_ends.append(len(self.forwarded))

    def _extend(self, names: i64, lines: bytes) -> None:
        self.forwarded += lines
        self._names |= names
        self._mixed_case_names |= names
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
        self._set_forwarded(b"".join(pieces))

    def _set_forwarded(self, forwarded: bytes) -> None:
        self.forwarded, self._line_ends, self.changed = forwarded, None, True
        self._mixed_case_names = ANY_NAME

    def _prepare_name_for_write(self, name: str) -> _HeaderName:
        """
        Reserve a name and drop its look-alikes. Raise ValueError if it is invalid or read-only.
        """
        field = _header_name(name)
        if not field.is_valid:
            raise ValueError(f"{name!r} is not a valid header name")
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
            self._set_forwarded(b"\r\n".join(forwarded))


@mypyc_attr(allow_interpreted_subclasses=True)
class HeaderChanges:
    """
    Header changes that are validated and encoded once, for `Headers.apply`.

    `HeaderChanges(remove, rename, set, append)` takes a list of names and three dictionaries. All are
    optional, and they are applied in that order. In `set`, the value None removes the header.
    An invalid name or value raises ValueError.
    """

    __slots__ = (
        "_append",
        "_claimed",
        "_fields",
        "_line_ends",
        "_lines",
        "_names",
        "_remove",
        "_rename",
        "_set",
    )

    def __init__(
        self,
        remove: Iterable[str] = (),
        rename: Mapping[str, str] | None = None,
        set: Mapping[str, str | None] | None = None,  # noqa: A002  # It is named after `Headers.set`.
        append: Mapping[str, str] | None = None,
    ) -> None:
        self._remove = [remove] if isinstance(remove, str) else list(remove)
        self._rename = dict(rename or {})
        self._set = dict(set or {})
        self._append = dict(append or {})
        result = Headers(b"", b"", RESPONSE_READ_ONLY, True, 0)
        self._make_one_by_one(result)
        self._lines = result.forwarded
        self._line_ends = _find_line_ends(result.forwarded)
        self._names: i64 = result._names
        self._claimed = result.claimed
        self._fields = [_header_name(name) for name in result.claimed]

    def __reduce__(self) -> tuple[Any, ...]:
        """Support `copy` and `pickle` in the compiled build."""
        return HeaderChanges, (self._remove, self._rename, self._set, self._append)

    def _make_one_by_one(self, headers: Headers) -> None:
        for name in self._remove:
            headers.remove(name)
        for name, to in self._rename.items():
            headers.rename(name, to)
        for name, value in self._set.items():
            if value is None:
                headers.remove(name)
            else:
                headers.set(name, value)
        for name, text in self._append.items():
            headers.append(name, text)


class PrivateCookies:
    """
    The cookies of a request that a `CookieFilter` names, which can be read and then removed.

    Attributes:
        values: The first value of each of these cookies, by name.
    """

    __slots__ = ("_headers", "_others", "_searched", "_spans", "values")

    def __init__(self, headers: Headers, names: CookieFilter) -> None:
        self._headers = headers
        self._searched = headers.forwarded
        self._spans = headers._find_lines(_COOKIE)
        self.values: dict[str, str] = {}
        self._others = names.remove_from(headers._values(_COOKIE, self._spans), self.values)

    def remove(self) -> None:
        """Replace the Cookie headers with one that has the other cookies. No header may have changed."""
        headers, others = self._headers, self._others
        if headers.forwarded is not self._searched:
            raise RuntimeError("the headers have changed since their cookies were read")
        # The value needs no validation, because it consists of parts of valid ones.
        headers._replace_lines(
            self._spans, [] if others is None else [_COOKIE.prefix + others.encode("latin-1")]
        )
        headers._prepare_name_for_write("cookie")


class _HeaderName:
    """The forms of a header name that searches and changes need. An invalid name matches no line."""

    __slots__ = (
        "bit",
        "encoded",
        "initial",
        "is_framing",
        "is_valid",
        "lower",
        "lower_prefix",
        "prefix",
        "size",
    )

    def __init__(self, name: str) -> None:
        self.is_valid = _NAME.fullmatch(name) is not None
        name = name if self.is_valid else "?"  # No header name contains `?`.
        self.lower = name.lower()
        self.encoded = self.lower.encode()
        self.size = len(name)
        self.initial = self.encoded[0] | _CASE_BIT
        self.bit: i64 = name_hash_bits(self.initial, self.encoded[-1], self.size)
        self.is_framing = self.lower in FRAMING_HEADERS
        self.prefix = f"\r\n{name}: ".encode()
        self.lower_prefix = f"\r\n{self.lower}:"

    def format_line(self, value: str) -> bytes:
        """Return the header line for `value`. Raise ValueError if the value is invalid."""
        try:
            encoded = value.encode("latin-1")
        except UnicodeEncodeError:
            encoded = b"\0"  # This is rejected too.
        if not consists_of(encoded, _VALUE_BYTES):
            name = self.prefix[2:-2].decode()
            raise ValueError(f"the value of {name} contains a character that is not allowed in a header")
        # Strip only spaces and tabs. Other Latin-1 whitespace bytes occur inside UTF-8 characters.
        if len(encoded) > 0 and (encoded[0] <= _SPACE or encoded[-1] <= _SPACE):
            encoded = encoded.strip(b" \t")
        return self.prefix + encoded


class HeaderNames:
    """A sorted set of valid header names, prepared so that a request is quickly searched for them."""

    __slots__ = ("_fields", "_line", "names")

    def __init__(self, names: Iterable[str]) -> None:
        self.names = tuple(sorted(names))
        self._fields = [_HeaderName(name) for name in self.names]
        folded = [punctuation_to_dashes(field.encoded) for field in self._fields]
        spellings = b"|".join(folded).replace(b"-", rb"[^0-9a-z:]")
        self._line = re.compile(rb"\r\n(?i:" + spellings + rb"):")

    def occur_in(self, fields: RequestFields) -> bool:
        """Whether a request has one of the headers, in any spelling that a backend may take for it."""
        if fields.plain:  # The mask of names then spares most requests the search.
            present: i64 = fields.names
            for field in self._fields:
                if present & field.bit == field.bit:
                    break
            else:
                return False
        return self._line.search(fields.block) is not None


_COOKIE: Final = _HeaderName("cookie")
_names: Final[dict[str, _HeaderName]] = {}  # Memoised by the name as the plugin spelled it.


def _header_name(name: str) -> _HeaderName:
    field = _names.get(name)
    if field is None:
        field = memoise_by_name(_names, name, _HeaderName(name))
    return field


def header_pairs(lines: bytes) -> list[tuple[str, str]]:
    """Return the names and values of header lines, each preceded by CRLF, as Latin-1 strings."""
    pairs = []
    for line in lines.decode("latin-1").split("\r\n")[1:]:
        name, _, value = line.partition(":")
        pairs.append((name, value.strip(" \t")))
    return pairs


def is_valid_header(name: str, value: str) -> bool:
    """Whether a header name and value are syntactically valid (RFC 9110 5.1 and 5.5)."""
    return _NAME.fullmatch(name) is not None and _VALUE.fullmatch(value) is not None


def _find_line_ends(lines: bytes) -> list[int]:
    """Return the offset after each line. Every line is preceded by CRLF."""
    text = lines.decode("latin-1")  # mypyc calls `str.find` directly, but not `bytes.find`.
    ends = []
    end = text.find("\r", 2)
    while end >= 0:
        ends.append(end)
        end = text.find("\r", end + 2)
    ends.append(len(text))
    return ends


def _find_exact_lines(text: str, prefix: str) -> list[tuple[int, int]]:
    """Return the start and end offsets of the lines that begin with `prefix`, which includes their CRLF."""
    spans = []
    stop = text.rfind("\r") + len(prefix)  # The last line usually has the cookies, and is the longest.
    at = text.find(prefix, 0, stop)
    while at >= 0:
        end = text.find("\r", at + 2)
        if end < 0:
            spans.append((at, len(text)))
            break
        spans.append((at, end))
        at = text.find(prefix, end, stop)
    return spans


def _line_value(lines: bytes, start: int, end: int) -> str:
    """Return the value between two offsets, without surrounding spaces and tabs."""
    if start < end and lines[start] == _SPACE:
        start += 1  # This is usually the only one, so that the value needs no `strip`.
    value = lines[start:end].decode("latin-1")
    if start < end and (lines[start] <= _SPACE or lines[end - 1] <= _SPACE):
        return value.strip(" \t")
    return value


def as_utf8(value: str) -> str:
    """
    Reinterpret a Latin-1 header value as UTF-8, replacing invalid sequences.

    The proxy represents header bytes as Latin-1 strings, whereas names of users and libraries such as aiohttp
    use UTF-8.
    """
    return value if value.isascii() else value.encode("latin-1").decode("utf-8", "replace")
