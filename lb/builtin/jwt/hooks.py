"""The request hook of the `jwt` plugin: it finds the token, and allows the request if the token is cached."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from lb.http.headers import HeaderChanges, Headers, _HeaderName
from lb.http.reply import Reply
from lb.plugin.api import Request
from lb.plugin.credential_cache import CredentialCache
from lb.plugin.identity import Identity
from lb.plugin.logins import claim_as_field
from lb.plugin.message_state import RequestState, headers_of_request, query_of

# A token begins with `{` in Base64. The group is optional so that a failed candidate is consumed,
# and not scanned again from each of its hyphens.
_EMBEDDED_TOKEN: Final = re.compile(r"e[wy](?<!\w..)[\w-]{6,}+(\.[\w-]*+\.)?")
_BASE64URL: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


class VerifiedUser:
    """A verified user, and the changes that replace the client's values of the headers for claims."""

    def __init__(self, identity: Identity, changes: HeaderChanges) -> None:
        self.identity = identity
        self.changes = changes

    def assign_to(self, req: RequestState) -> None:
        """Make this the user of a request."""
        req._identity, req.touched = self.identity, True
        headers_of_request(req).apply(self.changes)


def claim_changes(headers: Mapping[str, str], claims: Mapping[str, Any]) -> HeaderChanges:
    """Return the changes that pass claims to the backend, in `headers` by claim. May raise ValueError."""
    return HeaderChanges(set={header: claim_as_field(claims.get(name)) for name, header in headers.items()})


class TokenVerifier(Protocol):
    """The rarer work, which the plugin does."""

    def reject_missing(self) -> Reply: ...
    def reject_second_token(self, req: Request, token: str) -> Reply | None: ...
    def authenticate(self, req: Request, token: str) -> object: ...
    def drop_unverified_cookies(self, req: Request, token: str | None) -> None: ...


class TokenCheck:
    """
    Allows the requests with a valid token. `header`, `cookie` and `strip` are the plugin's settings.

    Attributes:
        cache: The valid tokens, by the clock `now`.
    """

    def __init__(
        self, verifier: TokenVerifier, now: Callable[[], float], header: str, cookie: str, *, strip: bool
    ) -> None:
        self._verifier = verifier
        self._now = now
        self._header = header
        self._field = _HeaderName(header)
        self._has_lookalikes = "-" in header
        self._cookie = cookie
        self._strip = strip
        self.cache: CredentialCache[VerifiedUser] = CredentialCache()

    def on_request(self, req: Request) -> object:
        """Allow the request if it has a valid token. The result is that of a hook."""
        token = self.header_token(headers_of_request(req))
        if token is None and self._cookie:
            token = req.cookie(self._cookie)
        if token is None:
            return self._verifier.reject_missing()
        if may_contain_token(query_of(req)):
            rejection = self._verifier.reject_second_token(req, token)
            if rejection is not None:
                return rejection
        clock = self._now
        user = self.cache.get(token, clock())
        if user is None:
            return self._verifier.authenticate(req, token)
        self.allow(req, token, user)
        return None

    def header_token(self, headers: Headers) -> str | None:
        """Return the unverified token in the header, None if there is none, or "" if it is ambiguous."""
        values = headers._values(self._field, headers._find_lines(self._field))
        if len(values) != 1:
            return "" if values else None  # With two headers, the backend might read the unverified one.
        value = values[0]
        if value.startswith("Bearer ") or value[:7].lower() in ("bearer ", "bearer"):
            return value[7:].strip(" ")
        if self._header != "authorization":
            return value
        if value.count(".") >= 2 and any(_EMBEDDED_TOKEN.findall(value)):
            return ""  # A token under another scheme, which a backend might accept.
        return None

    def allow(self, req: Request, token: str, user: VerifiedUser) -> None:
        """Pass the claims of a valid token to the backend, and no token that is unverified."""
        user.assign_to(req)
        headers = headers_of_request(req)
        if self._strip:
            headers.remove(self._header)
        elif self._has_lookalikes and (values := headers.all(self._header)) and values[0]:
            headers.set(self._header, values[0])  # Drops look-alikes such as X.Token.
        if self._cookie:
            self._verifier.drop_unverified_cookies(req, token)


def has_token_form(token: str) -> bool:
    """Whether a text is three parts in Base64 between dots, of which only the middle one may be empty."""
    if not token.isascii() or token.startswith(".") or token.endswith("."):
        return False
    return token.encode().translate(None, _BASE64URL) == b".."


def may_contain_token(query: str) -> bool:
    """Whether a query could have the parameter `access_token` in any spelling."""
    return query != "" and ("%" in query or not query.isascii() or "token" in query.lower())
