"""Removes the secrets that can be recognised in any text, such as the password of a URL."""

import re
from collections.abc import Callable
from typing import Final

from lb.support.secret_names import SECRET_PARAMETER

REDACTED: Final = "***"
# A URL without a password is consumed too, so that it is not scanned again from a later `://`.
_URL_PASSWORD = re.compile(r"""(://[^\s"'/:@]*:)(?:([^\s"']+)(?=@)|[^\s"']*)""")
_PASSWORD = re.compile(
    rf"""(?P<query>[?&;]{SECRET_PARAMETER}=)[^\s"'&#]+"""
    r"""|(?P<pem>-----BEGIN )[^"']+""",  # a private key pasted in place of its file name
    re.IGNORECASE,
)


def redact_password(text: str, mask: Callable[[str], str] | None = None) -> str:
    """Replace URL passwords, secret query values and PEM blocks with `***` or `mask(secret)`."""

    def redact(found: re.Match[str]) -> str:
        before = found[found.lastgroup or 0]
        return before + (mask(found[0][len(before) :]) if mask else REDACTED)

    def redact_url(found: re.Match[str]) -> str:
        return found[1] + (mask(found[2]) if mask else REDACTED) if found[2] else found[0]

    return _PASSWORD.sub(redact, _URL_PASSWORD.sub(redact_url, text))
