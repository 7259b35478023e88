"""
Dashboard sessions: a browser exchanges a token, or the code of a login link, for a cookie and a session key.

Scripts cannot read the cookie, but browsers send it to every port of the host, including proxied
sites. The key is stored per origin, which includes the port. API access requires both.

Removing or changing a token ends its sessions and links immediately. Both are kept in memory, so the
operator must sign in again after the controller restarts.
"""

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
SESSIONS_MAX: Final = 1024  # Across all tokens; the oldest is evicted first. Links have the same limits.
PER_TOKEN_MAX: Final = 32  # Per token or local user, so that one cannot evict all the others.
SESSION_TTL_S: Final = 8 * 3600.0  # One working day.
LINK_TTL_S: Final = 300.0  # Long enough to open an SSH tunnel.
ID_BYTES: Final = 32
PREFIX_BYTES: Final = 6
EXPIRED: Final = f"the session has expired, as all sessions do after {SESSION_TTL_S / 3600:.0f} hours"


@dataclass(frozen=True, slots=True)
class LocalOperator:
    """A caller on a Unix socket who has sent no token. `user` is the user's name, or "" if it is unknown."""

    user: str


# Whose authority a session or a login link carries.
Principal = Token | LocalOperator


@dataclass(frozen=True, slots=True)
class _Grant:
    holder: str | LocalOperator  # A string is the name of a token.
    digest: str  # The digest of that token, or "".
    expires: float


class Grants:
    """Random secrets, each of which stands for a principal for `ttl_s` seconds. `now` is monotonic."""

    def __init__(self, now: Callable[[], float], ttl_s: float) -> None:
        self._prefix = secrets.token_urlsafe(
            PREFIX_BYTES
        )  # It tells this process's secrets from earlier ones.
        self._now = now
        self._ttl_s = ttl_s
        self._grants: OrderedDict[str, _Grant] = OrderedDict()  # By the digest of their secret.

    def __len__(self) -> int:
        return len(self._grants)

    def open(self, principal: Principal) -> str:
        """Return a new secret for an authenticated principal."""
        now = self._now()
        holder, digest = (
            (principal.name, principal.token) if isinstance(principal, Token) else (principal, "")
        )
        for key in [key for key, each in self._grants.items() if each.expires <= now]:
            del self._grants[key]
        own = [key for key, each in self._grants.items() if each.holder == holder]
        for key in own[: max(0, len(own) - PER_TOKEN_MAX + 1)]:
            del self._grants[key]
        while len(self._grants) >= SESSIONS_MAX:
            self._grants.popitem(last=False)
        value = self._prefix + secrets.token_urlsafe(ID_BYTES)
        self._grants[token_digest(value)] = _Grant(holder, digest, now + self._ttl_s)
        return value

    def lookup(self, value: str, tokens: Sequence[Token]) -> Principal | None:
        """Return the principal of a secret, or None if the secret or its token is no longer valid."""
        # Look up by digest, so that timing reveals nothing about the secret.
        grant = self._grants.get(token_digest(value))
        if grant is None or grant.expires <= self._now():
            return None
        if isinstance(grant.holder, LocalOperator):
            return grant.holder
        return next(
            (each for each in tokens if (each.name, each.token) == (grant.holder, grant.digest)), None
        )

    def close(self, value: str) -> None:
        """Revoke a secret, if it exists."""
        self._grants.pop(token_digest(value), None)


class SessionStore(Grants):
    """The open sessions, whose secrets are the values of their cookies."""

    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(now, SESSION_TTL_S)
        self._secret = secrets.token_bytes(ID_BYTES)

    def reason_for_refusal(self, value: str, tokens: Sequence[Token]) -> str:
        """Return why a request with this cookie value was not authenticated."""
        if not value.startswith(self._prefix):
            return "the instance has restarted or was upgraded, which ends all sessions"
        grant = self._grants.get(token_digest(value))
        if grant is None:
            return "the session was closed, or newer sessions have replaced it"
        if grant.expires <= self._now():
            return EXPIRED
        if self.lookup(value, tokens) is None:
            return "the session's token was changed or removed"
        return "the request lacks the key of its session"

    def derive_key(self, value: str) -> str:
        """Derive the session key from a cookie value."""
        text = value.encode(errors="surrogatepass")
        return blake2b(text, key=self._secret, digest_size=ID_BYTES).hexdigest()

    def key_matches(self, value: str, key: str) -> bool:
        """Return whether `key` belongs to this cookie value, comparing in constant time."""
        return secrets.compare_digest(self.derive_key(value).encode(), key.encode(errors="surrogatepass"))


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
