"""
Splits nginx's syntax into tokens.

The lexers of crossplane and its fork ngxparse disagree with nginx: they end a word at `}` and at spaces
beyond ASCII, and read some Lua blocks as directives. A misread rule could open a path, so they are not used.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from lb.nginx_import.syntax.tree import NginxSyntaxError

WORD_LENGTH_MAX: Final = 16_384

# The repeats are possessive, because `re` otherwise remembers every step, even in an atomic group.
_TOKEN: Final = re.compile(
    r"""
    (?P<blank>[ \t\r\n]+|\#[^\n]*)
    | (?P<mark>[{};])
    | "(?P<double>(?:[^"\\]+|\\.)*+)"
    | '(?P<single>(?:[^'\\]+|\\.)*+)'
    | (?P<word>(?!["'])(?:\$\{|\\.|[^ \t\r\n{;\\])++)
    """,
    re.VERBOSE | re.DOTALL,
)
_LUA_TOKEN: Final = re.compile(
    r"""\[(=*)\[.*?(?:\]\1\]|\Z) | --(?!\[=*\[)[^\n]* | (["'])(?:\\.|(?!\2)[^\\\n])*+\2? | [{}]""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE: Final = re.compile(r"""\\([\\"'ntr])""")
_CONTROL_CHARACTERS: Final = {"n": "\n", "t": "\t", "r": "\r"}
_AFTER_QUOTE: Final = " \t\r\n;{)"


class Token(NamedTuple):
    """A word without its quotes and escapes, or one of the marks `{`, `}` and `;`."""

    text: str
    line: int
    is_mark: bool = False


def tokenise(text: str, file: str) -> Iterator[Token]:
    """Yield the tokens of a file. A block of Lua code appears as `;`. Raises NginxSyntaxError."""
    position, line, directive = 0, 1, ""
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise NginxSyntaxError(file, line, "the file ends within this value; add the closing quote")
        kind, end = match.lastgroup or "", match.end()
        if kind == "mark":
            is_lua = match[0] == "{" and directive.endswith("_by_lua_block")
            end = _end_of_lua(text, position, file, line) if is_lua else end
            yield Token(";" if is_lua else match[0], line, is_mark=True)
            directive = ""
        elif kind != "blank":
            if kind != "word" and text[end : end + 1] not in _AFTER_QUOTE:
                raise NginxSyntaxError(file, line, "text follows a closing quote; check the quotes")
            if end - position > WORD_LENGTH_MAX:
                problem = f"this value has more than {WORD_LENGTH_MAX:,} characters; check the quotes"
                raise NginxSyntaxError(file, line, problem)
            word = _ESCAPE.sub(lambda escape: _CONTROL_CHARACTERS.get(escape[1], escape[1]), match[kind])
            directive = directive or word
            yield Token(word, line)
        line += text.count("\n", position, end)
        position = end


def _end_of_lua(text: str, start: int, file: str, line: int) -> int:
    depth = 0
    for match in _LUA_TOKEN.finditer(text, start):
        depth += {"{": 1, "}": -1}.get(match[0], 0)
        if not depth:
            return match.end()
    raise NginxSyntaxError(file, line, 'this block of Lua code is never closed; add "}"')
