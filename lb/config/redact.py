"""
Masks secrets in the config line that is quoted below an error.

The line may reach people who cannot read the config file: through a log, a `read` token or a
ticket. `blanked` therefore masks every value and comment, which works even on invalid TOML.
If the file could be parsed, `unmasked` then restores each value that the schema shows to be
harmless. Masking preserves lengths, because carets point into the line. `${NAMES}`, booleans and
numbers of up to six characters are never masked.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

from lb.config.environment import NAMED
from lb.config.schema import Backend, Config, Section, Use
from lb.config.secrets import Secret
from lb.config.section import keys_of
from lb.config.toml_positions import Path
from lb.config.value_types import without_password

_NAME: Final = r"""(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"""
_DOTTED: Final = rf"{_NAME}(?:[ \t]*\.[ \t]*{_NAME})*"
_KEY: Final = re.compile(rf"{_DOTTED}[ \t]*=")
_HEADER: Final = re.compile(rf"\[\[?[ \t]*{_DOTTED}[ \t]*+\]?\]?(?=[ \t]*(?:#|\n|\Z))")
_PLAIN_HEADER: Final = re.compile(r"\[\[?[ \t]*[A-Za-z_][\w.-]*[ \t]*\]\]?(?=[ \t]*(?:#|\n|\Z))")
_YAML: Final = re.compile(r"[A-Za-z_][\w-]*:(?=[ \t])")
_SPACE: Final = re.compile(r"[ \t]*")
_SCALAR: Final = re.compile(r"(?:true|false|[+-]?[\d_.]{1,6})(?=[ \t,\]}#\n]|\Z)")
_TEXT: Final = re.compile(
    r'"""(?P<a>(?:[^"\\]|\\.|"(?!""))*)(?:"""|\Z)'
    r"|'''(?P<b>(?:[^']|'(?!''))*)(?:'''|\Z)"
    r'|"(?P<c>(?:[^"\\\n]|\\.)*)"'
    r"|'(?P<d>[^'\n]*)'",
    re.DOTALL,
)
_REST: Final = re.compile(r"[^\n]*")
_LETTER: Final = re.compile(r"[^\s]")
_QUANTITY: Final = re.compile(r'"[\d.]{1,6}(?:ms|[smhd%]|/[smhd]|[KMGT]i?B|B)"')
_URL_USER: Final = re.compile(r"://[^/:@]*@")


def unmasked(path: Path, written: str) -> str | None:
    """
    Return a value as an error may quote it, or None if it must stay masked.

    `path` is the key path of the value, and `written` is its TOML text, including any quotes.
    Credentials in a URL are replaced with stars, so the result has the length of `written`.
    """
    if written.startswith(("[", "{", '"""', "'''")):
        return None  # The items of a list or table are considered separately.
    if path[:1] != ("include",) and not _is_harmless(Config, path, written):
        return None
    shown = without_password(written, lambda password: "*" * len(password))
    # These may be credentials in a form that `without_password` does not recognise.
    has_escapes = written.startswith('"') and "\\" in written and written[1] != "~"
    has_login = ":" in shown.rpartition("@")[0] and "*@" not in shown
    return None if has_escapes or has_login or _URL_USER.search(shown) else shown


def _is_harmless(annotation: Any, path: Path, written: str) -> bool:
    """Whether `path` leads from a type of the schema to a known key that holds no secret."""
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return not _has_secret(inner) and _is_harmless(inner[0], path, written)
    if origin in (Union, UnionType):
        return any(_is_harmless(each, path, written) for each in inner if each is not type(None))
    if origin is list:  # A single value may be written in place of a list.
        return _is_harmless(inner[0], path[1:] if path and type(path[0]) is int else path, written)
    if origin is dict:
        return bool(path) and _is_harmless(inner[1], path[1:], written)
    if isinstance(annotation, type) and issubclass(annotation, Section):
        return _is_harmless_key(annotation, path, written)
    return not path


def _is_harmless_key(section: type[Section], path: Path, written: str) -> bool:
    if not path:
        return section in (Backend, Use)  # Their short forms are an address and a plugin name.
    key = str(path[0])
    field = keys_of(section).get(key)
    if field is None:
        # Only the plugin knows which of its settings are secrets, but "100/s" is not one.
        return section is Use and _QUANTITY.fullmatch(written) is not None
    # A secret is sometimes pasted in place of the name of its file.
    if key.endswith("_file") or _has_secret(field.metadata):
        return False
    return _is_harmless(field.annotation, path[1:], written)


def _has_secret(marks: Iterable[object]) -> bool:
    return any(isinstance(mark, Secret) for mark in marks)


def blanked(text: str) -> str:
    """Mask every value of a TOML text with stars, preserving lengths. It need not be valid."""
    return _Blanker(text).all()


class _Blanker:
    """A lenient TOML tokeniser. At a syntax error it masks the rest of the line."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._open: list[str] = []  # brackets of unclosed arrays and inline tables
        self._pieces: list[str] = []

    def all(self) -> str:
        while self._at < len(self._text):
            self._begin_line()
            while self._at < len(self._text) and self._text[self._at] != "\n":
                self._keep(_SPACE)
                if not self._step():
                    self._blank(_REST)
            self._pieces.append("\n" if self._at < len(self._text) else "")
            self._at += 1
        return "".join(self._pieces)

    def _begin_line(self) -> None:
        """Resynchronise after an unclosed bracket, whose error is reported on a later line."""
        self._keep(_SPACE)
        if "{" in self._open or _KEY.match(self._text, self._at):
            self._open.clear()
        self._wants_value = bool(self._open)
        header = _PLAIN_HEADER if self._open else _HEADER
        if self._keep(header):
            self._open.clear()

    def _step(self) -> bool:
        """Consume one token. Return False if no valid TOML token starts here."""
        here = self._text[self._at : self._at + 1]
        if here in ("", "\n"):
            return True
        if here in ",]}":
            return self._go_on(here)
        if not self._wants_value:
            if self._keep(_KEY):
                self._wants_value = True
                return True
            self._keep(_YAML)
            return False
        if here in "[{":
            self._open.append(here)
            self._wants_value = here == "["
            return self._take(1)
        return self._keep(_SCALAR) or self._blank_text()

    def _go_on(self, here: str) -> bool:
        if not self._open:
            return False
        if here != ",":
            self._open.pop()
        self._wants_value = bool(self._open) and self._open[-1] == "["
        return self._take(1)

    def _blank_text(self) -> bool:
        found = _TEXT.match(self._text, self._at)
        if found is None:
            return False
        start, end = found.span(found.lastgroup or 0)
        self._pieces.append(self._text[self._at : start])
        self._pieces.append(_stars(self._text[start:end]))
        self._pieces.append(self._text[end : found.end()])
        self._at = found.end()
        return True

    def _keep(self, pattern: re.Pattern[str]) -> bool:
        found = pattern.match(self._text, self._at)
        return found is not None and self._take(len(found[0]))

    def _take(self, length: int) -> bool:
        self._pieces.append(self._text[self._at : self._at + length])
        self._at += length
        return True

    def _blank(self, pattern: re.Pattern[str]) -> None:
        found = pattern.match(self._text, self._at)
        if found is not None:
            mark = "#" if found[0].startswith("#") else ""
            self._pieces.append(mark + _stars(found[0][len(mark) :]))
            self._at = found.end()


def _stars(text: str) -> str:
    """Mask everything except whitespace and `${NAME}` references."""
    pieces, at = [], 0
    for found in NAMED.finditer(text):
        pieces += [_LETTER.sub("*", text[at : found.start()]), found[0]]
        at = found.end()
    return "".join([*pieces, _LETTER.sub("*", text[at:])])
