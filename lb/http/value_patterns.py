"""
Matches the values of headers, cookies and query parameters against a route's patterns.

Clients choose these values, so matching takes time linear in their length, and runs no Python code
per value or per byte. The cost of a missing name or an exact pattern does not grow with the request,
so a config can have thousands of them. Regular expressions use RE2, which never backtracks
(decision 66).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from functools import lru_cache, partial
from importlib import import_module
from typing import Any, Final

from lb.http.header_policy import HOP_BY_HOP
from lb.http.match_values import Values
from lb.http.message import header_values
from lb.http.paths import percent_decode

# Returns all values of a lower-case header name, of `cookie:NAME` or of `query:NAME`.
ValueLookup = Callable[[str], Sequence[str]]

SECRET_LENGTH_MIN: Final = 16  # A shorter value is guessable, so it is not treated as a secret.
REGEX_SIZE_MAX: Final = 10_000  # RE2 instructions: about an expression's length with `{n}` written out.
# The largest `n` in `{n}`. For `a.{n}b`, a client can make RE2 track `n` partial matches at each byte.
REGEX_REPEAT_MAX: Final = 64
REGEX_MEMORY_MAX: Final = 2 * 1024 * 1024  # Bytes for one expression and its cached DFA states.
NAMES_CACHED_MAX: Final = 256  # Compiled patterns. The names come from the config.
SEARCHES_MAX: Final = 4  # Names that are searched for in a request before all its names are indexed.

_REGEX_SYNTAX: Final = re.compile(r"[\\.^$*+?()\[\]{}|]")
_COUNTED_REPEAT: Final = re.compile(r"(?<!\\x)\{([0-9]++)(?:,([0-9]*+))?\}")
_TOKEN_RUN: Final = re.compile(r"[\w+/=-]+")
_MEDIA_TYPE: Final = re.compile(r"(?:application|multipart|text)/[a-z+-]+")
# Patterns for the bytes of a parameter name that do not stand for themselves. `(?!)` never matches.
_UNENCODED_SPELLINGS: Final = {
    ord(" "): rb"\+",
    ord("%"): rb"%(?![0-9A-Fa-f]{2})",
    **dict.fromkeys(b"+&=", rb"(?!)"),
}
# A `%` that stays as it is: it begins no escape, or it encodes the line feed that separates values.
_LITERAL_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})|%(?=0[Aa])")
_TRAILING_BLANKS: Final = re.compile(rb"(?<![ \t])[ \t]++(?=\n)")
_HEADER_NAME: Final = re.compile(rb"\n([^:\r]*+)")
_COOKIE_NAME: Final = re.compile(rb";[ \t]*+([^;= \t]++)")
_PARAMETER_NAME: Final = re.compile(rb"&([^&=]++)")


class PatternKind(Enum):
    """How a pattern compares a value. Each value is the verb that `lb explain` prints."""

    EXACT = "be"
    PREFIX = "start with"
    SUFFIX = "end with"
    SUBSTRING = "contain"
    REGEX = "match"
    PRESENT = "be present"


class ValuePattern:
    """
    A pattern from a route's `header`, `cookie` or `query`.

    The forms are `value` or `=value` (exact), `prefix*`, `*suffix`, `*substring*`, `*` (any value)
    and `~regex`. `text` is the pattern without these marks.
    """

    __slots__ = ("_needle", "_regex", "kind", "text")

    def __init__(self, pattern: str) -> None:
        kind, text = _pattern_kind_and_text(pattern)
        self.kind = kind
        self.text = text
        self._regex: Any = None
        start = "\n" if kind in (PatternKind.EXACT, PatternKind.PREFIX) else ""
        end = "\n" if kind in (PatternKind.EXACT, PatternKind.SUFFIX) else ""
        self._needle: bytes | None = (start + text + end).encode(errors="replace")
        if kind is PatternKind.REGEX and _REGEX_SYNTAX.search(text):
            self._needle = None

    def compile(self) -> None:
        """Prepare the regular expression, if there is one. Raises ValueError if it is invalid."""
        if self._needle is None and self._regex is None:
            self._regex = _compile_regex(self.text)

    def matches(self, values: Sequence[str]) -> bool:
        """Whether any of the values matches. A value must not contain a line feed."""
        if not values:
            return False
        found = values if isinstance(values, Values) else Values(values)
        if self.kind is PatternKind.EXACT:
            return self.text in found.distinct
        if len(found) == 1 and self.kind in (PatternKind.PREFIX, PatternKind.SUFFIX):
            return (found[0].startswith if self.kind is PatternKind.PREFIX else found[0].endswith)(self.text)
        key = (self.kind, self.text)
        if key not in found.results:
            found.results[key] = self._search(found)
        return found.results[key]

    def _search(self, values: Values) -> bool:
        if self._needle is not None:
            return self._needle in values.newline_wrapped
        self.compile()
        return self._regex.search(values.lines) is not None

    def covers(self, other: ValuePattern) -> bool:
        """Whether this pattern is known to match every value that `other` matches."""
        if other.kind is PatternKind.EXACT:
            return self.matches([other.text])
        if PatternKind.REGEX in (self.kind, other.kind):
            return self.kind is PatternKind.PRESENT or (self.kind, self.text) == (other.kind, other.text)
        return (self._needle or b"") in (other._needle or b"")


def _pattern_kind_and_text(pattern: str) -> tuple[PatternKind, str]:
    if pattern[:1] in ("=", "~"):
        return PatternKind.EXACT if pattern[0] == "=" else PatternKind.REGEX, pattern[1:]
    if pattern == "*":
        return PatternKind.PRESENT, ""
    if pattern[:1] == "*":
        if pattern[-1] == "*":
            return PatternKind.SUBSTRING, pattern[1:-1]
        return PatternKind.SUFFIX, pattern[1:]
    return (PatternKind.PREFIX, pattern[:-1]) if pattern[-1:] == "*" else (PatternKind.EXACT, pattern)


def _compile_regex(source: str) -> Any:
    """Compile an expression that is applied to each line of its input."""
    if not {r"\A", r"\z"}.isdisjoint(re.findall(r"\\.", source)):
        raise ValueError(r"\A and \z are not supported; use ^ and $")
    for bounds in _COUNTED_REPEAT.findall(source):
        if any(float(each) > REGEX_REPEAT_MAX for each in bounds if each):
            raise ValueError(f"a repetition count is above {REGEX_REPEAT_MAX}; use + or *")
    re2 = import_module("re2")  # Only the processes that need the library pay for its memory.
    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.never_nl = True
    options.max_mem = REGEX_MEMORY_MAX
    try:
        regex = re2.compile(b"(?m)" + source.encode(), options)
    except re2.error as error:
        # The rest of the message quotes the expression, which may contain a secret.
        raise ValueError(error.args[0].decode(errors="replace").partition(":")[0]) from None
    if regex.programsize > REGEX_SIZE_MAX:
        raise ValueError("pattern too large")
    return regex


def redact_pattern_if_secret(pattern: str) -> str:
    """Return a pattern for display, or `***` if it could contain a secret."""
    is_exact = _pattern_kind_and_text(pattern)[0] is PatternKind.EXACT
    words = [pattern] if is_exact else _TOKEN_RUN.findall(pattern)
    is_secret = any(len(word) >= SECRET_LENGTH_MIN and not _MEDIA_TYPE.fullmatch(word) for word in words)
    return "***" if is_secret else pattern


class HeaderCookieQueryLookup:
    """
    The headers, cookies and query parameters of one request. Each is extracted at most once.

    `block` holds the header lines, each preceded by CRLF. `target` is the request target.
    """

    __slots__ = ("_block", "_found", "_names", "_target")

    def __init__(self, block: bytes, target: bytes) -> None:
        self._block = block
        self._target = target
        self._found: dict[str, Values] | None = None
        self._names: dict[str, set[bytes]] | None = None

    @property
    def was_queried(self) -> bool:
        """Whether a value was looked up. If so, a decision may not hold for other requests."""
        return self._found is not None

    def get(self, key: str) -> list[str]:
        """Return all values for a `ValueLookup` key, decoded as UTF-8."""
        if self._found is None:
            self._found = {}
        values = self._found.get(key)
        if values is None:
            source, _, name = key.partition(":") if ":" in key else ("header", "", key)
            if len(self._found) >= SEARCHES_MAX and name.encode() not in self._names_in(source):
                lines = b""
            elif source == "header":
                lines = _join_lines(header_values(self._block, name.encode()))
            elif source == "cookie":
                lines = _joined_cookie_values(header_values(self._block, b"cookie"), name.encode())
            else:
                lines = _joined_query_values(self._target.partition(b"?")[2], name.encode())
            values = self._found[key] = Values(lines.decode(errors="replace").split("\n")[1:-1])
        return values

    def _names_in(self, source: str) -> set[bytes]:
        """Return the names of all headers, cookies or query parameters of the request."""
        if self._names is None:
            self._names = {}
        if source not in self._names:
            if source == "header":
                names = _HEADER_NAME.findall(self._block.lower())
            elif source == "cookie":
                names = _COOKIE_NAME.findall(b";" + b";".join(header_values(self._block, b"cookie")))
            else:
                encoded = _PARAMETER_NAME.findall(b"&" + self._target.partition(b"?")[2])
                names = _percent_decode_lines(b"\n".join(encoded).replace(b"+", b" ")).split(b"\n")
            self._names[source] = set(names)
        return self._names[source]

    def alternative_interpretations(self) -> Iterator[ValueLookup]:
        """
        Yield the other ways in which a backend could see the values that have been looked up.

        Of a repeated name, some backends use the first value and others the last. Some percent-decode
        cookies. No backend receives a header that Connection lists (RFC 9110 7.6.1).
        """
        found = {key: values for key, values in (self._found or {}).items() if values}
        if not found:
            return
        repeated = {key: values for key, values in found.items() if len(values.distinct) > 1}
        decoded = {
            key: Values([*values, *_percent_decode_lines(values.lines).decode(errors="replace").split("\n")])
            for key, values in found.items()
            if key.startswith("cookie:") and b"%" in values.lines
        }
        listed = b",".join(header_values(self._block, b"connection")).lower().translate(None, b" \t")
        options = set(listed.split(b",")) - HOP_BY_HOP - {b"host"}
        for changed in (
            {key: Values(values[:1]) for key, values in repeated.items()},
            {key: Values(values[-1:]) for key, values in repeated.items()},
            decoded,
            {key: Values() for key in found if key.encode() in options},
        ):
            if changed:
                yield partial(self._get_with_overrides, changed)

    def _get_with_overrides(self, changed: dict[str, Values], key: str) -> Sequence[str]:
        return changed[key] if key in changed else self.get(key)


def _join_lines(values: list[bytes]) -> bytes:
    """Return the values with a line feed before, between and after them."""
    return b"\n".join([b"", *values, b""])


def _joined_cookie_values(headers: list[bytes], name: bytes) -> bytes:
    """Return the values of all cookies `name`, without enclosing quotes (RFC 6265 4.1.1)."""
    lines = _join_lines(_cookie_pattern(name).findall(b";" + b";".join(headers)))
    return _TRAILING_BLANKS.sub(b"", lines).replace(b'\n"', b"\n").replace(b'"\n', b"\n")


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _cookie_pattern(name: bytes) -> re.Pattern[bytes]:
    return re.compile(rb";[ \t]*+%b[ \t]*+=[ \t]*+([^;]*)" % re.escape(name))


def _joined_query_values(query: bytes, name: bytes) -> bytes:
    """Return the values of all parameters `name`, decoded as a backend decodes a form."""
    return _percent_decode_lines(
        _join_lines(_parameter_pattern(name).findall(b"&" + query)).replace(b"+", b" ")
    )


def _percent_decode_lines(lines: bytes) -> bytes:
    """Percent-decode lines, without creating new ones."""
    if b"%" not in lines:
        return lines
    return percent_decode(_LITERAL_PERCENT.sub("%25", lines.decode(errors="replace")))


@lru_cache(maxsize=NAMES_CACHED_MAX)
def _parameter_pattern(name: bytes) -> re.Pattern[bytes]:
    """Match every spelling of a parameter's name, so that `%64ebug` cannot avoid a rule for `debug`."""
    spellings = b"".join(
        b"(?>(?i:%%%02x)|%b)" % (byte, _UNENCODED_SPELLINGS.get(byte, re.escape(bytes([byte]))))
        for byte in name
    )
    return re.compile(rb"&%b(?:=|(?![^&]))([^&]*)" % spellings)
