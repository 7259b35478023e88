"""
Reads config files into one tree of plain values, keeping each value's source position.

Includes are followed recursively, environment variables are expanded, and tables are merged. Errors
are collected, so that one run reports all of them.
"""

from __future__ import annotations

import glob
import os
import re
import tomllib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from hashlib import sha256
from itertools import chain
from typing import Any, NamedTuple

from lb.config import environment
from lb.config.diagnostics import SOURCE_COLUMNS_MAX, Problem, excerpt
from lb.config.redact import blanked, unmasked
from lb.config.rollout import OWN, Rolled, digest_of
from lb.config.secrets import without_text
from lb.config.toml_positions import (
    PATH_PARTS_MAX,
    Path,
    Position,
    Positions,
    ScanError,
    TooDeepError,
    line_starts,
    scan,
)
from lb.config.value_types import shown, without_password
from lb.renames import CONFIG_KEYS
from lb.support.safe_open import excuse, read_named

BYTES_MAX = 1024 * 1024  # for all files together
FILES_MAX = 1000
NAMED_TABLES = ("listener", "route", "upstream")  # Several files may add entries to these.
Order = tuple[int, int, int]  # File, line, column.
Blame = Callable[[str], Problem]
_BARE_TEXT = re.compile(r"=\s*[\w.:/*~-]")
_TOML_ERROR = re.compile(r"(.*) \(at (?:line (\d+), column (\d+)|end of document)\)", re.DOTALL)
# A possible key with too many parts. A match never starts at an escaped quote.
_LONG_KEY = re.compile(
    r"""(?<![\w\\-])(?:(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')[ \t]*\.[ \t]*)"""
    f"{{{PATH_PARTS_MAX}}}"
)


@dataclass(slots=True)
class SourceFile:
    """One config file: its name in messages, its text, and its parsed tree."""

    name: str
    text: str
    tree: dict[str, Any] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)  # computed on first use
    blank_lines: list[str] = field(default_factory=list)  # likewise, with values masked
    _positions: Positions | None = None  # likewise; scanning is the slowest step

    @property
    def positions(self) -> Positions:
        """The source positions, or none if scanning fails. Needed only to report errors."""
        if self._positions is None:
            try:
                self._positions = scan(self.text)
            except ScanError:
                self._positions = Positions()
        return self._positions

    def problem(
        self, place: Position | None, message: str, hint: str = "", *, quoted: bool = False
    ) -> Problem:
        """
        Make an error at a place of this file, or about the file as a whole.

        The quoted line shows harmless values, and also the value at `place` if `quoted` is true.
        """
        if place is None:
            return Problem(self.name, 0, 0, message, hint=hint)
        line, blank = self.line(place.line), self._masked(place)
        start, end = place.column - 1, place.column - 1 + place.width
        if quoted and line[start : start + 1] not in ("[", "{"):
            value = without_password(line[start:end], lambda password: "*" * len(password))
            blank = blank[:start] + value + blank[end:]
        source_line, at = excerpt(blank, place.column)
        return Problem(
            self.name, place.line, place.column, message, source_line, place.width, hint, at
        )

    def line(self, number: int) -> str:
        """Return one line, counting from 1."""
        if not self.lines:
            self.lines = self.text.split("\n")
        return self.lines[number - 1] if number <= len(self.lines) else ""

    def _masked(self, place: Position) -> str:
        """Return the line of `place`, with every value that may be a secret masked."""
        line, masked = self.line(place.line), self._blanked(place.line)
        if not self.tree:  # The file could not be parsed, so its keys are not known.
            return masked
        for path, (number, column, width) in self.positions.values.items():
            # Values further away are outside the excerpt anyway.
            if number == place.line and abs(column - place.column) <= SOURCE_COLUMNS_MAX:
                start, end = column - 1, column - 1 + width
                if value := unmasked(path, line[start:end]):
                    masked = masked[:start] + value + masked[end:]
        return masked

    def _blanked(self, number: int) -> str:
        if not self.blank_lines:
            self.blank_lines = blanked(self.text).split("\n")
        return self.blank_lines[number - 1] if number <= len(self.blank_lines) else ""

    def place_at(self, offset: int) -> Position:
        """Convert a character offset to a line and column."""
        starts = line_starts(self.text)
        line = bisect_right(starts, offset)
        return Position(line, offset - starts[line - 1] + 1, 1)


class Draft(NamedTuple):
    """A candidate config file: `file` is read as if it were installed at the path `place`."""

    place: str
    file: str


class ConfigFiles:
    """The merged files of one config. `tree` is reliable only if `problems` is empty."""

    def __init__(self, environ: Mapping[str, str], draft: Draft | None = None) -> None:
        self.tree: dict[str, Any] = {}
        self.names: list[str] = []  # Absolute, in the order of reading.
        self.patterns: list[str] = []  # Absolute glob patterns of `include`.
        self.problems: list[Problem] = []
        self.warnings: list[str] = []
        self.unresolved: set[Path] = set()  # Values with a variable that could not be replaced.
        self.rolled_out = ""  # the rollout's `rollout.digest_of`
        self.rolled_variables: dict[Path, list[str]] = {}  # expanded values in a rollout
        self._environ = environ
        self._draft = draft
        self._digest = sha256()
        self._bytes_left = BYTES_MAX
        self._sources: list[SourceFile] = []
        self._ranks: dict[str, int] = {}  # Names in the order of reading.
        self._owners: dict[Path, SourceFile] = {}
        self._read: dict[str, str] = {}  # real path -> the name that it was read by

    @property
    def digest(self) -> str:
        """A digest over the contents of all files, in the order of reading."""
        return self._digest.hexdigest()

    def read(self, name: str) -> None:
        """Read a file and what it includes into `tree`."""
        hint = 'create one with "lb init", or specify another file with -c'
        self._add(name, (), lambda message: Problem(name, 0, 0, message, hint=hint))
        if self._draft and os.path.realpath(self._draft.place) not in self._read:
            message = f'no "include" in {name} matches this file'
            self.problems.append(Problem(self._draft.place, 0, 0, message))

    def replace_shared(self, rolled: Rolled) -> None:
        """Replace everything except the instance-local sections with a rollout's content."""
        # A section under its old name is kept too, so that it is reported rather than dropped.
        own = {*OWN, *(old for old, new in CONFIG_KEYS.items() if new in OWN)}
        self.tree = {key: value for key, value in self.tree.items() if key in own}
        self._owners = {path: each for path, each in self._owners.items() if path[0] in own}
        self.add_to_digest(rolled.text.encode())
        source = SourceFile(rolled.name, rolled.text)
        self._sources.append(source)
        self._rank(rolled.name)
        if not _parse(source, self.problems):
            return
        self.rolled_variables = self._replace_variables(source)
        if "include" in source.tree:
            place = source.positions.keys.get(("include",))
            message = "a rollout must be a single file and cannot use include"
            self.problems.append(source.problem(place, message, "copy the included files into it"))
        self.rolled_out = digest_of(source.tree)
        self._join(source)

    def add_to_digest(self, content: bytes) -> None:
        """Include additional content, such as a plugin's source, in the digest."""
        self._digest.update(b"%d:" % len(content) + content)

    def problem(
        self,
        path: Path,
        message: str,
        hint: str = "",
        *,
        at_key: bool = False,
        quoted: bool = False,
    ) -> Problem:
        """Create an error about a value or its key; see `SourceFile.problem`."""
        source, place = self._find(path, at_key)
        return source.problem(place, message, hint, quoted=quoted)

    def without_variables(self, problem: Problem) -> Problem:
        """Redact environment values from an error, which the rollout's remote author can read."""
        message, hint = problem.message, problem.hint
        for value in chain.from_iterable(self.rolled_variables.values()):
            message, hint = without_text(message, value), without_text(hint, value)
        return replace(problem, message=message, hint=hint)

    def order(self, path: Path, *, at_key: bool = False) -> Order:
        """Return a sort key that puts a value, or its key, in reading order."""
        source, place = self._find(path, at_key)
        line, column, _ = place or (0, 0, 0)
        return self._rank(source.name), line, column

    def order_of(self, problem: Problem) -> Order:
        """Return a sort key that puts an error in reading order."""
        return self._rank(problem.file), problem.line, problem.column

    def where(self, path: Path) -> str:
        """Return a key's `file:line`, for reference from an error elsewhere."""
        source = self._owner(path)
        place = source.positions.keys.get(path)
        return f"{source.name}:{place.line}" if place else source.name

    def _find(self, path: Path, at_key: bool) -> tuple[SourceFile, Position | None]:
        """Find the position of `path` or its nearest ancestor, as defaults are in no file."""
        source = self._owner(path)
        positions = source.positions
        path = _as_written(path, positions)
        first, second = (
            (positions.keys, positions.values) if at_key else (positions.values, positions.keys)
        )
        for length in range(len(path), 0, -1):
            place = first.get(path[:length]) or second.get(path[:length])
            if place is not None:
                return source, place
        return source, None

    def _rank(self, name: str) -> int:
        return self._ranks.setdefault(name, len(self._ranks))

    def _owner(self, path: Path) -> SourceFile:
        return self._owners.get(path[:2]) or self._owners.get(path[:1]) or self._sources[0]

    def _add(self, name: str, within: tuple[str, ...], blame: Blame) -> None:
        """Read one file and its includes. `blame` creates the error if it cannot be read."""
        real = os.path.realpath(name)
        excuse = ""
        if real in within:
            loop = " -> ".join([*(self._read[each] for each in within), name])
            excuse = f"circular include: {loop}"
        elif real in self._read:
            excuse = "is included twice"
        elif len(self._read) == FILES_MAX:
            excuse = f"exceeds the limit of {FILES_MAX} config files"
        if excuse:
            self.problems.append(blame(excuse))
            return
        self._read[real] = name
        source = self._open(name, blame)
        if source is None:
            return
        self._sources.append(source)
        self._rank(name)
        if not _parse(source, self.problems):
            return
        self._replace_variables(source)
        include = source.tree.pop("include", None)
        self._join(source)
        for path, pattern in self._patterns(source, include):
            self._include(source, path, pattern, (*within, real))

    def _open(self, name: str, blame: Blame) -> SourceFile | None:
        draft = self._draft
        here = draft is not None and os.path.realpath(name) == os.path.realpath(draft.place)
        try:
            content = read_named(draft.file if draft and here else name, self._bytes_left)
        except OSError as error:
            self.problems.append(blame(excuse(error)))
            return None
        self.names.append(os.path.abspath(name))
        self.add_to_digest(content)
        if len(content) > self._bytes_left:
            self._bytes_left = 0
            message = "the config files are larger than 1 MiB in total"
            self.problems.append(Problem(name, 0, 0, message, hint="reduce their size"))
            return None
        self._bytes_left -= len(content)
        try:
            text = content.decode()
        except UnicodeDecodeError as error:
            before = SourceFile(name, content[: error.start].decode())
            place = before.place_at(len(before.text))
            message = f"invalid UTF-8: byte 0x{content[error.start]:02x}"
            self.problems.append(
                Problem(name, place.line, place.column, message, hint="save it as UTF-8")
            )
            return None
        if text.startswith("\ufeff"):
            text = text[1:]  # Some editors write a byte order mark.
        return SourceFile(name, text.replace("\r\n", "\n"))

    def _replace_variables(self, source: SourceFile) -> dict[Path, list[str]]:
        """Expand a file's variables, and return the substituted values by key path."""
        varied: dict[Path, list[str]] = {}

        def visit(value: Any, path: Path) -> Any:
            match value:
                case dict():
                    return {key: visit(each, (*path, key)) for key, each in value.items()}
                case list():
                    return [visit(each, (*path, index)) for index, each in enumerate(value)]
                case str():
                    text, unset = environment.replace(value, self._environ)
                    if "${" in value:
                        varied[path] = list(environment.values_in(value, self._environ))
                    if unset:
                        self.unresolved.add(path)
                    for each in unset:
                        place = _within(source, source.positions.values.get(path), each.written)
                        self.problems.append(source.problem(place, each.message, each.hint))
                    return text
                case _:
                    return value

        source.tree = visit(source.tree, ())
        return varied

    def _patterns(self, source: SourceFile, include: object) -> Iterator[tuple[Path, str]]:
        several = include if isinstance(include, list) else [include]
        for index, pattern in enumerate(several if include is not None else []):
            path: Path = ("include", index) if isinstance(include, list) else ("include",)
            if isinstance(pattern, str) and pattern and "\0" not in pattern:
                yield path, pattern
            else:
                place = source.positions.values.get(path)
                message = f"{shown(pattern)} is not a file name or glob pattern"
                self.problems.append(source.problem(place, message, 'for example "conf.d/*.toml"'))

    def _include(
        self, source: SourceFile, path: Path, pattern: str, within: tuple[str, ...]
    ) -> None:
        folder = os.path.dirname(source.name)
        names = [pattern]
        if glob.has_magic(pattern):
            self.patterns.append(os.path.abspath(os.path.join(folder, pattern)))
            names = glob.glob(pattern, root_dir=folder or ".")
            names = sorted({*names, *self._draft_within(folder, pattern)})
            above = os.path.join(folder, os.path.dirname(pattern))
            if not (names or glob.has_magic(above) or os.path.isdir(above or ".")):
                self.warnings.append(
                    f'include "{pattern}" matches no files: directory {above} does not exist'
                )
        for name in names:
            file = os.path.join(folder, name)
            self._add(file, within, partial(_blame_include, source, path, file))

    def _draft_within(self, folder: str, pattern: str) -> Iterator[str]:
        """Yield the draft's target path if `pattern` would match it, as glob would spell it."""
        if self._draft is None:
            return
        above, last = os.path.split(pattern)
        home, name = os.path.split(os.path.abspath(self._draft.place))
        hidden = name.startswith(".") and not last.startswith(".")
        if hidden or not fnmatchcase(name, last):
            return
        folders = glob.glob(above, root_dir=folder or ".") if glob.has_magic(above) else [above]
        for each in folders:
            if os.path.realpath(os.path.join(folder, each)) == os.path.realpath(home):
                yield os.path.join(each, name)

    def _join(self, source: SourceFile) -> None:
        for key, value in source.tree.items():
            there = self.tree.get(key)
            if key in NAMED_TABLES and isinstance(value, dict) and isinstance(there, dict | None):
                self._owners.setdefault((key,), source)
                named = self.tree.setdefault(key, {})
                for name, table in value.items():
                    self._put(named, name, table, (key, name), source)
            else:
                self._put(self.tree, key, value, (key,), source)

    def _put(
        self, table: dict[str, Any], key: str, value: Any, path: Path, source: SourceFile
    ) -> None:
        if key not in table:
            table[key] = value
            self._owners[path] = source
            return
        what = ".".join(str(part) for part in path)
        what = f"[{what}]" if isinstance(value, dict) else f'"{what}"'
        place = source.positions.keys.get(path)
        hint = f"first defined in {self.where(path)}"
        self.problems.append(source.problem(place, f"{what} is defined twice", hint))


def _blame_include(source: SourceFile, path: Path, file: str, excuse: str) -> Problem:
    return source.problem(source.positions.values.get(path), f"{file}: {excuse}")


def _as_written(path: Path, positions: Positions) -> Path:
    """Drop index 0 from a path where a single value was written in place of a list."""
    written: Path = ()
    for part in path:
        longer = (*written, part)
        alone = part == 0 and written in positions.keys
        if not alone or longer in positions.values or longer in positions.keys:
            written = longer
    return written


def _parse(source: SourceFile, problems: list[Problem]) -> bool:
    """Parse `source` into its tree. On failure, append to `problems` and return False."""
    # Check first: tomllib takes quadratic time in the number of parts of a key.
    problem = _too_deep(source) if _LONG_KEY.search(source.text) else None
    try:
        if problem is None:
            source.tree = tomllib.loads(source.text)
            problem = _too_deep(source) if _is_deep(source.tree) else None
    except RecursionError:
        problem = _too_deep(source)
    except tomllib.TOMLDecodeError as error:
        problem = _toml_problem(source, str(error))
    except ValueError:
        # tomllib does not catch Python's limit on the digits of an integer.
        digits = re.search(r"[0-9_]{4000,}", source.text)
        place = source.place_at(digits.start() if digits else 0)
        problem = source.problem(place, "this number is too long")
    if problem is not None:
        problems.append(problem)
    return problem is None


def _is_deep(value: Any, left: int = PATH_PARTS_MAX) -> bool:
    """Whether values are nested more than `left` levels deep."""
    if not isinstance(value, dict | list):
        return left < 0
    inner = value.values() if isinstance(value, dict) else value
    return left < 0 or any(_is_deep(each, left - 1) for each in inner)


def _too_deep(source: SourceFile) -> Problem | None:
    """Return an error if a key has too many parts or values are nested too deeply."""
    try:
        scan(source.text)
    except TooDeepError as error:
        return source.problem(source.place_at(error.offset), error.message)
    except ScanError:
        pass  # tomllib gives a better message.
    return None


def _toml_problem(source: SourceFile, text: str) -> Problem:
    found = _TOML_ERROR.fullmatch(text)
    message = found[1] if found else text
    if message.startswith(("Cannot", "Duplicate")):
        repeat = _repeat(source)
        if repeat is not None:
            return repeat
    if found and found[2]:
        place = Position(int(found[2]), int(found[3]), 1)
    else:
        place = source.place_at(len(source.text.rstrip()))
    hint = _toml_hint(message, source.line(place.line), place.column - 1)
    return source.problem(place, f"invalid TOML: {message[:1].lower()}{message[1:]}", hint)


def _toml_hint(message: str, line: str, at: int) -> str:
    """Return a hint for unquoted strings, and for Python or JSON syntax left by templates."""
    for word in ("True", "False"):
        if line.startswith(word, at):
            return f'write "{word.lower()}"'
    if message.startswith("Expected '='") and line.startswith(":", at):
        return 'use "=" between a key and its value'
    if message.startswith(("Expected newline", "Invalid value")) and _BARE_TEXT.search(line):
        return "put strings in quotes"
    return ""


def _repeat(source: SourceFile) -> Problem | None:
    """Report a duplicate key with both positions. tomllib only points behind the second."""
    repeats = source.positions.repeats
    if not repeats:
        return None
    path, first, again = repeats[0]
    what = f'"{path[-1]}"'
    if source.line(again.line).lstrip().startswith("["):
        what = f"[{'.'.join(map(str, path))}]"
    return source.problem(again, f"{what} is defined twice", f"first defined on line {first.line}")


def _within(source: SourceFile, place: Position | None, written: str) -> Position | None:
    """Narrow a string's position to the substring `written`, if that is on the same line."""
    if place is None:
        return None
    start = source.line(place.line).find(written, place.column - 1)
    return place if start < 0 else Position(place.line, start + 1, len(written))
