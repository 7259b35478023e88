"""
Finds the line and column of each key and value in a TOML text.

`tomli` validates the text and returns values, but no positions. This scanner does not validate:
it parses values only far enough to find their ends.

A path is the keys and list indexes that lead to a value: `("upstream", "api", "backends", 0)`.
"""

import re
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import field
from typing import NamedTuple

import tomli

from lb.support.fast_dataclass import dataclass

PATH_PARTS_MAX = 32  # keys and indexes in a path; the schema needs six

Path = tuple[str | int, ...]

_SPACE = re.compile(r"[ \t]*")
_SPACE_AND_COMMENTS = re.compile(r"(?:[ \t\n]|#[^\n]*)*")
_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_STRING = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*"""(?:"{0,2})'
    r"|'''(?:[^']++|'(?!''))*'''(?:'{0,2})"
    r'|"(?:[^"\\\n]++|\\.)*"'
    r"|'[^'\n]*'",
    re.DOTALL,
)
_SCALAR = re.compile(r"[^,\]}#\n]+")
_NEWER_GAP = re.compile(r"[ \t]*+(?:[#\n]|,[ \t]*+[#\n}])")  # A line end or a final comma in an inline table.
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_TIME_WITHOUT_SECONDS = re.compile(r"(?:[0-9-]{10}[Tt ])?[0-9]{2}:[0-9]{2}(?!:)")


class Position(NamedTuple):
    """A span within one line. `line` and `column` count from 1."""

    line: int
    column: int
    width: int


@dataclass(frozen=True, slots=True)
class Positions:
    """
    The positions of keys and values, by path. A table's key is located in its header.

    `duplicates` lists duplicate keys as (path, first position, second position), for a text that
    `tomli` rejected. `statements` lists the top-level key and offset of each header and pair.
    """

    keys: dict[Path, Position] = field(default_factory=dict)
    values: dict[Path, Position] = field(default_factory=dict)
    duplicates: list[tuple[Path, Position, Position]] = field(default_factory=list)
    statements: list[tuple[str | int, int]] = field(default_factory=list)


class ScanError(Exception):
    """The text is not valid TOML at `offset`. Prefer the message from `tomli`."""

    def __init__(self, message: str, offset: int) -> None:
        super().__init__(message)
        self.message = message
        self.offset = offset


class TooDeepError(ScanError):
    """The text is nested more deeply than any config needs or `tomli` parses quickly."""


def scan_positions(text: str) -> Positions:
    """Find all keys and values of a text that `tomli` accepts (with \\n as its line end)."""
    scanner = _Scanner(text)
    scanner.scan_document()
    return scanner.positions


def uses_toml_1_1(text: str) -> bool:
    """Whether a text that `tomli` accepts has syntax that TOML 1.0 lacks."""
    scanner = _VersionScanner(text.replace("\r\n", "\n"))
    scanner.scan_document()
    return scanner.has_newer_syntax


def line_starts(text: str) -> list[int]:
    """List the offset at which each line begins."""
    return [0, *(match.end() for match in re.finditer("\n", text))]


class _Scanner:
    def __init__(self, text: str) -> None:
        self.positions = Positions()
        self._text = text
        self._offset = 0
        self._line_starts = line_starts(text)
        self._lengths: dict[Path, int] = {}  # The length of each array of tables; each [[header]] adds one.
        self._headers: set[Path] = set()

    def scan_document(self) -> None:
        table: Path = ()
        while (start := self._skip(_SPACE_AND_COMMENTS)) < len(self._text):
            if self._text.startswith("[", start):
                path = table = self._scan_header()
            else:
                path = self._scan_key_value(table)
            self.positions.statements.append((path[0], start))

    def _scan_header(self) -> Path:
        """Read `[a.b]` or `[[a.b]]` and return the path of the table that begins there."""
        is_list = self._text.startswith("[[", self._offset)
        brackets = 2 if is_list else 1
        self._offset += brackets
        parts = self._scan_key()
        self._skip(_SPACE)
        self._offset += brackets
        path: Path = ()
        for number, (name, position) in enumerate(parts, start=1):
            path = (*path, name)
            last = number == len(parts)
            first = self.positions.keys.setdefault(path, position)
            if path in self.positions.values:
                self.positions.duplicates.append((path, first, position))
            if last and is_list:
                if path in self._headers:
                    self.positions.duplicates.append((path, first, position))
                self._lengths[path] = self._lengths.get(path, 0) + 1
            elif last:
                if path in self._headers or path in self._lengths:
                    self.positions.duplicates.append((path, first, position))
                self._headers.add(path)
                self.positions.keys[path] = position  # Prefer the table's own header to a subtable's.
            if path in self._lengths:
                path = (*path, self._lengths[path] - 1)
                if last:
                    self.positions.keys[path] = position
        return path

    def _scan_key_value(self, table: Path) -> Path:
        path = table
        parts = self._scan_key()
        for number, (name, position) in enumerate(parts, start=1):
            path = (*path, name)
            first = self.positions.keys.setdefault(path, position)
            # The last part must be new. Earlier parts may repeat unless they already have a value.
            if first != position and (number == len(parts) or path in self.positions.values):
                self.positions.duplicates.append((path, first, position))
        self._skip(_SPACE)
        self._offset += 1  # The equals sign.
        self._skip(_SPACE)
        self._scan_value(path)
        return path

    def _scan_key(self) -> list[tuple[str, Position]]:
        parts: list[tuple[str, Position]] = []
        while True:
            start = self._skip(_SPACE)
            if len(parts) == PATH_PARTS_MAX:
                raise TooDeepError(f"a key must not have more than {PATH_PARTS_MAX} parts", start)
            name = self._consume(_STRING)
            if name:
                name = _unquote(name, start)
            elif not (name := self._consume(_BARE_KEY)):
                raise ScanError("expected a key", start)
            parts.append((name, self._span_from_offset(start)))
            self._skip(_SPACE)
            if not self._text.startswith(".", self._offset):
                return parts
            self._offset += 1

    def _scan_value(self, path: Path) -> None:
        start = self._offset
        if len(path) > PATH_PARTS_MAX:
            raise TooDeepError(f"values are nested more than {PATH_PARTS_MAX} levels deep", start)
        if self._text.startswith("[", start):
            self._scan_items("]", lambda index: self._scan_value((*path, index)))
        elif self._text.startswith("{", start):
            self._scan_items("}", lambda _: self._scan_key_value(path))
        elif not self._consume(_STRING):
            scalar = self._consume(_SCALAR)
            if not scalar:
                raise ScanError("expected a value", start)
            self._offset = start + len(scalar.rstrip())
        self.positions.values[path] = self._span_from_offset(start)

    def _scan_items(self, closing: str, scan_item: Callable[[int], object]) -> None:
        """Read an array or an inline table. `scan_item` reads the item with the given index."""
        self._offset += 1
        index = 0
        while not self._text.startswith(closing, self._skip(_SPACE_AND_COMMENTS)):
            scan_item(index)
            index += 1
            if self._text.startswith(",", self._skip(_SPACE_AND_COMMENTS)):
                self._offset += 1
        self._offset += 1

    def _skip(self, pattern: re.Pattern[str]) -> int:
        self._consume(pattern)
        return self._offset

    def _consume(self, pattern: re.Pattern[str]) -> str:
        found = pattern.match(self._text, self._offset)
        if found is None:
            return ""
        self._offset = found.end()
        return found[0]

    def _span_from_offset(self, start: int) -> Position:
        """Return the span from `start` to the current offset, up to the end of the line."""
        line = bisect_right(self._line_starts, start)
        column = start - self._line_starts[line - 1] + 1
        end = self._text.find("\n", start, self._offset)
        return Position(line, column, (self._offset if end < 0 else end) - start)


def _unquote(name: str, offset: int) -> str:
    if name.startswith("'") or "\\" not in name:
        return name[1:-1]
    try:
        value: str = tomli.loads(f"name = {name}")["name"]
    except tomli.TOMLDecodeError:
        raise ScanError("expected a key", offset) from None
    return value


class _VersionScanner(_Scanner):
    """Also notices the syntax that TOML 1.1 has added."""

    has_newer_syntax = False

    def _scan_items(self, closing: str, scan_item: Callable[[int], object]) -> None:
        def note_gap(offset: int) -> None:
            if closing == "}" and _NEWER_GAP.match(self._text, offset):
                self.has_newer_syntax = True

        def scan_item_and_gap(index: int) -> None:
            scan_item(index)
            note_gap(self._offset)

        note_gap(self._offset + 1)
        super()._scan_items(closing, scan_item_and_gap)

    def _consume(self, pattern: re.Pattern[str]) -> str:
        token = super()._consume(pattern)
        if pattern is _STRING and token.startswith('"') and {"e", "x"} & set(_ESCAPE.findall(token)):
            self.has_newer_syntax = True
        if pattern is _SCALAR and _TIME_WITHOUT_SECONDS.match(token):
            self.has_newer_syntax = True
        return token
