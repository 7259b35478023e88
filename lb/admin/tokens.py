"""
Caller identity, token lookup and brute-force protection for the admin API.

Only token digests are stored. All of them are compared in constant time, so timing reveals nothing.
An address that sends many distinct invalid tokens is locked out temporarily; repeating one outdated
token does not trigger that. Because addresses can be shared, a token that was recently accepted
from an address bypasses its lockout.
"""

from __future__ import annotations

import hmac
import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from lb.config.admin import Token
from lb.config.secrets import SECRET_LENGTH_MAX, digest_of
from lb.net.admission import Acquaintances
from lb.net.ip import network_of

WRONG_TOKENS_MAX: Final = 20  # Distinct invalid tokens from one address that trigger a lockout.
WRONG_SECONDS: Final = 60.0  # The counting window, measured from the first invalid token.
ADDRESSES_MAX: Final = 1024  # Maximum number of tracked addresses; the oldest is evicted.
GOOD_MAX: Final = 4096  # Maximum number of remembered (address, valid token) pairs.
GOOD_SECONDS: Final = 86_400.0  # How long such a pair bypasses a lockout.
TOLD_SECONDS: Final = 60.0  # Minimum interval between log lines about invalid tokens.
SUBJECT_MAX: Final = 200  # Certificate subjects are truncated to this many characters.

log = logging.getLogger("lb.admin")


@dataclass(frozen=True, slots=True)
class Caller:
    """
    The identity behind a request. `token` is the token's name, or "" for an unnamed local caller.

    `subject` is the client certificate's subject, if there is one. The remaining fields are the
    limits of a register token.
    """

    role: str
    token: str = ""
    subject: str = ""
    upstreams: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    weight_max: int = 0

    @property
    def who(self) -> str:
        """The name recorded in `by.token`: `ops`, `CN=alice,O=Example`, or both."""
        if self.token and self.subject:
            return f"{self.token} ({self.subject})"
        return self.token or self.subject


LOCAL: Final = Caller("admin")


def find_token(tokens: Sequence[Token], shown: str) -> Token | None:
    """Return the token that matches `shown`, or None. All are compared, to avoid timing leaks."""
    if len(shown) > SECRET_LENGTH_MAX:
        return None
    digest, found = digest_of(shown), None
    for token in tokens:
        if hmac.compare_digest(token.token, digest):
            found = token
    return found


@dataclass(slots=True)
class _Wrong:
    since: float
    digests: set[bytes] = field(default_factory=set)


class WrongTokens:
    """Counts invalid tokens per address, and logs at most once a minute. `now` is monotonic."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._by_address: OrderedDict[str, _Wrong] = OrderedDict()
        self._good: Acquaintances[tuple[str, str]] = Acquaintances(GOOD_MAX, GOOD_SECONDS)
        self._unlogged = 0
        self._logged_at = float("-inf")

    def too_many(self, address: str) -> float:
        """Return the remaining lockout for `address` in seconds, or 0 if it is not locked out."""
        wrong = self._by_address.get(network_of(address))
        if wrong is None or len(wrong.digests) < WRONG_TOKENS_MAX:
            return 0.0
        return max(0.0, wrong.since + WRONG_SECONDS - self._now())

    def note_good(self, address: str, token: Token) -> None:
        """Record that a valid token was sent from `address`."""
        self._good.greet((network_of(address), token.token), self._now())

    def was_good(self, address: str, token: Token) -> bool:
        """Return whether `token` was recently accepted from `address`."""
        return self._good.knows((network_of(address), token.token), self._now())

    def add(self, address: str, shown: str) -> None:
        """Record an invalid token from `address`."""
        now, key = self._now(), network_of(address)
        wrong = self._by_address.get(key)
        if wrong is None or now - wrong.since >= WRONG_SECONDS:
            self._by_address.pop(key, None)
            wrong = self._by_address[key] = _Wrong(now)
            if len(self._by_address) > ADDRESSES_MAX:
                self._by_address.popitem(last=False)
        if len(wrong.digests) < WRONG_TOKENS_MAX:
            wrong.digests.add(digest_of(shown[:SECRET_LENGTH_MAX]).encode()[-16:])
        self._tell(address, now)

    def _tell(self, address: str, now: float) -> None:
        self._unlogged += 1
        if now - self._logged_at < TOLD_SECONDS:
            return
        log.warning(
            "admin: %s invalid token%s since the last report, most recently from %s",
            *(self._unlogged, "" if self._unlogged == 1 else "s", address or "a Unix socket"),
        )
        self._logged_at, self._unlogged = now, 0
