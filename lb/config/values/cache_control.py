"""The value type of a route's `cache_control`."""

import re
from typing import Final

from lb.config.values.static_file_types import HeaderValue
from lb.config.values.value_errors import quote_value, suggestion_hint, value_error
from lb.support.error_text import closest_match

_WITH_SECONDS: Final = ("max-age", "s-maxage", "stale-while-revalidate", "stale-if-error")
_KNOWN: Final = (
    *_WITH_SECONDS,
    *("public", "private", "no-cache", "no-store", "no-transform", "immutable"),
    *("must-revalidate", "proxy-revalidate", "must-understand"),
)
_TYPO_CUTOFF: Final = 0.85
_QUOTED: Final = re.compile(r'(?<!\\)"(?:[^"\\]|\\.)*+"')
_DIRECTIVE: Final = re.compile(r"([a-z][\w-]*)(?:=([^\s;]+))?")
# The values of nginx's `expires`, with what they send.
_EXPIRES_WORDS: Final = {"max": "max-age=315360000", "epoch": "no-cache", "-1": "no-cache"}
_EXPIRES_TIME: Final = re.compile(r"\+?([0-9]{1,9})([smhdwMy]?)")
_SECONDS: Final = {"m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400, "M": 30 * 86_400, "y": 365 * 86_400}
_EXAMPLE: Final = (
    'write directives with commas between them and seconds as numbers, as in "public, max-age=3600"'
)


class CacheControl(HeaderValue):
    """A Cache-Control header (RFC 9111 5.2). Browsers ignore a malformed directive in silence."""

    def parse(self, value: object) -> str:
        """Accept well-formed directives, including unknown ones that are no misspelling of a known one."""
        text = HeaderValue.parse(self, value)
        # A quoted argument can have commas. Only a number needs to be kept.
        plain = _QUOTED.sub(lambda found: found[0][1:-1] if found[0][1:-1].isdigit() else "text", text)
        for directive in filter(None, map(str.strip, plain.split(","))):
            if hint := _find_remedy(directive):
                raise value_error(f"browsers ignore {quote_value(directive)} in Cache-Control", hint)
        return text


def _find_remedy(directive: str) -> str:
    """Say what to write instead of a directive that has no effect, or return "" for any other."""
    if directive == "off":
        return "remove cache_control"
    if directive in _EXPIRES_WORDS:
        return suggestion_hint(_EXPIRES_WORDS[directive])
    if time := _EXPIRES_TIME.fullmatch(directive):
        return suggestion_hint(f"max-age={int(time[1]) * _SECONDS.get(time[2], 1)}")
    found = _DIRECTIVE.fullmatch(directive.lower())
    if found is None or (found[1] in _WITH_SECONDS and not (found[2] or "").isdigit()):
        return _EXAMPLE
    intended = found[1] not in _KNOWN and closest_match(found[1], _KNOWN, _TYPO_CUTOFF)
    return suggestion_hint(intended + directive[len(found[1]) :]) if intended else ""
