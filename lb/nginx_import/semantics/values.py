"""Texts with variables, as far as their values are known before a request arrives."""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

VALUE_LENGTH_MAX: Final = 65_536  # Variables that refer to each other could grow exponentially.
VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|([0-9]|\w+))")


@dataclass(frozen=True, slots=True)
class Variable:
    """A variable whose value depends on the request."""

    name: str


@dataclass(frozen=True, slots=True)
class Capture:
    """A group of an expression that has matched the path, after the given number of rewrites."""

    pattern: str
    number: int
    rewrites: int


Part = str | Variable | Capture
Value = tuple[Part, ...]


def expand(text: str, look_up: Callable[[str], Value]) -> Value:
    """Replace the variables in a text, and join adjacent literals."""
    parts: list[Part] = []
    position = 0
    for match in VARIABLE.finditer(text):
        parts += [text[position : match.start()], *look_up((match[1] or match[2]).lower())]
        position = match.end()
        if len(parts) > VALUE_LENGTH_MAX:
            return (Variable("oversized"),)
    return join([*parts, text[position:]])


def join(parts: Iterable[Part]) -> Value:
    """Return the parts without empty or adjacent literals."""
    joined: list[Part] = []
    for part in parts:
        if isinstance(part, str) and joined and isinstance(joined[-1], str):
            joined[-1] += part
            if len(joined[-1]) > VALUE_LENGTH_MAX:
                return (Variable("oversized"),)
        elif part != "":
            joined.append(part)
    return tuple(joined)


def literal(value: Value) -> str | None:
    """Return the text of a value that is the same for all requests, or else None."""
    return leading_text(value) if all(isinstance(part, str) for part in value) else None


def leading_text(value: Value) -> str:
    """Return the literal with which a value begins."""
    return value[0] if value and isinstance(value[0], str) else ""


def split_query(value: Value) -> tuple[Value, Value | None]:
    """Split a URL into what precedes its `?` or `$is_args`, and what follows."""
    for index, part in enumerate(value):
        if part == Variable("is_args"):
            return value[:index], value[index + 1 :]
        if isinstance(part, str) and "?" in part:
            before, _, after = part.partition("?")
            return join((*value[:index], before)), join((after, *value[index + 1 :]))
    return value, None


def names_in(texts: Iterable[str]) -> set[str]:
    """Return the names of the variables that the texts use."""
    return {(braced or plain).lower() for text in texts for braced, plain in VARIABLE.findall(text)}
