"""Builds the error for an invalid value in the config file."""

import json
from collections.abc import Mapping
from datetime import date, time

from pydantic_core import PydanticCustomError

from lb.config.values.redaction import redact_password

QUOTED_CHARS_MAX = 60  # characters of an invalid value that an error quotes


def value_error(message: str, hint: str = "", at: tuple[str, ...] = ()) -> PydanticCustomError:
    """Create a validation error for a value, or its subkey `at`. The loader adds the position."""
    return PydanticCustomError("accord", "{message}", {"message": message, "hint": hint, "at": at})


def suggestion_hint(text: str) -> str:
    """Return a hint that suggests `text` as a TOML string."""
    return f"write {json.dumps(text, ensure_ascii=False)}"


def quote_value(value: object) -> str:
    """Format a value for an error message, truncated and without passwords."""
    match value:
        case bool():
            return "true" if value else "false"
        case str():
            value = redact_password(value)
            text = value if len(value) <= QUOTED_CHARS_MAX else value[:QUOTED_CHARS_MAX] + "..."
            return f'"{text}"'
        case Mapping():
            return "a table"
        case list() | tuple():
            return "a list"
        case date() | time():
            return "a date or time"
        case _:
            return str(value)[:QUOTED_CHARS_MAX]
