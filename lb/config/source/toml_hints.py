"""Names the likely cause of a TOML syntax error."""

import re
from typing import Final, NamedTuple

_UNQUOTED_STRING: Final = re.compile(r"=\s*[\w.:/*~-]")
_CURLY_QUOTES: Final = "\u2018\u2019\u201a\u201c\u201d\u201e"
_NGINX_BLOCK: Final = re.compile(r"^[ \t]*+(?:server|http|stream|events)\s*+\{", re.MULTILINE)
_HAPROXY_SECTION: Final = re.compile(
    r"^[ \t]*+(?:global|defaults|(?:defaults|frontend|backend|listen)[ \t]++[\w.:-]++(?: from [\w.:-]++)?)"
    r"[ \t]*+(?:#|$)",
    re.MULTILINE,
)
_TOML_TABLE: Final = re.compile(r"^[ \t]*+\[\[?[a-z_]++[].]", re.MULTILINE)
_TOML_KEY: Final = re.compile(r"""^[ \t]*+[\w."'-]++[ \t]*+=""", re.MULTILINE)


class ForeignConfig(NamedTuple):
    """The config format of another proxy."""

    description: str
    hint: str


HAPROXY: Final = ForeignConfig(
    "an HAProxy config", "rewrite it with the equivalent settings in docs/reference/other-proxies.md"
)


def foreign_config(text: str) -> ForeignConfig | None:
    """Recognise a file that is not valid TOML as another proxy's, unlike Accord's with some pasted lines."""
    if _TOML_TABLE.search(text):
        return None
    if _NGINX_BLOCK.search(text):
        return ForeignConfig("an nginx config", "translate it with `lb import nginx FILE > lb.toml`")
    # A key rules out only HAProxy, because the Lua in an nginx config has assignments too.
    if _HAPROXY_SECTION.search(text) and not _TOML_KEY.search(text):
        return HAPROXY
    return None


def toml_hint(message: str, line: str, at: int) -> str:
    """Return a hint for tomli's `message` about the character at index `at` of `line`, or ""."""
    return (
        _pasted_text_hint(line[at:])
        or _inline_table_hint(message, line, at)
        or _value_hint(message, line, at)
    )


def _pasted_text_hint(rest: str) -> str:
    """Recognise what editors, word processors and web pages add."""
    char = rest[:1]
    if char in ("\r", "\0"):
        return "save the file as UTF-8, with LF or CRLF line endings"
    if char and char in _CURLY_QUOTES:
        return "replace the curly quotes with straight ones"
    if not char.isascii() and not char.isprintable():
        return f"remove the invisible character U+{ord(char):04X}, or replace it with a plain space"
    if rest.startswith("```"):
        return "remove this Markdown code fence"
    if rest.startswith(("//", "/*")) and not rest[2:3].isalnum():
        return 'start a comment with "#"'
    return ""


def _inline_table_hint(message: str, line: str, at: int) -> str:
    """Recognise a forgotten brace or comma, which the parser notices only on a later line."""
    if line[:at].strip():
        return ""
    if message.startswith("Unclosed inline table"):
        return "a { above is still open: add its }, or a comma after the previous value"
    if message.startswith("Invalid initial character for a key") and line.startswith("[", at):
        return "a { above is still open: add its }"
    return ""


def _value_hint(message: str, line: str, at: int) -> str:
    """Recognise unquoted or unclosed strings, and Python or JSON syntax left by templates."""
    for word in ("True", "False"):
        if line.startswith(word, at):
            return f"write {word.lower()}, in lower case"
    if message.startswith("Expected '='") and line.startswith(":", at):
        return 'use "=" between a key and its value'
    if message.startswith(("Expected newline", "Invalid value")) and _UNQUOTED_STRING.search(line):
        return "put strings in quotes"
    if message.endswith(r"character '\n'"):
        return "add the closing quote"
    if message.startswith("Unescaped"):
        return r"put a regular expression in single quotes, as in '~\.php$', or double each backslash"
    return ""
