"""
Decoded header fields, classified once when they arrive as HPACK literals.

After its first request, a browser sends most fields as an index into the dynamic table. The table
holds the objects of this module, so an indexed field needs no further lookup or scan. All objects
are shared and must not be modified.
"""

import re
from typing import TYPE_CHECKING, Final

from lb.http.header_policy import is_identity_header
from lb.http.message import memoise_by_name, name_hash_bits
from lb.http1.parser import (
    CONDITIONAL_HEADERS,
    IGNORED_REQUEST_HEADERS,
    SPECIAL_REQUEST_HEADERS,
    SPECIAL_RESPONSE_HEADERS,
)
from lb.support.charset import charset, consists_of

if TYPE_CHECKING:
    from mypy_extensions import i64

Field = tuple[bytes, bytes]  # a name and a value

FIELD_BYTES: Final = 32  # overhead per entry (RFC 7541 4.1)
_FIELD_MEMORY: Final = 96  # bytes that the objects of a field take in addition to FIELD_BYTES
_NAME_MEMORY: Final = 160  # bytes that the objects of a name take in addition to their content

# HTTP/2 forbids these fields (RFC 9113 8.2.2).
CONNECTION_SPECIFIC: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)

# The roles of a name in a message. Those that may occur only once are bit flags.
METHOD: Final = 1
SCHEME: Final = 2
PATH: Final = 4
AUTHORITY: Final = 8
STATUS: Final = 16
LENGTH: Final = 32
TE: Final = 64
ORDINARY: Final = 128  # The field is forwarded unchanged, and nothing else depends on it.
COOKIE: Final = 129
CONDITION: Final = 130
AUTHORIZATION: Final = 131
DATE: Final = 132
UNUSUAL: Final = 133  # Only the HTTP/1.1 parser knows what to do with the field.
# Fields with the remaining roles are not forwarded as they are. Other proxies add them.
IGNORED: Final = 134
IDENTITY: Final = 135
VIA: Final = 136

_REQUEST_ROLES: Final = {
    **dict.fromkeys(SPECIAL_REQUEST_HEADERS, UNUSUAL),
    **dict.fromkeys(IGNORED_REQUEST_HEADERS - CONNECTION_SPECIFIC, IGNORED),
    **dict.fromkeys(CONDITIONAL_HEADERS, CONDITION),
    b":method": METHOD,
    b":scheme": SCHEME,
    b":path": PATH,
    b":authority": AUTHORITY,
    b"authorization": AUTHORIZATION,
    b"content-length": LENGTH,
    b"cookie": COOKIE,
    b"te": TE,
    b"via": VIA,
}
_RESPONSE_ROLES: Final = {
    **dict.fromkeys(SPECIAL_RESPONSE_HEADERS, UNUSUAL),
    b":status": STATUS,
    b"content-length": LENGTH,
    b"date": DATE,
}
_VALID_NAME: Final = re.compile(rb":?[!#$%&'*+\-.^_`|~0-9a-z]+")

# A name with any other byte could be mistaken for another name.
_PLAIN_NAME: Final = charset(b"-0123456789abcdefghijklmnopqrstuvwxyz")
_VALID_VALUE: Final = charset([9, *range(0x20, 0x7F), *range(0x80, 0x100)])  # RFC 9110 5.5


class FieldName:
    """
    A field name and the rules that apply to it.

    Attributes:
        text: The name, or b"" if it was invalid.
        line_start: The start of the field's HTTP/1.1 line, from the CRLF to the value.
        is_pseudo: The name begins with a colon.
        is_forbidden: The name is invalid or connection-specific.
        request_role: One of this module's roles, for a request.
        response_role: The same for a response.
        bit: The name's `name_hash_bits`.
        memory: The bytes of memory that the name takes in addition to `text`.
    """

    __slots__ = (
        "bit",
        "is_forbidden",
        "is_pseudo",
        "line_start",
        "memory",
        "request_role",
        "response_role",
        "text",
    )

    def __init__(self, text: bytes, *, is_static: bool = False) -> None:
        """Classify a valid name or b"". All connections share a name from the static table."""
        self.text = text
        self.line_start = b"\r\n%b: " % text
        self.is_pseudo = text.startswith(b":")
        self.is_forbidden = not text or text in CONNECTION_SPECIFIC
        default = ORDINARY if not self.is_forbidden and consists_of(text, _PLAIN_NAME) else UNUSUAL
        is_identity = default == ORDINARY and is_identity_header(text)
        self.request_role: i64 = _REQUEST_ROLES.get(text, IDENTITY if is_identity else default)
        self.response_role: i64 = _RESPONSE_ROLES.get(text, default)
        self.bit: i64 = name_hash_bits(text[0], text[-1], len(text)) if text else 0
        self.memory = 0 if is_static else _NAME_MEMORY + len(text)


INVALID_NAME: Final = FieldName(b"", is_static=True)
_names: Final[dict[bytes, FieldName]] = {}


def field_name(text: bytes) -> FieldName:
    """Return the object for a received name, or `INVALID_NAME` (RFC 9113 8.2.1)."""
    name = _names.get(text)
    if name is None:
        if _VALID_NAME.fullmatch(text) is None:
            return INVALID_NAME
        name = memoise_by_name(_names, text, FieldName(text))
    return name


class DecodedField:
    """
    A received field.

    `size` is its size in bytes as RFC 7541 4.1 counts it. `has_valid_value` is false if the value
    has a control character other than a tab.
    """

    __slots__ = ("has_valid_value", "name", "size", "value")

    def __init__(self, name: FieldName, value: bytes) -> None:
        self.name = name
        self.value = value
        self.size: i64 = len(name.text) + len(value) + FIELD_BYTES
        self.has_valid_value = consists_of(value, _VALID_VALUE)

    @property
    def memory(self) -> int:
        """About how many bytes of memory the field occupies if it shares nothing with others."""
        return self.size + _FIELD_MEMORY + self.name.memory


Headers = list[DecodedField]


def as_pairs(fields: Headers) -> list[Field]:
    """Return the names and values of decoded fields."""
    return [(field.name.text, field.value) for field in fields]


def unchecked_header_lines(fields: Headers) -> bytes:
    """Like `header_lines_for_log` in `lb.http1.start_lines`, for the fields of a rejected request."""
    lines = b"".join([b"\r\n%b: %b" % (name, value) for name, value in as_pairs(fields)])
    return lines + b"\r\n" if lines.count(b"\n") == len(fields) else b""


def memory_size(fields: Headers) -> int:
    """Return about how many bytes of memory decoded fields occupy."""
    return sum([field.memory for field in fields])
