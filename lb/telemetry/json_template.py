"""
Builds and checks the access log templates that are JSON objects.

`access_log.fields` is translated into such a template, so both share one formatter. A field inside
quotes becomes part of that string. A field outside quotes becomes a JSON value of its own type. No
value can therefore make a line invalid.
"""

# Not compiled: it runs only when a config is loaded.

import re
from collections.abc import Iterable, Sequence
from typing import Final

import orjson

from lb.errors import OperatorError

DEFAULT_FIELDS: Final = "default"  # In `access_log.fields`, this stands for the fields of `"json"`.
HEADER_GROUPS: Final = {"header": "headers", "response_header": "response_headers"}
_START: Final = re.compile(r'\s*\{\{\s*"')
_ESCAPE: Final = re.compile(r"\\.")


def is_json_template(template: str) -> bool:
    """Whether a template starts like a JSON object."""
    return _START.match(template) is not None


def fields_as_template(fields: Iterable[str]) -> str:
    """Return the JSON template with these fields. Headers are grouped into objects at the end."""
    members: list[str] = []
    groups: dict[str, list[str]] = {}
    for field in dict.fromkeys(fields):
        name, _, header = field.partition(":")
        if header:
            groups.setdefault(HEADER_GROUPS[name], []).append(f'"{header}":{{{field}}}')
        else:
            members.append(f'"{name}":{{{name}}}')
    members += [f'"{key}":{_as_object(group)}' for key, group in groups.items()]
    return _as_object(members)


def _as_object(members: list[str]) -> str:
    return "{{" + ",".join(members) + "}}"


def find_quoted_fields(pieces: Sequence[tuple[str, str, str]]) -> list[bool]:
    """
    Return for each piece of a parsed JSON template whether its field is inside a string.

    Raises:
        OperatorError: Some values would make the line invalid.
    """
    quoted: list[bool] = []
    sample, is_inside = "", False
    for literal, name, _ in pieces:
        is_inside ^= _ESCAPE.sub("", literal).count('"') % 2 == 1
        quoted.append(is_inside)
        # A backslash or an incomplete \u escape before a field is invalid before "-" too.
        sample += literal + ("" if not name else "-" if is_inside else "null")
    try:
        orjson.loads(sample)
    except orjson.JSONDecodeError as error:
        raise OperatorError(
            f"this template starts like a JSON object, but its lines would not be valid JSON: {error.msg}",
            'write the object\'s braces twice, as in \'{{"status":{status},"path":"{path}"}}\', '
            'or use format = "json" with access_log.fields',
        ) from None
    return quoted
