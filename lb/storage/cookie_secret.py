"""
The generated secret that signs session cookies, its file, and the rule that chooses between two secrets.

The file has one line: the two times of `CookieSecret` and the secret, separated by spaces.
"""

import re
from dataclasses import field
from typing import Final

from lb.support.fast_dataclass import dataclass

COOKIE_SECRET_FILE: Final = "cookie.secret"
SECRET_BYTES: Final = 32

_LINE: Final = re.compile(r"([0-9]{1,16}) ([0-9]{1,16}) ([0-9a-f]{64})\n?")


@dataclass(frozen=True, slots=True)
class CookieSecret:
    """
    A secret and its age. The times are Unix times in milliseconds.

    Attributes:
        replaced_at: When the operator made it replace another secret, or 0 for an instance's first secret.
        created_at: When it was generated.
        value: `SECRET_BYTES` random bytes in hexadecimal.
    """

    replaced_at: int
    created_at: int
    value: str = field(repr=False)

    def supersedes(self, other: CookieSecret | None) -> bool:
        """
        Whether an instance that has `other` must switch to this secret.

        The latest replacement wins. Among first secrets the oldest wins, so that a new member or a
        new machine does not end the existing sessions. The order is total, so all members agree.
        """
        return other is None or self._rank() > other._rank()

    def _rank(self) -> tuple[int, int, str]:
        return self.replaced_at, -self.created_at, self.value

    def encode(self) -> str:
        """Return the contents of the file."""
        return f"{self.replaced_at} {self.created_at} {self.value}\n"


def parse_cookie_secret(text: str) -> CookieSecret | None:
    """Parse the result of `CookieSecret.encode`. Return None for any other text."""
    found = _LINE.fullmatch(text)
    return None if found is None else CookieSecret(int(found[1]), int(found[2]), found[3])


def replacement_for(current: CookieSecret | None, now_ms: int, value: str) -> CookieSecret:
    """Return a secret that supersedes `current`, even if the clock has gone back."""
    return CookieSecret(max(now_ms, (current.replaced_at if current else 0) + 1), now_ms, value)
