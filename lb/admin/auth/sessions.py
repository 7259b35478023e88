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
from hashlib import blake2b
from typing import Final

from aiohttp import web

from lb.config.sections.admin import Token
from lb.config.values.secrets import token_digest
from lb.support.fast_dataclass import dataclass
from lb.support.host_port import split_host_port

COOKIE: Final = "lb_session"
KEY_HEADER: Final = "X-Session-Key"
KEY_PARAM: Final = "session_key"  # For EventSource, which cannot send custom headers.
SESSIONS_MAX: Final = 1024  # Across all tokens; the oldest session is evicted first.
PER_TOKEN_MAX: Final = 32  # Per token, so that one token cannot evict all the others.
SESSION_TTL_S: Final = 8 * 3600.0  # One working day.
ID_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class _Session:
    name: str
    digest: str  # Digest of the token that opened the session.
    expires: float


class SessionStore:
    """The open sessions, keyed by the digest of their cookie. `now` is a monotonic clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._secret = secrets.token_bytes(ID_BYTES)
        self._sessions: OrderedDict[str, _Session] = OrderedDict()

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, token: Token) -> str:
        """Start a session for an authenticated token, and return the cookie value."""
        now = self._now()
        for key in [key for key, each in self._sessions.items() if each.expires <= now]:
            del self._sessions[key]
        own = [key for key, each in self._sessions.items() if each.name == token.name]
        for key in own[: max(0, len(own) - PER_TOKEN_MAX + 1)]:
            del self._sessions[key]
        while len(self._sessions) >= SESSIONS_MAX:
            self._sessions.popitem(last=False)
        value = secrets.token_urlsafe(ID_BYTES)
        self._sessions[token_digest(value)] = _Session(token.name, token.token, now + SESSION_TTL_S)
        return value

    def derive_key(self, value: str) -> str:
        """Derive the session key from a cookie value."""
        text = value.encode(errors="surrogatepass")
        return blake2b(text, key=self._secret, digest_size=ID_BYTES).hexdigest()

    def key_matches(self, value: str, key: str) -> bool:
        """Return whether `key` belongs to this cookie value, comparing in constant time."""
        return secrets.compare_digest(self.derive_key(value).encode(), key.encode(errors="surrogatepass"))

    def lookup_token(self, value: str, tokens: Sequence[Token]) -> Token | None:
        """Return the token of a cookie's session, or None if either is no longer valid."""
        # Look up by digest, so that timing reveals nothing about the cookie.
        session = self._sessions.get(token_digest(value))
        if session is None or session.expires <= self._now():
            return None
        return next(
            (each for each in tokens if (each.name, each.token) == (session.name, session.digest)), None
        )

    def close(self, value: str) -> None:
        self._sessions.pop(token_digest(value), None)


def get_session_key(request: web.Request) -> str:
    """Return the session key from the request's header or query, or ""."""
    return request.headers.get(KEY_HEADER) or request.query.get(KEY_PARAM, "")


def get_cookie(request: web.Request) -> str:
    """Return the request's session cookie, or ""."""
    return request.cookies.get(_cookie_name(request), "")


def set_cookie(request: web.Request, response: web.StreamResponse, value: str) -> None:
    """Set the session cookie on a response."""
    response.set_cookie(
        _cookie_name(request),
        value,
        max_age=int(SESSION_TTL_S),
        path="/",
        httponly=True,
        samesite="Strict",
        secure=request.secure,
    )


def delete_cookie(request: web.Request, response: web.StreamResponse) -> None:
    """Tell the browser to delete the session cookie."""
    name, secure = _cookie_name(request), request.secure
    response.del_cookie(name, path="/", httponly=True, samesite="Strict", secure=secure)


def _cookie_name(request: web.Request) -> str:
    """Return a per-port cookie name, so that instances on one host do not share a cookie."""
    port = split_host_port(request.host)[1]
    return f"{COOKIE}_{port}" if port.isascii() and port.isdigit() else COOKIE
