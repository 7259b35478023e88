"""
Masks secrets in the config line that is quoted below an error.

The line may reach people who cannot read the config file: through a log, a `read` token or a
ticket. `mask_values` therefore masks every value and comment, which works even on invalid TOML.
If the file could be parsed, `value_if_safe_to_show` then restores each value that the schema shows to be
harmless. Masking preserves lengths, because carets point into the line. `${NAMES}`, booleans and
numbers of up to six characters are never masked.
"""

import re
from collections.abc import Iterable, Mapping
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

from lb.config.sections.schema import Config, PluginEntry
from lb.config.sections.upstreams import Backend
from lb.config.source.environment import VARIABLE_REFERENCE
from lb.config.source.sites_origins import without_nesting
from lb.config.source.toml_positions import Path
from lb.config.values.redaction import redact_password
from lb.config.values.secrets import Secret
from lb.config.values.section import Section, config_keys
from lb.support.secret_names import is_secret_file_key

_NAME: Final = r"""(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"""
_DOTTED: Final = rf"{_NAME}(?:[ \t]*\.[ \t]*{_NAME})*"
_KEY: Final = re.compile(rf"{_DOTTED}[ \t]*=")
_HEADER: Final = re.compile(rf"\[\[?[ \t]*{_DOTTED}[ \t]*+\]?\]?(?=[ \t]*(?:#|\n|\Z))")
_PLAIN_HEADER: Final = re.compile(r"\[\[?[ \t]*[A-Za-z_][\w.-]*[ \t]*\]\]?(?=[ \t]*(?:#|\n|\Z))")
_YAML: Final = re.compile(r"[A-Za-z_][\w-]*:(?=[ \t])")
_SPACE: Final = re.compile(r"[ \t]*")
_SCALAR: Final = re.compile(r"(?:true|false|[+-]?[\d_.]{1,6})(?=[ \t,\]}#\n]|\Z)")
_MULTI_LINE_STRING: Final = (
    r'"""(?P<a>(?:[^"\\]|\\.|"(?!""))*)(?:"""|\\?\Z)'
    r"|'''(?P<b>(?:[^']|'(?!''))*)(?:'''|\Z)"
)
_STRING: Final = re.compile(
    rf"{_MULTI_LINE_STRING}"
    r'|"(?P<c>(?:[^"\\\n]|\\.)*)"'
    r"|'(?P<d>[^'\n]*)'",
    re.DOTALL,
)
# A multi-line string that starts on the line is included to its end, or its text could pass for a key.
_REST_OF_LINE: Final = re.compile(rf"#[^\n]*|(?:{_MULTI_LINE_STRING}|[^\n])*", re.DOTALL)
_NON_SPACE: Final = re.compile(r"[^\s]")
_QUANTITY: Final = re.compile(r'"[\d.]{1,6}(?:ms|[smhd%]|/[smhd]|[KMGT]i?B|B)"')
# Keys that people often write by mistake, or in the wrong place, and whose values are paths or addresses.
_HARMLESS_UNKNOWN_KEYS: Final = frozenset(
    {"alias", "expires", "file", "index", "listen", "location", "path", "root", "server_name"}
    | {"set_real_ip_from", "ssl_certificate", "trusted_proxies", "try_files"}
)
_URL_USER: Final = re.compile(r"://[^/:@]*@")


def value_if_safe_to_show(
    path: Path, literal: str, tree: Mapping[str, Any], plugins: Mapping[str, type[Section]]
) -> str | None:
    """
    Return a value as an error may quote it, or None if it must stay masked.

    `path` is the key path of the value, and `literal` is its TOML text, including any quotes.
    `tree` is the parsed file, and `plugins` has the settings of the loaded plugins, by name.
    Credentials in a URL are replaced with stars, so the result has the length of `literal`.
    """
    if literal.startswith(("[", "{", '"""', "'''")):
        return None  # The items of a list or table are considered separately.
    if not (
        path[:1] == ("include",)
        or _is_non_secret_key_path(Config, path, literal)
        or _is_non_secret_plugin_setting(path, literal, tree, plugins)
    ):
        return None
    redacted = redact_password(literal, lambda password: "*" * len(password))
    # These may be credentials in a form that `redact_password` does not recognise.
    has_escapes = literal.startswith('"') and "\\" in literal and literal[1] != "~"
    has_userinfo = ":" in redacted.rpartition("@")[0] and "*@" not in redacted
    return None if has_escapes or has_userinfo or _URL_USER.search(redacted) else redacted


def _is_non_secret_plugin_setting(
    path: Path, literal: str, tree: Any, plugins: Mapping[str, type[Section]]
) -> bool:
    """Whether `path` leads to a setting that its plugin declares, and not as a secret."""
    flat = without_nesting(path)
    depth = 2 if path[:2] == ("plugins", "use") else 3 if flat[2:3] == ("plugins",) else 0
    if not depth or len(flat) <= depth:
        return False
    depth += len(path) - len(flat)
    depth += isinstance(path[depth], int)  # A single entry may be written in place of a list.
    try:
        for part in (*path[:depth], "use"):
            tree = tree[part]
        section = plugins[tree]
    except LookupError, TypeError:
        return False
    return _is_non_secret_key(section, path[depth:], literal)


def _is_non_secret_key_path(annotation: Any, path: Path, literal: str) -> bool:
    """Whether `path` leads from a type of the schema to a known key that holds no secret."""
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return not _has_secret_annotation(inner) and _is_non_secret_key_path(inner[0], path, literal)
    if origin in (Union, UnionType):
        return any(_is_non_secret_key_path(each, path, literal) for each in inner if each is not type(None))
    if origin is list:  # A single value may be written in place of a list.
        return _is_non_secret_key_path(inner[0], path[1:] if path and type(path[0]) is int else path, literal)
    if origin is dict:
        return bool(path) and _is_non_secret_key_path(inner[1], path[1:], literal)
    if isinstance(annotation, type) and issubclass(annotation, Section):
        return _is_non_secret_key(annotation, path, literal)
    return not path


def _is_non_secret_key(section: type[Section], path: Path, literal: str) -> bool:
    if not path:
        return section in (Backend, PluginEntry)  # Their short forms are an address and a plugin name.
    key = str(path[0])
    field = config_keys(section).get(key)
    if field is None:
        if section is PluginEntry:
            # Only the plugin knows which of its settings are secrets, but "100/s" is not one.
            return _QUANTITY.fullmatch(literal) is not None
        return key in _HARMLESS_UNKNOWN_KEYS and all(type(each) is int for each in path[1:])
    # A secret is sometimes pasted in place of the name of its file.
    if is_secret_file_key(key) or _has_secret_annotation(field.metadata):
        return False
    return _is_non_secret_key_path(field.annotation, path[1:], literal)


def _has_secret_annotation(metadata: Iterable[object]) -> bool:
    return any(isinstance(mark, Secret) for mark in metadata)


def mask_values(text: str) -> str:
    """Mask every value of a TOML text with stars, preserving lengths. It need not be valid."""
    return _TomlMasker(text).mask_all()


class _TomlMasker:
    """A lenient TOML tokeniser. At a syntax error it masks the rest of the line."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._offset = 0
        self._brackets: list[str] = []  # brackets of unclosed arrays and inline tables
        self._pieces: list[str] = []

    def mask_all(self) -> str:
        while self._offset < len(self._text):
            self._begin_line()
            while self._offset < len(self._text) and self._text[self._offset] != "\n":
                self._copy_match_unmasked(_SPACE)
                if not self._consume_token():
                    self._mask_rest_of_line()
            self._pieces.append("\n" if self._offset < len(self._text) else "")
            self._offset += 1
        return "".join(self._pieces)

    def _begin_line(self) -> None:
        """Resynchronise after an unclosed bracket, whose error is reported on a later line."""
        self._copy_match_unmasked(_SPACE)
        if _KEY.match(self._text, self._offset):
            while self._brackets[-1:] == ["["]:
                self._brackets.pop()
        self._expects_value = self._brackets[-1:] == ["["]
        header = _PLAIN_HEADER if self._expects_value else _HEADER
        if self._copy_match_unmasked(header):
            self._brackets.clear()

    def _consume_token(self) -> bool:
        """Consume one token. Return False if no valid TOML token starts here."""
        char = self._text[self._offset : self._offset + 1]
        if char in ("", "\n"):
            return True
        if char in ",]}":
            return self._consume_delimiter(char)
        if not self._expects_value:
            if self._copy_match_unmasked(_KEY):
                self._expects_value = True
                return True
            self._copy_match_unmasked(_YAML)
            return False
        if char in "[{":
            self._brackets.append(char)
            self._expects_value = char == "["
            return self._copy_chars(1)
        return self._copy_match_unmasked(_SCALAR) or self._mask_string()

    def _consume_delimiter(self, char: str) -> bool:
        if not self._brackets:
            return False
        if char != ",":
            self._brackets.pop()
        self._expects_value = bool(self._brackets) and self._brackets[-1] == "["
        return self._copy_chars(1)

    def _mask_string(self) -> bool:
        found = _STRING.match(self._text, self._offset)
        if found is None:
            return False
        start, end = found.span(found.lastgroup or 0)
        self._pieces.append(self._text[self._offset : start])
        self._pieces.append(_mask_with_stars(self._text[start:end]))
        self._pieces.append(self._text[end : found.end()])
        self._offset = found.end()
        return True

    def _copy_match_unmasked(self, pattern: re.Pattern[str]) -> bool:
        found = pattern.match(self._text, self._offset)
        return found is not None and self._copy_chars(len(found[0]))

    def _copy_chars(self, length: int) -> bool:
        self._pieces.append(self._text[self._offset : self._offset + length])
        self._offset += length
        return True

    def _mask_rest_of_line(self) -> None:
        found = _REST_OF_LINE.match(self._text, self._offset)
        rest = found[0] if found else ""
        mark = "#" if rest.startswith("#") else ""
        self._pieces.append(mark + _mask_with_stars(rest.removeprefix(mark)))
        self._offset += len(rest)


def _mask_with_stars(text: str) -> str:
    """Mask everything except whitespace and `${NAME}` references."""
    pieces, offset = [], 0
    for found in VARIABLE_REFERENCE.finditer(text):
        pieces += [_NON_SPACE.sub("*", text[offset : found.start()]), found[0]]
        offset = found.end()
    return "".join([*pieces, _NON_SPACE.sub("*", text[offset:])])
