"""
Escapes untrusted text for display.

The result cannot control a terminal or a browser, change the text direction, or break a line.
"""

import json
import re
from functools import cache
from typing import Any, Final

_UNSAFE: Final = (
    r"[^ -~\u00a1-\U0010ffff]"  # Control characters and the no-break space.
    r"|[\u00ad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff\ufff9-\ufffb]"
    r"|[\U000e0000-\U000e007f]"
)


@cache
def _unsafe_pattern() -> re.Pattern[str]:
    """Compile the pattern lazily, because that takes a tenth of the run time of `lb status`."""
    return re.compile(_UNSAFE)


def sanitize(text: str) -> str:
    """Escape every character in `text` that could break a line or control a terminal."""
    if text.isascii() and text.isprintable():
        return text  # Fast path for the common case.
    return _unsafe_pattern().sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def to_safe_json(value: Any, indent: int | None = None) -> str:
    """Serialise to JSON, writing the characters that `sanitize` escapes as JSON escapes."""
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return "\n".join(
        _unsafe_pattern().sub(lambda match: json.dumps(match[0])[1:-1], line) for line in text.split("\n")
    )
