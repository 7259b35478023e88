"""
What of a config's text may be quoted below an error: keys, and no values.

A line has more on it than the mistake, and may be read by those who may not read the file: in a
log, by a `read` token, in a ticket. Which texts are secrets nobody can tell of a file that is
broken, so all are blanked. Lengths stay, as carets point at them; so do `${NAMES}`, and numbers
that are too short to be a secret.
"""

from __future__ import annotations

import re
from typing import Final

from lb.config.environment import NAMED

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


def blanked(text: str) -> str:
    """Put stars over every value of a TOML text, however broken it is; lengths stay."""
    return _Blanker(text).all()


class _Blanker:
    """Reads as TOML does; from where it can't, the rest of the line is blanked."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._open: list[str] = []  # Brackets of lists and tables.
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
        """Begin anew where a list was never closed, as its error is told further down."""
        self._keep(_SPACE)
        if "{" in self._open or _KEY.match(self._text, self._at):
            self._open.clear()
        self._wants_value = bool(self._open)
        header = _PLAIN_HEADER if self._open else _HEADER
        if self._keep(header):
            self._open.clear()

    def _step(self) -> bool:
        """Go over one token; False if there is none that TOML could have here."""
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
    """Blank all but the names of variables."""
    pieces, at = [], 0
    for found in NAMED.finditer(text):
        pieces += [_LETTER.sub("*", text[at : found.start()]), found[0]]
        at = found.end()
    return "".join([*pieces, _LETTER.sub("*", text[at:])])
