"""
Keeps the values of environment variables out of errors and warnings.

Whoever can edit a config or read its errors, as in a CI log, need not be allowed to read the variables.
An error therefore quotes a value as it is written.
"""

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import groupby
from typing import Final, NamedTuple

from lb.config.source.diagnostics import Problem
from lb.config.source.toml_positions import Path
from lb.config.values.redaction import REDACTED, redact_password
from lb.config.values.secrets import MATCH_CHARS_MIN
from lb.config.values.value_errors import quote_value
from lb.support.sanitize import sanitize

# systemd sets these to directories, which an operator cannot look up elsewhere.
_PUBLIC_VARIABLES: Final = re.compile(r"(CREDENTIALS|STATE|CACHE|LOGS|RUNTIME|CONFIGURATION)_DIRECTORY")
_WORD_CHARS_MIN: Final = 4  # A shorter value, such as "1" or "on", is also an ordinary word of a message.
_QUOTED: Final = re.compile(r"""(?<=")[^"]{2,}(?=")|(?<=')[^'\s]{2,}(?=')""")


class _Expansion(NamedTuple):
    written: str
    expanded: str
    values: dict[str, str]  # By the variable's name.


class ExpandedValues:
    """The values of a config that have variables."""

    def __init__(self) -> None:
        self._by_path: dict[Path, _Expansion] = {}
        self._references: dict[str, str] = {}  # By each form of a value that is too long for a coincidence.

    def add(self, path: Path, written: str, expanded: str, values: Mapping[str, str]) -> None:
        """Record that the variables in `values`, by name, have turned `written` into `expanded`."""
        private = {
            name: each for name, each in values.items() if each and not _PUBLIC_VARIABLES.fullmatch(name)
        }
        if private:
            self._by_path[path] = _Expansion(written, expanded, private)
        for name, value in private.items():
            if value not in self._references:
                forms = (each for each in _forms(value) if len(each) >= MATCH_CHARS_MIN)
                self._references |= dict.fromkeys(forms, f"${{{name}}}")

    def restore(self, problem: Problem) -> Problem:
        """Return any error with a reference in place of each long value that it quotes."""
        message, hint = (_replace_all(each, self._references) for each in (problem.message, problem.hint))
        return replace(problem, message=message, hint=hint)

    def restore_warning(self, warning: str, *paths: Path) -> str:
        """Do the same for a warning. Its key `paths` have no variables, even if a name equals a value."""
        subjects = (".".join(map(str, path[:end])) for path in paths for end in range(2, len(path) + 1))
        start = max((len(each) for each in subjects if warning.startswith(each)), default=0)
        return warning[:start] + _replace_all(warning[start:], self._references)

    def restore_at(self, path: Path, text: str, *, is_hint: bool = False) -> str:
        """Restore the text of an error about the setting at `path`, including short and partial values."""
        # A plugin can report an error about any of its settings at its name.
        scope = _keys(path[:-1] if path[-1:] == ("use",) else path)
        known = ((_keys(at), each) for at, each in self._by_path.items())
        related = [(at, each) for at, each in known if at[: len(scope)] == scope[: len(at)]]
        quoted = {
            quote_value(form): quote_value(each.written)
            for _, each in related
            for form in (each.expanded, each.expanded.lower())
        }
        text = _replace_all(text, self._references | quoted)
        for at, each in related:
            # By chance, a short part can also be an example in a hint, or a key in an error about a table.
            is_about_value = not is_hint and len(at) <= len(scope)
            for name, value in each.values.items():
                if len(value) >= _WORD_CHARS_MIN:
                    start = r"(?<![\w{])" if each.expanded.startswith(value) else ""
                    end = r"(?!\w)" if each.expanded.endswith(value) else ""
                    text = re.sub(f"(?i){start}{re.escape(value)}{end}", f"${{{name}}}", text)
                text = _mask_long_parts(text, value.lower())
                text = _mask_quoted_parts(text, value.lower()) if is_about_value else text
        return text


def _keys(path: Path) -> Path:
    """Drop the indexes from a path, because a single value can be written in place of a list."""
    return tuple(each for each in path if isinstance(each, str))


def _forms(value: str) -> Iterator[str]:
    """Yield what becomes of a value when it is normalised or escaped."""
    for text in (value, value.strip(), value.lower(), os.path.normpath(value), value.replace(".", "[.]")):
        yield from (text, repr(text)[1:-1], sanitize(redact_password(text)))


def _replace_all(text: str, replacements: Mapping[str, str]) -> str:
    """Replace in one pass and prefer the longest match, because one value can contain another."""
    found = sorted((each for each in replacements if each in text), key=len, reverse=True)
    literals = "|".join(map(re.escape, found))
    return re.sub(literals, lambda one: replacements[one[0]], text) if found else text


def _mask_long_parts(text: str, value: str) -> str:
    """Mask each run of `MATCH_CHARS_MIN` or more characters that is also in the lower-case `value`."""
    hidden: set[int] = set()
    for start in range(len(text) - MATCH_CHARS_MIN + 1):
        piece = text[start : start + MATCH_CHARS_MIN].lower()
        if piece in value and piece != "https://":
            hidden.update(range(start, start + MATCH_CHARS_MIN))
    runs = groupby(range(len(text)), hidden.__contains__)
    return "".join(REDACTED if is_hidden else "".join(text[at] for at in run) for is_hidden, run in runs)


def _mask_quoted_parts(text: str, value: str) -> str:
    return _QUOTED.sub(lambda found: REDACTED if found[0].lower() in value else found[0], text)
