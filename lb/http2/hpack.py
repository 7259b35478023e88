"""
HPACK header compression (RFC 7541).

Names are validated when they arrive as literals, so the dynamic table never holds an invalid name.
Values are validated later by the header parser, which strips surrounding whitespace. RFC 9113 8.2.1
forbids that whitespace, but gRPC libraries send it when they copy an error message verbatim.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from typing import Final

from lb.http2 import huffman

Field = tuple[bytes, bytes]

TABLE_BYTES_MAX: Final = 4096  # Maximum bytes per dynamic table.
FIELD_BYTES: Final = 32  # overhead per entry (RFC 7541 4.1)
REPEATED_BYTES_MAX: Final = 4096  # the largest block that is cached in case it repeats
# Limits the CPU time for one block. A field, a table size update and 4 decoded bytes each count 1.
WORK_MAX: Final = 256 * 1024
_FIELD_MEMORY: Final = 96  # bytes that the objects of a field take in addition to FIELD_BYTES
_INTEGER_BYTES_MAX: Final = 4
# A longer string cannot fit into the table, because a Huffman code has at most 30 bits.
_INDEXABLE_BYTES_MAX: Final = TABLE_BYTES_MAX * 4
# What comes next in a block.
_FIELD: Final = 0
_NAME_STRING: Final = 1
_VALUE_STRING: Final = 2
_STATIC_TABLE_TEXT: Final = (
    b":authority=|:method=GET|:method=POST|:path=/|:path=/index.html|:scheme=http|:scheme=https|"
    b":status=200|:status=204|:status=206|:status=304|:status=400|:status=404|:status=500|"
    b"accept-charset=|accept-encoding=gzip, deflate|accept-language=|accept-ranges=|accept=|"
    b"access-control-allow-origin=|age=|allow=|authorization=|cache-control=|content-disposition=|"
    b"content-encoding=|content-language=|content-length=|content-location=|content-range=|"
    b"content-type=|cookie=|date=|etag=|expect=|expires=|from=|host=|if-match=|if-modified-since=|"
    b"if-none-match=|if-range=|if-unmodified-since=|last-modified=|link=|location=|max-forwards=|"
    b"proxy-authenticate=|proxy-authorization=|range=|referer=|refresh=|retry-after=|server=|"
    b"set-cookie=|strict-transport-security=|transfer-encoding=|user-agent=|vary=|via=|"
    b"www-authenticate="
)
_STATIC: Final[list[Field]] = [
    (name, value)
    for name, _, value in (each.partition(b"=") for each in (b"=|" + _STATIC_TABLE_TEXT).split(b"|"))
]
_DYNAMIC: Final = len(_STATIC)  # the index of the newest dynamic table entry
INVALID_FIELD: Final[Field] = (b"", b"")  # replaces a field that has an invalid name
NAMES_MAX: Final = 1024  # size of the cache of validated names
_NAME: Final = re.compile(rb":?[!#$%&'*+\-.^_`|~0-9a-z]+")

# These values rarely repeat, so indexing them would only evict useful entries.
_RARELY_REPEATED: Final = frozenset(
    {b":path", b"age", b"content-length", b"content-range", b"etag", b"if-modified-since",
     b"if-none-match", b"last-modified", b"location", b"range", b"x-request-id"}
)  # fmt: skip
# Sent as never-indexed literals: an attacker who can add fields could otherwise guess their values
# from the compressed size (RFC 7541 7.1.3).
_SENSITIVE: Final = frozenset({b"authorization", b"proxy-authorization", b"set-cookie"})
_STATIC_NAMES: Final = {name: number for number, (name, _) in reversed(list(enumerate(_STATIC))) if number}

_names: set[bytes] = {name for name, _ in _STATIC if name}


def _is_valid_name(name: bytes) -> bool:
    """Return whether `name` is a valid field name, and cache it if so."""
    if _NAME.fullmatch(name) is None:
        return False
    if len(_names) < NAMES_MAX and len(name) < 64:
        _names.add(name)
    return True


class HpackError(Exception):
    """A decoding error. The state of the dynamic table is unknown afterwards."""


class _PartialBlock:
    """The decoder's position within a header block that arrives in several fragments."""

    __slots__ = (
        "entries",
        "expects",
        "fields",
        "has_field",
        "indexed",
        "name",
        "rest",
        "size",
        "skip",
        "work",
    )  # fmt: skip

    def __init__(self) -> None:
        self.fields: list[Field] | None = []  # None once the block is over a limit
        self.size = 0  # The size of `fields` in bytes, as RFC 9113 6.5.2 counts it.
        self.work = 0  # see WORK_MAX
        self.entries = 0  # fields and table size updates, including dropped ones
        self.has_field = False  # A field has been read, so no table size update may follow.
        self.expects = _FIELD
        self.indexed = False  # The current field is added to the table.
        self.name: bytes | None = b""  # The current field's name, or None if it was skipped.
        self.rest = b""  # an incomplete integer or string
        self.skip = 0  # bytes of a skipped string that are still to come


class Decoder:
    """Decodes the header blocks that one peer sends."""

    __slots__ = (
        "_block",
        "_bytes",
        "_count_max",
        "_entries_max",
        "_fast_path_max",
        "_partial",
        "_size_max",
        "_sizes",
        "_table",
        "_table_max",
        "repeated",
    )  # fmt: skip

    def __init__(self, size_max: int, count_max: int, entries_max: int = WORK_MAX) -> None:
        """
        Drop blocks of more than `size_max` bytes or `count_max` fields.

        A block of more than `entries_max` entries is not read to its end, which is an HpackError.
        """
        self._entries_max = entries_max
        # Each entry takes a byte, so the entries of a block up to this size need not be counted.
        self._fast_path_max = min(entries_max, _INDEXABLE_BYTES_MAX)
        self._size_max = size_max
        self._count_max = count_max
        self._table: list[Field] = []  # the dynamic table, newest entry last
        self._sizes: deque[int] = deque()  # the entries' sizes as received
        self._bytes = 0
        self._table_max = TABLE_BYTES_MAX
        self._block: bytes | None = None  # the last block, if it left the table unchanged
        self.repeated: tuple[Field, ...] | None = None  # its fields; the same object on each repeat
        self._partial: _PartialBlock | None = None

    @property
    def buffered_bytes(self) -> int:
        """The bytes of memory that an incomplete block occupies."""
        state = self._partial
        if state is None:
            return 0
        fields = 0 if state.fields is None else state.size + _FIELD_MEMORY * len(state.fields)
        return fields + len(state.rest) + len(state.name or b"")

    def drop_partial_block(self) -> None:
        """Free an incomplete block. No further block can be decoded after that."""
        self._partial = None

    def decode(self, block: bytes) -> tuple[Field, ...] | None:
        """
        Return a block's fields, or None if they are over a limit. Raises HpackError.

        After `feed`, `block` is the last fragment.
        """
        if self._partial is not None or len(block) > self._fast_path_max:
            return self._finish_block(block)
        if block == self._block:
            return self.repeated
        try:
            return self._decode_block(block)
        except IndexError:
            raise HpackError("truncated HTTP/2 header field") from None

    def feed(self, fragment: bytes) -> None:
        """
        Decode a fragment of a block that continues. Raises HpackError.

        A block that is over a limit must still be read, because later blocks depend on its changes
        to the table (RFC 9113 4.3). Its fields are dropped and its long strings are skipped, so
        memory use depends on the limits and not on the size of the block.
        """
        state = self._partial
        if state is None:
            state = self._partial = _PartialBlock()
            self._block = self.repeated = None
        data, at = state.rest + fragment, state.skip
        try:
            while at < len(data):
                if state.expects == _FIELD:
                    at = self._read_field_prefix(state, data, at)
                else:
                    at = self._read_name_or_value(state, data, at)
        except IndexError:
            pass  # The next fragment completes what begins at `at`.
        state.rest, state.skip = data[at:], max(0, at - len(data))

    def _finish_block(self, fragment: bytes) -> tuple[Field, ...] | None:
        self.feed(fragment)
        state, self._partial = self._partial, None
        assert state is not None, "internal error: no HTTP/2 header block is open"
        if state.rest or state.skip or state.expects != _FIELD:
            raise HpackError("truncated HTTP/2 header field")
        return None if state.fields is None else tuple(state.fields)

    def _read_field_prefix(self, state: _PartialBlock, data: bytes, at: int) -> int:
        """Read up to the first string of a field. IndexError leaves all state unchanged."""
        octet = data[at]
        if 0x20 <= octet < 0x40:
            at = self._decode_size_update(data, at, first=not state.has_field)
        else:
            mask = 0x7F if octet >= 0x80 else 0x3F if octet >= 0x40 else 0x0F
            number, at = octet & mask, at + 1
            if number == mask:
                number, at = _decode_integer(data, at, mask)
            state.has_field, state.indexed = True, octet >= 0x40
            if octet >= 0x80:
                self._collect_field(state, self._lookup_field(number))
            elif number:
                state.name, state.expects = self._lookup_field(number)[0], _VALUE_STRING
            else:
                state.expects = _NAME_STRING
        state.work += 1
        state.entries += 1
        if state.work > WORK_MAX or state.entries > self._entries_max:
            raise HpackError("the HTTP/2 header block has too many fields")
        return at

    def _read_name_or_value(self, state: _PartialBlock, data: bytes, at: int) -> int:
        """Read or skip a name or a value. IndexError leaves all state unchanged."""
        size, start = data[at] & 0x7F, at + 1
        if size == 0x7F:
            size, start = _decode_integer(data, start, 0x7F)
        text: bytes | None = None
        wanted = state.fields is not None and size <= self._size_max - state.size
        if wanted or (state.indexed and size <= _INDEXABLE_BYTES_MAX):
            if start + size > len(data):
                raise IndexError
            text = _decode_string(data, at)[0]
            state.work += size // 4
        if state.expects == _NAME_STRING:
            state.name = text if text is None or text in _names or _is_valid_name(text) else b""
            state.expects = _VALUE_STRING
            return start + size
        name, state.name, state.expects = state.name, b"", _FIELD
        if name is None or text is None:
            state.fields, state.size = None, 0
            if state.indexed:
                self._evict(0)  # An entry that is larger than the table empties it (RFC 7541 4.4).
        else:
            field = (name, text) if name else INVALID_FIELD
            if state.indexed:
                self._add_to_dynamic_table(field, len(name) + len(text) + FIELD_BYTES)
            self._collect_field(state, field)
        return start + size

    def _collect_field(self, state: _PartialBlock, field: Field) -> None:
        if state.fields is not None:
            state.fields.append(field)
            state.size += len(field[0]) + len(field[1]) + FIELD_BYTES
            if state.size > self._size_max or len(state.fields) > self._count_max:
                state.fields, state.size = None, 0

    def _decode_block(self, block: bytes) -> tuple[Field, ...] | None:
        self._block = self.repeated = None
        fields: list[Field] = []
        repeatable, at, end = True, 0, len(block)
        while at < end:
            octet = block[at]
            if octet >= 0x80:
                number = octet & 0x7F
                at += 1
                if number == 0x7F:
                    number, at = _decode_integer(block, at, 0x7F)
                fields.append(self._lookup_field(number))
            elif 0x20 <= octet < 0x40:
                at = self._decode_size_update(block, at, first=not fields)
                repeatable = False
            else:
                field, at = self._decode_literal(block, at, octet)
                fields.append(field)
                repeatable = repeatable and octet < 0x40
        if at > end:
            raise HpackError("a string is longer than its HTTP/2 header block")
        found = None if self._exceeds_limits(fields, end) else tuple(fields)
        if repeatable and end <= REPEATED_BYTES_MAX:
            self._block, self.repeated = block, found
        return found

    def _exceeds_limits(self, fields: list[Field], size: int) -> bool:
        """Whether `fields`, decoded from a block of `size` bytes, exceed a limit."""
        if len(fields) > self._count_max:
            return True
        if size + len(fields) * (TABLE_BYTES_MAX + FIELD_BYTES) <= self._size_max:
            return False  # Within the limit even if every field is as large as the table.
        size = sum([len(name) + len(value) + FIELD_BYTES for name, value in fields])
        return size > self._size_max

    def _lookup_field(self, number: int) -> Field:
        if 0 < number < _DYNAMIC:
            return _STATIC[number]
        if not number or number - _DYNAMIC >= len(self._table):
            raise HpackError("invalid HPACK table index")
        return self._table[_DYNAMIC - 1 - number]

    def _decode_literal(self, block: bytes, at: int, octet: int) -> tuple[Field, int]:
        """Read a literal field (RFC 7541 6.2), adding it to the table if it is to be indexed."""
        mask = 0x3F if octet >= 0x40 else 0x0F
        number = octet & mask
        at += 1
        if number == mask:
            number, at = _decode_integer(block, at, mask)
        if number:
            name = self._lookup_field(number)[0]
        else:
            name, at = _decode_string(block, at)
            if name not in _names and not _is_valid_name(name):
                name = b""
        value, at = _decode_string(block, at)
        field = (name, value) if name else INVALID_FIELD
        if octet >= 0x40:
            self._add_to_dynamic_table(field, len(name) + len(value) + FIELD_BYTES)
        return field, at

    def _add_to_dynamic_table(self, field: Field, size: int) -> None:
        self._evict(self._table_max - size)
        if size <= self._table_max:
            self._table.append(field)
            self._sizes.append(size)
            self._bytes += size

    def _evict(self, size_max: int) -> None:
        """Evict the oldest entries until the table has at most `size_max` bytes."""
        evicted = 0
        while self._sizes and self._bytes > size_max:
            self._bytes -= self._sizes.popleft()
            evicted += 1
        if evicted:
            del self._table[:evicted]

    def _decode_size_update(self, block: bytes, at: int, *, first: bool) -> int:
        size, at = block[at] & 0x1F, at + 1
        if size == 0x1F:
            size, at = _decode_integer(block, at, 0x1F)
        if size > TABLE_BYTES_MAX or not first:
            raise HpackError("invalid HPACK dynamic table size")
        self._table_max = size
        self._evict(size)
        return at


def _decode_integer(block: bytes, at: int, number: int) -> tuple[int, int]:
    """Read the rest of an integer whose prefix is full (RFC 7541 5.1); return it and its end."""
    for shift in range(0, 7 * _INTEGER_BYTES_MAX, 7):
        octet = block[at]
        at += 1
        number += (octet & 0x7F) << shift
        if octet < 0x80:
            return number, at
    raise HpackError("an HPACK integer is too long")


def _decode_string(block: bytes, at: int) -> tuple[bytes, int]:
    first = block[at]
    size = first & 0x7F
    at += 1
    if size == 0x7F:
        size, at = _decode_integer(block, at, 0x7F)
    end = at + size  # The caller detects a string that overruns the block.
    if first < 0x80:
        return block[at:end], end
    text = huffman.decode(block[at:end])
    if text is None:
        raise HpackError("invalid Huffman encoding in an HTTP/2 header")
    return text, end


def _encode_integer(number: int, mask: int, first: int) -> bytes:
    """Encode an integer (RFC 7541 5.1). `mask` is the prefix mask, `first` the leading bits."""
    if number < mask:
        return bytes((first | number,))
    encoded = bytearray((first | mask,))
    number -= mask
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


_ENCODED_STATIC: Final = {
    field: _encode_integer(number, 0x7F, 0x80) for number, field in enumerate(_STATIC) if number
}


class Encoder:
    """Encodes header blocks. Uses no Huffman coding, as repeated fields are indexed anyway."""

    __slots__ = ("_added", "_bytes", "_last", "_last_block", "_min_size", "_numbers", "_order",
                 "_table_max")  # fmt: skip

    def __init__(self) -> None:
        self._numbers: dict[Field, int] = {}  # each entry's insertion number
        self._order: deque[Field] = deque()
        self._added = 0
        self._bytes = 0
        self._table_max = TABLE_BYTES_MAX
        self._min_size = -1  # the smallest table size since the last block, or -1 if unchanged
        self._last: object = None
        self._last_block = b""

    def set_max_table_size(self, size: int) -> None:
        """Apply the peer's SETTINGS_HEADER_TABLE_SIZE."""
        size = min(size, TABLE_BYTES_MAX)
        if size != self._table_max:
            self._min_size = size if self._min_size < 0 else min(size, self._min_size)
            self._table_max = size
            self._last = None
            self._evict(size)

    def encode(self, fields: Iterable[Field]) -> bytes:
        """Return a header block. The result is cached by identity, so do not mutate `fields`."""
        if fields is self._last:
            return self._last_block
        added, pieces = self._added, []
        if self._min_size >= 0:
            # The decoder must evict the same entries (RFC 7541 4.2).
            if self._min_size < self._table_max:
                pieces.append(_encode_integer(self._min_size, 0x1F, 0x20))
            pieces.append(_encode_integer(self._table_max, 0x1F, 0x20))
            self._min_size = -1
        numbers = self._numbers
        for field in fields:
            coded = _ENCODED_STATIC.get(field)
            if coded is None:
                number = numbers.get(field)
                if number is None:
                    coded = self._encode_literal(field)
                else:
                    coded = _encode_integer(_DYNAMIC + self._added - 1 - number, 0x7F, 0x80)
            pieces.append(coded)
        block = b"".join(pieces)
        self._last = fields if added == self._added else None
        self._last_block = block
        return block

    def _encode_literal(self, field: Field) -> bytes:
        """Encode a literal field, indexing it unless it is sensitive, large or rarely repeated."""
        name, value = field
        size = len(name) + len(value) + FIELD_BYTES
        number = _STATIC_NAMES.get(name, 0)
        if name in _SENSITIVE:
            start = _encode_integer(number, 0x0F, 0x10)
        elif name in _RARELY_REPEATED or size * 2 > self._table_max:
            start = _encode_integer(number, 0x0F, 0)
        else:
            start = _encode_integer(number, 0x3F, 0x40)
            self._evict(self._table_max - size)
            self._numbers[field] = self._added
            self._order.append(field)
            self._added += 1
            self._bytes += size
        if not number:
            start += _encode_integer(len(name), 0x7F, 0) + name
        return b"%b%b%b" % (start, _encode_integer(len(value), 0x7F, 0), value)

    def _evict(self, size_max: int) -> None:
        while self._order and self._bytes > size_max:
            field = self._order.popleft()
            del self._numbers[field]
            self._bytes -= len(field[0]) + len(field[1]) + FIELD_BYTES
