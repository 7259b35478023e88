"""
HPACK header compression (RFC 7541).

Fields are classified when they arrive as literals (see `lb.http2.fields`), and rejected later, with
their message. Whitespace around a value is accepted. RFC 9113 8.2.1 forbids it, but gRPC libraries
send it when they copy an error message verbatim.
"""

from typing import TYPE_CHECKING, Final

from lb.http.message import memoise_by_name
from lb.http2 import huffman
from lb.http2.fields import (
    CONNECTION_SPECIFIC,
    FIELD_BYTES,
    DecodedField,
    Field,
    FieldName,
    Headers,
    field_name,
)

if TYPE_CHECKING:
    from mypy_extensions import i64

TABLE_BYTES_MAX: Final = 4096  # Maximum bytes per dynamic table.
# Limits the CPU time for one block. A field, a table size update and 4 decoded bytes each count 1.
WORK_MAX: Final = 256 * 1024
REMEMBERED_BYTES_MAX: Final = 1024  # The encoder remembers the last block's lines up to this size.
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
_STATIC_FIELDS: Final = [DecodedField(FieldName(name, is_static=True), value) for name, value in _STATIC]
_SPACE: Final = 0x20
_DYNAMIC: Final = 62  # the index of the newest dynamic table entry
_BYTES: Final = [bytes((octet,)) for octet in range(256)]

# These values rarely repeat, so indexing them would only evict useful entries.
_RARELY_REPEATED: Final = frozenset(
    {b":path", b"age", b"content-length", b"content-range", b"etag", b"grpc-timeout",
     b"if-modified-since", b"if-none-match", b"last-modified", b"location", b"range", b"x-request-id"}
)  # fmt: skip
# Sent as never-indexed literals: an attacker who can add fields could otherwise guess their values
# from the compressed size (RFC 7541 7.1.3).
_SENSITIVE: Final = frozenset({b"authorization", b"proxy-authorization", b"set-cookie"})
_STATIC_NAMES: Final = {name: number for number, (name, _) in reversed(list(enumerate(_STATIC))) if number}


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
        "memory",
        "name",
        "rest",
        "size",
        "skip",
        "work",
    )  # fmt: skip

    def __init__(self) -> None:
        self.fields: Headers | None = []  # None once the block is over a limit
        self.size = 0  # The size of `fields` in bytes, as RFC 9113 6.5.2 counts it.
        self.memory = 0  # The bytes of memory that `fields` occupies.
        self.work = 0  # see WORK_MAX
        self.entries = 0  # fields and table size updates, including dropped ones
        self.has_field = False  # A field has been read, so no table size update may follow.
        self.expects = _FIELD
        self.indexed = False  # The current field is added to the table.
        self.name: FieldName | None = None  # The current field's name, unless it was skipped.
        self.rest = b""  # an incomplete integer or string
        self.skip = 0  # bytes of a skipped string that are still to come


class Decoder:
    """Decodes the header blocks that one peer sends."""

    __slots__ = (
        "_bytes",
        "_count_max",
        "_entries_max",
        "_fast_path_max",
        "_partial",
        "_size_max",
        "_table",
        "_table_max",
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
        self._table: list[DecodedField] = []  # the dynamic table, newest entry last
        self._bytes: i64 = 0
        self._table_max: i64 = TABLE_BYTES_MAX
        self._partial: _PartialBlock | None = None

    @property
    def buffered_bytes(self) -> int:
        """The bytes of memory that an incomplete block occupies."""
        state = self._partial
        if state is None:
            return 0
        fields = 0 if state.fields is None else state.memory
        name = 0 if state.name is None else len(state.name.text) + state.name.memory
        return fields + len(state.rest) + name

    def drop_partial_block(self) -> None:
        """Free an incomplete block. No further block can be decoded after that."""
        self._partial = None

    def decode(self, block: bytes) -> Headers | None:
        """
        Return a block's fields, or None if they are over a limit. Raises HpackError.

        After `feed`, `block` is the last fragment.
        """
        if self._partial is not None or len(block) > self._fast_path_max:
            return self._finish_block(block)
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

    def _finish_block(self, fragment: bytes) -> Headers | None:
        self.feed(fragment)
        state, self._partial = self._partial, None
        assert state is not None, "internal error: no HTTP/2 header block is open"
        if state.rest or state.skip or state.expects != _FIELD:
            raise HpackError("truncated HTTP/2 header field")
        return state.fields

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
                state.name, state.expects = self._lookup_field(number).name, _VALUE_STRING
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
            state.name = None if text is None else field_name(text)
            state.expects = _VALUE_STRING
            return start + size
        name, state.name, state.expects = state.name, None, _FIELD
        if name is None or text is None:
            state.fields, state.size = None, 0
            if state.indexed:
                self._evict(0)  # An entry that is larger than the table empties it (RFC 7541 4.4).
        else:
            field = DecodedField(name, text)
            if state.indexed:
                self._add_to_dynamic_table(field)
            self._collect_field(state, field)
        return start + size

    def _collect_field(self, state: _PartialBlock, field: DecodedField) -> None:
        if state.fields is not None:
            state.fields.append(field)
            state.size += field.size
            state.memory += field.memory
            if state.size > self._size_max or len(state.fields) > self._count_max:
                state.fields, state.size = None, 0

    def _decode_block(self, block: bytes) -> Headers | None:
        fields: Headers = []
        size: i64 = 0
        at: i64 = 0
        end: i64 = len(block)
        while at < end:
            octet: i64 = block[at]
            if octet >= 0x80:
                number: i64 = octet & 0x7F
                at += 1
                if number == 0x7F:
                    number, at = _decode_integer(block, at, 0x7F)
                field = self._lookup_field(number)
            elif 0x20 <= octet < 0x40:
                at = self._decode_size_update(block, at, first=not fields)
                continue
            else:
                field, at = self._decode_literal(block, at, octet)
            fields.append(field)
            size += field.size
        if at > end:
            raise HpackError("a string is longer than its HTTP/2 header block")
        return None if size > self._size_max or len(fields) > self._count_max else fields

    def _lookup_field(self, number: i64) -> DecodedField:
        if 0 < number < _DYNAMIC:
            return _STATIC_FIELDS[number]
        if not number or number - _DYNAMIC >= len(self._table):
            raise HpackError("invalid HPACK table index")
        return self._table[_DYNAMIC - 1 - number]

    def _decode_literal(self, block: bytes, at: int, octet: int) -> tuple[DecodedField, int]:
        """Read a literal field (RFC 7541 6.2), adding it to the table if it is to be indexed."""
        mask = 0x3F if octet >= 0x40 else 0x0F
        number = octet & mask
        at += 1
        if number == mask:
            number, at = _decode_integer(block, at, mask)
        if number:
            name = self._lookup_field(number).name
        else:
            name, at = _decode_name(block, at)
        value, at = _decode_string(block, at)
        field = DecodedField(name, value)
        if octet >= 0x40:
            self._add_to_dynamic_table(field)
        return field, at

    def _add_to_dynamic_table(self, field: DecodedField) -> None:
        self._evict(self._table_max - field.size)
        if field.size <= self._table_max:
            self._table.append(field)
            self._bytes += field.size

    def _evict(self, size_max: i64) -> None:
        """Evict the oldest entries until the table has at most `size_max` bytes."""
        while self._table and self._bytes > size_max:
            self._bytes -= self._table.pop(0).size  # A table has at most 128 entries.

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


_decoded_names: Final[dict[bytes, FieldName]] = {}  # The key is the encoded string, including its length.


def _decode_name(block: bytes, at: int) -> tuple[FieldName, int]:
    """Read a literal name. A proxy's table is too small for all its visitors, so it repeats the names."""
    encoded = block[at : at + 1 + (block[at] & 0x7F)]
    name = _decoded_names.get(encoded)
    if name is not None:
        return name, at + len(encoded)
    text, end = _decode_string(block, at)
    name = field_name(text)
    if end == at + len(encoded):  # Otherwise, the string is truncated, or its length takes several bytes.
        memoise_by_name(_decoded_names, encoded, name)
    return name, end


def _encode_integer(number: int, mask: int, first: int) -> bytes:
    """Encode an integer (RFC 7541 5.1). `mask` is the prefix mask, `first` the leading bits."""
    if number < mask:
        return _BYTES[first | number]
    encoded = _BYTES[first | mask]
    number -= mask
    while number >= 0x80:
        encoded += _BYTES[number & 0x7F | 0x80]
        number >>= 7
    return encoded + _BYTES[number]


class _EncodedName:
    """
    How the encoder writes the fields that have one name.

    Attributes:
        size: The length of the name.
        is_dropped: HTTP/2 forbids the name.
        may_index: Fields with this name are added to the dynamic table.
        indexing_start: The start of a literal field that is added to the table, up to its value.
        literal_start: The same for a field that is not added.
        static: The encoded fields of the static table that have this name, by value.
    """

    __slots__ = ("indexing_start", "is_dropped", "literal_start", "may_index", "size", "static")

    def __init__(self, name: bytes) -> None:
        number = _STATIC_NAMES.get(name, 0)
        text = b"" if number else _encode_integer(len(name), 0x7F, 0) + name
        self.size = len(name)
        self.is_dropped = name in CONNECTION_SPECIFIC
        self.may_index = name not in _SENSITIVE and name not in _RARELY_REPEATED
        self.indexing_start = _encode_integer(number, 0x3F, 0x40) + text
        self.literal_start = _encode_integer(number, 0x0F, 0x10 if name in _SENSITIVE else 0) + text
        self.static = _STATIC_VALUES.get(name)


_STATIC_VALUES: Final = {
    name: {value: _BYTES[0x80 | number] for number, (each, value) in enumerate(_STATIC) if each == name}
    for name, value in _STATIC
    if value
}
_encoded_names: Final[dict[bytes, _EncodedName]] = {}  # The key is the name as it was spelled.


def _encoded_name(spelled: bytes) -> _EncodedName:
    name = _encoded_names.get(spelled)
    if name is None:
        name = memoise_by_name(_encoded_names, spelled, _EncodedName(spelled.lower()))
    return name


class _TableEntry:
    """An entry of the encoder's dynamic table."""

    __slots__ = ("key", "next", "number", "size")

    def __init__(self, key: bytes, number: i64, size: i64) -> None:
        self.key = key  # This is b"" once the entry has been evicted.
        self.number = number  # how many entries were added before it
        self.size = size  # the length of its name and value
        self.next: _TableEntry | None = None  # the indexed line that last followed this one


def encode_without_table(fields: list[Field], lines: bytes) -> tuple[bytes, int]:
    """
    Return a header block that is valid on any connection, because it does not use the dynamic table.

    The arguments are those of `Encoder.encode`. The second result is the block's `Encoder.last_size`.
    """
    encoder = Encoder(table_max=0)
    return encoder.encode(fields, lines), encoder.last_size


class Encoder:
    """
    Encodes header blocks. Uses no Huffman coding, as repeated fields are indexed anyway.

    The dynamic table is keyed by a field's HTTP/1.1 line, so a line that repeats is not parsed. Lines
    also repeat in the same order, so most are recognised by one comparison with the expected entry.
    If all lines repeat, as those of an API do, their last encoding is reused.
    `last_size` is the total length of the names and values in the last block.
    """

    __slots__ = (
        "_added",
        "_bytes",
        "_first",
        "_last_lines",
        "_min_size",
        "_repeated_block",
        "_repeated_size",
        "_table",
        "_table_max",
        "last_size",
    )

    def __init__(self, table_max: int = TABLE_BYTES_MAX) -> None:
        self._table: dict[bytes, _TableEntry] = {}  # oldest entry first
        self._first: _TableEntry | None = None  # the first indexed line of the last block
        self._added: i64 = 0
        self._bytes: i64 = 0
        self._last_lines = b""  # the lines of the last block, or b""
        self._repeated_block = b""  # their encoding, if they have repeated and the table is unchanged since
        self._repeated_size: i64 = 0  # their part of `last_size`
        self._table_max = table_max
        self._min_size = -1  # the smallest table size since the last block, or -1 if unchanged
        self.last_size: i64 = 0

    def set_max_table_size(self, size: int) -> None:
        """Apply the peer's SETTINGS_HEADER_TABLE_SIZE."""
        size = min(size, TABLE_BYTES_MAX)
        if size != self._table_max:
            self._min_size = size if self._min_size < 0 else min(size, self._min_size)
            self._table_max = size
            self._evict(size)

    @property
    def must_send_table_size(self) -> bool:
        """Whether the next block must come from `encode`, because it has to announce a new table size."""
        return self._min_size >= 0

    def forget_last_lines(self) -> None:
        """Free the remembered lines, which an idle connection should not hold."""
        self._last_lines = self._repeated_block = b""

    def encode(self, fields: list[Field], lines: bytes = b"") -> bytes:
        """
        Return a header block, without any connection-specific fields.

        Args:
            fields: The first fields of the block.
            lines: Further fields, as valid HTTP/1.1 header lines that are each preceded by CRLF.
        """
        pieces: list[bytes] = []
        self.last_size = 0
        if self.must_send_table_size:
            # The decoder must evict the same entries (RFC 7541 4.2).
            if self._min_size < self._table_max:
                pieces.append(_encode_integer(self._min_size, 0x1F, 0x20))
            pieces.append(_encode_integer(self._table_max, 0x1F, 0x20))
            self._min_size = -1
        for text, value in fields:
            name = _encoded_name(text)
            if name.static is not None and (encoded := name.static.get(value)) is not None:
                pieces.append(encoded)
                self.last_size += name.size + len(value)
            else:
                key = b"%b\r%b" % (text, value) if name.may_index else b""  # No line can equal this key.
                self._append_field(pieces, name, value, key)
        if lines and lines == self._last_lines:
            pieces.append(self._encode_repeated_lines(lines))
        elif lines:
            self._last_lines, self._repeated_block = lines if len(lines) <= REMEMBERED_BYTES_MAX else b"", b""
            self._append_lines(pieces, lines)
        return b"".join(pieces)

    def _encode_repeated_lines(self, lines: bytes) -> bytes:
        if self._repeated_block:
            self.last_size += self._repeated_size
            return self._repeated_block
        pieces: list[bytes] = []
        added, size = self._added, self.last_size
        self._append_lines(pieces, lines)
        block = b"".join(pieces)
        if self._added == added:  # Otherwise, sending it again would add its entries a second time.
            self._repeated_block, self._repeated_size = block, self.last_size - size
        return block

    def _append_lines(self, pieces: list[bytes], lines: bytes) -> None:
        previous: _TableEntry | None = None
        for line in lines[2:].split(b"\r\n"):
            entry = self._first if previous is None else previous.next
            if entry is not None and entry.key == line:
                self._append_index(pieces, entry)
                previous = entry
                continue
            if line in (b"Connection: TE", b"Transfer-Encoding: chunked"):
                continue  # Every gRPC call has both, and `_append_field` would drop them.
            text, _, value = line.partition(b":")
            entry = self._append_field(pieces, _encoded_name(text), _strip(value), line)
            if entry is not None:
                if previous is None:
                    self._first = entry
                elif previous.key:
                    previous.next = entry
                previous = entry

    def _append_field(
        self, pieces: list[bytes], name: _EncodedName, value: bytes, key: bytes
    ) -> _TableEntry | None:
        """Append a field, indexing it unless it is sensitive, large or rarely repeated; return its entry."""
        if name.is_dropped:
            return None
        entry = self._table.get(key) if name.may_index else None
        if entry is not None:
            self._append_index(pieces, entry)
            return entry
        size = name.size + len(value)
        self.last_size += size
        # The second limit keeps whitespace in keys from taking more memory than the table's size.
        if name.may_index and (size + FIELD_BYTES) * 2 <= self._table_max and len(key) <= size + FIELD_BYTES:
            pieces.append(name.indexing_start)
            self._evict(self._table_max - size - FIELD_BYTES)
            entry = self._table[key] = _TableEntry(key, self._added, size)
            self._added += 1
            self._bytes += size + FIELD_BYTES
        else:
            pieces.append(name.literal_start)
        pieces.append(_encode_integer(len(value), 0x7F, 0))
        pieces.append(value)
        return entry

    def _append_index(self, pieces: list[bytes], entry: _TableEntry) -> None:
        pieces.append(_encode_integer(_DYNAMIC + self._added - 1 - entry.number, 0x7F, 0x80))
        self.last_size += entry.size

    def _evict(self, size_max: int) -> None:
        """Make room in the table. Every change of the table begins with this."""
        self._repeated_block = b""  # Its indexes are about to become wrong.
        while self._bytes > size_max:
            entry = next(each for each in self._table.values())  # mypyc needs no iterator for this.
            del self._table[entry.key]
            entry.key, entry.next = b"", None
            self._bytes -= entry.size + FIELD_BYTES


def _strip(value: bytes) -> bytes:
    """Strip the whitespace around a line's value. In compiled code, a slice is faster than `strip`."""
    if len(value) > 1 and value[0] == _SPACE and value[1] > _SPACE and value[-1] > _SPACE:
        return value[1:]
    return value.strip(b" \t")
