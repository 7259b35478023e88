"""
Dashboard sessions: a browser exchanges its token for a cookie and a session key.

Scripts cannot read the cookie, but browsers send it to every port of the host, including proxied
sites. The key is stored per origin, which includes the port. API access requires both.

Removing or changing a token ends its sessions immediately. Sessions are kept in memory, so the
dashboard asks for the token again after the controller restarts.
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from aiohttp import web

from lb.config.admin import Token
from lb.config.secrets import digest_of

COOKIE: Final = "lb_session"
KEY: Final = "X-Session-Key"
KEY_IN_QUERY: Final = "session_key"  # For EventSource, which cannot send custom headers.
SESSIONS_MAX: Final = 1024  # Across all tokens; the oldest session is evicted first.
SESSIONS_OF_ONE_MAX: Final = 32  # Per token, so that one token cannot evict all the others.
SESSION_SECONDS: Final = 8 * 3600.0  # One working day.
ID_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class _Session:
    name: str
    digest: str  # Digest of the token that opened the session.
    ends: float


class Sessions:
    """The open sessions, keyed by the digest of their cookie. `now` is a monotonic clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._secret = secrets.token_bytes(ID_BYTES)
        self._open: OrderedDict[str, _Session] = OrderedDict()

    def __len__(self) -> int:
        return len(self._open)

    def open(self, token: Token) -> str:
        """Start a session for an authenticated token, and return the cookie value."""
        now = self._now()
        for key in [key for key, each in self._open.items() if each.ends <= now]:
            del self._open[key]
        own = [key for key, each in self._open.items() if each.name == token.name]
        for key in own[: max(0, len(own) - SESSIONS_OF_ONE_MAX + 1)]:
            del self._open[key]
        while len(self._open) >= SESSIONS_MAX:
            self._open.popitem(last=False)
        value = secrets.token_urlsafe(ID_BYTES)
        self._open[digest_of(value)] = _Session(token.name, token.token, now + SESSION_SECONDS)
        return value

    def key_of(self, value: str) -> str:
        """Derive the session key from a cookie value."""
        text = value.encode(errors="surrogatepass")
        return blake2b(text, key=self._secret, digest_size=ID_BYTES).hexdigest()

    def fits(self, value: str, key: str) -> bool:
        """Return whether `key` belongs to this cookie value, comparing in constant time."""
        return secrets.compare_digest(
            self.key_of(value).encode(), key.encode(errors="surrogatepass")
        )

    def token_of(self, value: str, tokens: Sequence[Token]) -> Token | None:
        """Return the token of a cookie's session, or None if either is no longer valid."""
        # Look up by digest, so that timing reveals nothing about the cookie.
        session = self._open.get(digest_of(value))
        if session is None or session.ends <= self._now():
            return None
        return next(
            (each for each in tokens if (each.name, each.token) == (session.name, session.digest)),
            None,
        )

    def close(self, value: str) -> None:
        self._open.pop(digest_of(value), None)


def key_in(request: web.Request) -> str:
    """Return the session key from the request's header or query, or ""."""
    return request.headers.get(KEY) or request.query.get(KEY_IN_QUERY, "")


def cookie_in(request: web.Request) -> str:
    """Return the request's session cookie, or ""."""
    return request.cookies.get(_cookie_of(request), "")


def set_cookie(request: web.Request, response: web.StreamResponse, value: str) -> None:
    """Set the session cookie on a response."""
    response.set_cookie(
        _cookie_of(request),
        value,
        max_age=int(SESSION_SECONDS),
        path="/",
        httponly=True,
        samesite="Strict",
        secure=request.secure,
    )


def drop_cookie(request: web.Request, response: web.StreamResponse) -> None:
    """Tell the browser to delete the session cookie."""
    name, secure = _cookie_of(request), request.secure
    response.del_cookie(name, path="/", httponly=True, samesite="Strict", secure=secure)


def _cookie_of(request: web.Request) -> str:
    """Return a per-port cookie name, so that instances on one host do not share a cookie."""
    port = request.host.rpartition("]")[2].partition(":")[2]
    return f"{COOKIE}_{port}" if port.isascii() and port.isdigit() else COOKIE
