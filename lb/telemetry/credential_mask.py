"""
Hides the query parameters whose names suggest a credential, which logs do by default.

Unlike the exact names in `query_mask`, these names cannot be listed, so each one is decoded and judged. The
verdicts are memoised, because a site has few names.
"""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote_plus

from lb.support.memo import memoise
from lb.support.secret_names import CREDENTIAL_PARAMETER_PART, is_credential_parameter

REDACTED: Final = b"***"
NAMES_MAX: Final = 512  # The names in one query that are judged. Everything after them is hidden.
NAME_BYTES_MAX: Final = 128  # Only the end of a longer name counts.
NAMES_CACHED_MAX: Final = 4096
_DECODINGS: Final = 3  # A URL may be a parameter of a URL that is itself a parameter.
_MAY_BE_SECRET: Final = re.compile(rb"%|" + CREDENTIAL_PARAMETER_PART)
_EQUALS: Final = re.compile(rb"=|%(?:25){0,2}3[Dd]")
_SEPARATOR: Final = re.compile(r"[&;?#]")
_QUERY_IN_TEXT: Final = re.compile(r"""(?<=[?;])[^\s"']++""")


class CredentialMask:
    """Hides credentials in query strings, except for the parameters in `revealed`."""

    def __init__(self, revealed: Iterable[str] = ()) -> None:
        self._revealed = frozenset([each.lower() for each in revealed])
        self._verdicts: dict[bytes, bool] = {}

    def apply(self, query: bytes) -> bytes:
        """Return a query string, which has no leading `?`, with `***` in place of each credential."""
        if _MAY_BE_SECRET.search(query.lower()) is None:
            return query
        fields, left, is_changed = query.split(b"&"), NAMES_MAX, False
        for index, field in enumerate(fields):
            equals = field.find(b"=")
            left -= 1
            start = -1  # The start of the secret.
            if equals >= 0 and self._is_secret(field[:equals]):
                start = equals + 1
            elif b"%" in field or field.find(b"=", equals + 1) >= 0:
                start, left = self._find_nested_secret(field, left)
            if left < 0:
                return b"&".join([*fields[:index], REDACTED])
            if 0 <= start < len(field):
                fields[index], is_changed = field[:start] + REDACTED, True
        return b"&".join(fields) if is_changed else query

    def _find_nested_secret(self, field: bytes, left: int) -> tuple[int, int]:
        """Return where a secret begins in a URL within a field, or -1, and how many names are then `left`."""
        found, begin = _EQUALS.search(field), 0
        while found is not None and left >= 0:
            if self._is_secret(field[begin : found.start()]):
                return found.end(), left
            left -= int(begin > 0)
            begin = found.end()
            found = _EQUALS.search(field, begin)
        return -1, left

    def _is_secret(self, text: bytes) -> bool:
        """Whether the text before an equals sign ends with the name of a credential."""
        key = text if len(text) <= NAME_BYTES_MAX else text[-NAME_BYTES_MAX:]
        verdict = self._verdicts.get(key)
        if verdict is None:
            verdict = self._judge(key.decode(errors="replace"))
            memoise(self._verdicts, key, verdict, NAMES_CACHED_MAX)
        return verdict

    def _judge(self, text: str) -> bool:
        for _ in range(_DECODINGS if "%" in text or "+" in text else 0):
            text = unquote_plus(text.replace("%u00", "%"))
        name = _SEPARATOR.split(text)[-1].partition("\0")[0]
        if name.lower() in self._revealed:
            return False
        parts = name.replace("]", "").split("[")  # Each level of `user[password][first]` is a name.
        return any(is_credential_parameter(each) and each.lower() not in self._revealed for each in parts)


_DEFAULT_MASK: Final = CredentialMask()


def mask_credentials_in_text(text: str) -> str:
    """Hide the credentials in the URLs that a message quotes, such as an exception or one of PHP."""
    return _QUERY_IN_TEXT.sub(_mask_match, text) if "?" in text or ";" in text else text


def _mask_match(found: re.Match[str]) -> str:
    return _DEFAULT_MASK.apply(found[0].encode(errors="surrogatepass")).decode(errors="surrogatepass")
