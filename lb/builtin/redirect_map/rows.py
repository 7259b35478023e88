"""
Parses and checks the rows of a redirect table.

Errors quote no line of a file, because a rollout could otherwise read files through them.
"""

# Not compiled: only the config loader runs it.

import csv
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote

from lb.errors import ClientError
from lb.http.paths import normalise_path, table_key
from lb.support.text_files import NOT_UTF8, decode_lines, is_garbled

ROWS_MAX: Final = 100_000
TARGET_CHARS_MAX: Final = 8000

_WORD: Final = r"""("[^"]*+"|'[^']*+'|[^\s"'#]\S*?)"""
_ROW: Final = re.compile(rf"\s*+{_WORD}\s++{_WORD}(?:\s*+;\s*+(?:#.*)?|\s++#.*|\s*+)")
# Blank lines, comments, and the parts of an nginx `map` that redirect nothing.
_NO_ROW: Final = re.compile(
    r"""\s*+(?:map\s++\$(?:request_)?uri\s++\$\w++\s*+\{?|[{}]|(?:default\s++(?:""|''|0)|volatile)\s*+;)?"""
    r"\s*+(?:#.*)?"
)
_EMPTY_CELLS: Final = re.compile(r'[\s,;"]*+(?:#.*)?')  # How a spreadsheet saves an empty row or a comment.
_DELIMITERS: Final = "\t,;"
_OLD_PATH_ENDINGS: Final = (",", ";", ":", "|", ">")  # Without quotes, these may be separators.
_TARGET_ENDINGS: Final = (",", ";")
_STATUS_COLUMN: Final = re.compile(r"[,;|]30[12378](?![^,;|])")
# Copying from a page adds these. The joiners U+200C and U+200D belong to words, unless they are at an edge.
_INVISIBLE: Final = re.compile(
    r"[\xad\u200b\u200e\u200f\u202a-\u202e\u2060-\u2069\ufeff]"
    r'|(?<![^\s,;"])[\u200c\u200d]|[\u200c\u200d](?![^\s,;"])'
)
_PATH_START: Final = re.compile(r"(?<!\w)/")
_DIRECTIVE_MISTAKES: Final = {
    "default": "a table has no default; remove this line, and redirect all other paths with respond",
    "include": "a table cannot include another file; set file to the one that has the rows",
}
_TARGET_START: Final = re.compile(r"/(?![/\\])|https?://[\w\[]", re.IGNORECASE)
_INVALID_TARGET: Final = "the target must start with a single /, or with http:// or https:// and a host"
_VARIABLE: Final = re.compile(r"\$[{\w]|\{\w+\}")
_UNESCAPED: Final = re.compile(r"[^!-~]+")


class Row(NamedTuple):
    """A redirect as written. `line` is its number in the file, or 0 for an entry of `paths`."""

    old: str
    new: str
    line: int = 0


class RowError(ValueError):
    """A mistake in one row."""

    def __init__(self, row: Row, message: str) -> None:
        super().__init__(message)
        self.row = row


def parse_rows(content: bytes) -> Iterator[Row]:
    """Yield the redirects in a file. Raises RowError."""
    for number, line in enumerate(decode_lines(content), 1):
        text = (line if line.isascii() else _INVISIBLE.sub("", line)).strip()
        if _NO_ROW.fullmatch(text) or _EMPTY_CELLS.fullmatch(text):
            continue
        try:
            old, new = _split_line(text)
        except ValueError as error:
            raise RowError(Row("", "", number), str(error)) from None
        if _STATUS_COLUMN.search(new) and not _is_quoted(new, text):
            raise RowError(
                Row(old, new, number),
                "a status follows the target; remove it and set status in the plugin, or put the whole"
                " target in quotes",
            )
        yield Row(old, new, number)


def _split_line(text: str) -> tuple[str, str]:
    """Return the old path and the target. Spaces take precedence, because a path may contain a comma."""
    found = _ROW.fullmatch(text)
    if is_garbled(found[1] + found[2] if found else text):
        raise ValueError(NOT_UTF8)
    if found and found[1] in _DIRECTIVE_MISTAKES:
        raise ValueError(_DIRECTIVE_MISTAKES[found[1]])
    if not _PATH_START.search(text):
        raise ValueError("this line has no path that starts with /; if it is a title row, put # before it")
    words = [(_unquote(found[1]), _unquote(found[2]))] if found else []
    if words and _is_clean_split(*words[0], text):
        return words[0]
    readings = (_cells(text, each) for each in _DELIMITERS)
    pairs = [(cells[0], cells[1]) for cells in readings if len(cells) == 2]
    clean = [each for each in pairs if _is_clean_split(*each, text)]
    if len(clean) == 1:
        return clean[0]
    if clean:
        raise ValueError("this line has several separators; put the old path and its target in quotes")
    if any(_TARGET_START.match(new) for _, new in words + pairs):
        raise ValueError(
            "a path ends with a separator or has a space; remove that, or put the path in quotes"
        )
    if words or pairs:
        raise ValueError(_INVALID_TARGET)
    raise ValueError("write only an old path and its target, with a space, comma or semicolon between them")


def _cells(text: str, delimiter: str) -> list[str]:
    """Return the cells of a line that are not empty."""
    try:
        [cells] = csv.reader([text], delimiter=delimiter, skipinitialspace=True)
    except csv.Error:  # A cell is far longer than any path.
        return []
    return [each.strip() for each in cells if each.strip()]


def _is_clean_split(old: str, new: str, line: str) -> bool:
    """Whether `line` was split into a path and a target, of which neither has kept a separator."""
    return (
        _TARGET_START.match(new) is not None
        and (_is_quoted(old, line) or not old.endswith(_OLD_PATH_ENDINGS))
        and (_is_quoted(new, line) or not (new.endswith(_TARGET_ENDINGS) or len(new.split()) > 1))
    )


def _is_quoted(word: str, line: str) -> bool:
    return f'"{word}"' in line or f"'{word}'" in line


def _unquote(word: str) -> str:
    return word[1:-1] if word[0] in "\"'" else word


def build_table(rows: Iterable[Row]) -> dict[str, str]:
    """Return the targets by `table_key`. Raises RowError."""
    targets: dict[str, str] = {}
    origins: dict[str, Row] = {}
    for row in rows:
        key, target = _check_row(row)
        first = origins.setdefault(key, row)
        if targets.setdefault(key, target) != target:
            place = f"line {first.line}" if first.line else "paths"
            raise RowError(row, f"this path already has another target in {place}; remove one of them")
        if len(targets) > ROWS_MAX:
            raise RowError(row, f"the table has more than {ROWS_MAX:,} redirects; remove some")
    if (looping := _find_loop(targets)) is not None:
        raise RowError(origins[looping], "this redirect is part of a loop; change or remove it")
    return targets


def _check_row(row: Row) -> tuple[str, str]:
    old, new, _ = row
    if old.startswith(("~", "^", "*")) or old.endswith("*"):
        raise RowError(row, "the old path must be an exact path; for a pattern, use the redirect plugin")
    if not old.startswith("/"):
        raise RowError(row, "the old path must start with /; if it is a URL, remove its scheme and host")
    if "?" in old or "#" in old:
        raise RowError(row, "the old path must have no query or fragment; match a query with a route")
    if not _TARGET_START.match(new):
        raise RowError(row, _INVALID_TARGET)
    if _VARIABLE.search(new):
        raise RowError(row, "the target must have no variables; to keep the query, set keep_query = true")
    key, target = _key_of(old), _escape(new)
    if not key:
        raise RowError(row, "no valid request has this path; write a literal % as %25")
    if len(target) > TARGET_CHARS_MAX:
        raise RowError(row, f"the target is longer than {TARGET_CHARS_MAX:,} characters; shorten it")
    return key, target


def _escape(text: str) -> str:
    return _UNESCAPED.sub(lambda found: quote(found[0]), text)


def _key_of(path: str) -> str:
    """Return the key of a path as written, or "" if it is invalid."""
    try:
        return table_key(normalise_path(_escape(path)))
    except ClientError:
        return ""


def _find_loop(targets: Mapping[str, str]) -> str | None:
    """Return a key whose targets lead back to it. A URL may belong to another server, so it ends a walk."""
    walks: dict[str, str] = {}  # For each key, the one from which it was first reached.
    for start in targets:
        key = start
        while key in targets and key not in walks:
            walks[key] = start
            path = targets[key].partition("#")[0].partition("?")[0]
            key = _key_of(path) if path.startswith("/") else ""
        if walks.get(key) == start:
            return key
    return None
