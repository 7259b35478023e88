"""Decides which requests guess a password, and what each guess costs. This module does no I/O."""

import re
from binascii import a2b_base64
from collections.abc import Collection, Sequence
from enum import Enum
from typing import Final


class Scheme(Enum):
    """The way in which a request carries a password."""

    BASIC = "Basic"  # RFC 7617
    DIGEST = "Digest"  # RFC 7616
    NTLM = "NTLM"  # [MS-NLMP]; it may be wrapped in Negotiate (RFC 4559)
    FORM = "form"


class GuessResult(Enum):
    """What is known about a password when its request ends."""

    RIGHT = "not wrong"  # A public page accepts any password, so this proves nothing, and is not remembered.
    UNCLEAR = "unclear"
    WRONG = "wrong"


# In tenths of a guess. Only a right one is free, because a client can avoid a clear result and still learn
# it, for example from its session. An unclear one cannot cost much, because right passwords get it too.
COSTS: Final = {GuessResult.UNCLEAR: 1, GuessResult.WRONG: 10}

_SAFE_METHODS: Final = (b"GET", b"HEAD", b"OPTIONS")
# Backends parse the header leniently, so this accepts more than the grammar of RFC 9110, section 11.4.
_CREDENTIALS: Final = re.compile(r"(?is)\W*(basic|digest|ntlm|negotiate)(.*)")
# Backends that decode the header as Unicode differ in which characters they skip or treat as equal.
_NON_ASCII_SCHEME: Final = re.compile(r"[^A-Za-z\x80-\xff]*[A-Za-z]*[\x80-\xff]")
_NTLM_FINAL_MESSAGE: Final = b"NTLMSSP\0\3"
_STALE_NONCE: Final = re.compile(r'(?i)[, ]stale="?true')


def is_form_post(method: bytes, *, has_body: bool) -> bool:
    """Whether a request for a login form may carry a password."""
    return has_body or method not in _SAFE_METHODS


def password_scheme(authorization: Sequence[str]) -> Scheme | None:
    """Return the scheme of the password in a request's Authorization values, or None if there is none."""
    found: Scheme | None = None
    for value in authorization:
        scheme = _scheme_of(value)
        if scheme is Scheme.BASIC:  # Its results cost the most.
            return scheme
        if found is None:
            found = scheme
    return found


def _scheme_of(value: str) -> Scheme | None:
    if not value.isascii() and _NON_ASCII_SCHEME.match(value):
        return Scheme.BASIC
    credentials = _CREDENTIALS.match(value)
    if credentials is None:
        return None
    name = credentials[1].lower()
    if name == "digest":
        return Scheme.DIGEST
    scheme = Scheme.BASIC if name == "basic" else Scheme.NTLM
    try:
        data = a2b_base64(credentials[2].strip(" "), strict_mode=True)
    except ValueError:
        return scheme  # A backend may still find a password in it.
    if scheme is Scheme.NTLM:
        return scheme if _NTLM_FINAL_MESSAGE in data else None
    # Git first tries an empty password if the URL has a user name.
    return None if data.find(b":") == len(data) - 1 else scheme


def classify_response(
    scheme: Scheme, status: int, challenges: Sequence[str], success: Collection[int]
) -> GuessResult:
    """
    Return what a response says about a password that no login plugin has checked.

    Args:
        challenges: The response's WWW-Authenticate values.
        success: The statuses with which a form accepts a password.
    """
    if status >= 500:
        return GuessResult.UNCLEAR
    if scheme is Scheme.FORM:
        return GuessResult.RIGHT if status in success else GuessResult.WRONG
    if status == 401:
        # Only a right password gets `stale` (RFC 7616, section 3.3).
        is_stale = scheme is Scheme.DIGEST and any(_STALE_NONCE.search(each) for each in challenges)
        return GuessResult.RIGHT if is_stale else GuessResult.WRONG
    if scheme is Scheme.BASIC and status >= 300 and status != 304:
        return (
            GuessResult.UNCLEAR
        )  # Some applications treat a wrong password like none: 403, 404 or a redirect.
    return GuessResult.RIGHT
