"""
The compiled part of `lb.plugin.reply`.

The parameters accept any type, so that a plugin's mistake raises the same error in every build.
"""

# Compiled: it runs for plugins' responses.

from collections.abc import Mapping
from typing import Any, Final

from lb.http.headers import RESPONSE_READ_ONLY, is_valid_header
from lb.http.reply import Reply, make_reply

_OUTCOMES: Final = ("", "ok", "denied", "rate_limited", "resource_limited")
_BODY_TYPES: Final = (bytes, bytearray, memoryview)


def checked_reply(status: Any, headers: Any, body: Any, outcome: Any) -> Reply:
    """Return `reply(status, headers, body, outcome=outcome)`."""
    if not isinstance(status, int) or not 200 <= status <= 599:
        raise ValueError(f"{status} is not a valid status for a reply; use 200 to 599")
    if outcome not in _OUTCOMES:
        raise ValueError(f"the outcome {outcome!r} is not one of ok, denied, rate_limited, resource_limited")
    fields = _checked_headers(headers)
    if body is None and status < 400:
        body = ""
    if not isinstance(body, str):
        body = validate_body_bytes(body)
    word: str = outcome or ("ok" if status < 400 else "denied")
    return make_reply(status, word, "", fields, body)


def _checked_headers(headers: Any) -> tuple[tuple[str, str], ...]:
    kind = type(headers)  # The test for an abstract class is slow, so the usual classes come first.
    is_mapping = kind is dict or (kind is not tuple and kind is not list and isinstance(headers, Mapping))
    pairs: Any = headers.items() if is_mapping else headers
    fields: list[tuple[str, str]] = []
    for name, value in pairs:
        if not is_valid_header(name, value) or name.lower() in RESPONSE_READ_ONLY:
            raise ValueError(
                f"{name}: {value!r} is not allowed in a reply from a plugin: the header is"
                " malformed, or Accord sets it itself"
            )
        fields.append((str(name), str(value)))
    return tuple(fields)


def validate_body_bytes(body: Any) -> bytes | None:
    """Validate a plugin's body now, so that a wrong type fails inside the plugin's own hook."""
    if body is None:
        return None
    is_bytes = isinstance(body, _BODY_TYPES)
    if not is_bytes:
        raise TypeError(f"a body must be bytes, not {type(body).__name__}")
    return bytes(body)
