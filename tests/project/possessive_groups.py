"""
Finds the regular expressions that some supported Python releases match wrongly.

Before 3.11.5, a possessive repeat of a group keeps the characters that its last, failed repetition
consumed (CPython gh-100061 and gh-106052). Some later releases can still raise SystemError for it
(gh-101955). Atomic groups, and possessive repeats of one character or class, are not affected.
"""

from __future__ import annotations

import importlib
import re
from typing import Any, Final

_parser: Any = importlib.import_module("re._parser")  # Type checkers do not know this private module.
_ONE_CHARACTER: Final = ("LITERAL", "NOT_LITERAL", "ANY", "IN")


def has_possessive_group(pattern: re.Pattern[Any]) -> bool:
    """Whether a possessive quantifier in `pattern` repeats anything but a single character."""
    pending = [_parser.parse(pattern.pattern, pattern.flags)]
    while pending:
        node = pending.pop()
        if isinstance(node, tuple) and node and node[0] is _parser.POSSESSIVE_REPEAT:
            repeated = node[1][2]
            if len(repeated) != 1 or str(repeated[0][0]) not in _ONE_CHARACTER:
                return True
        elif isinstance(node, _parser.SubPattern | tuple | list):
            pending.extend(node)
    return False
