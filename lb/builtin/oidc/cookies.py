"""
The cookies of the `oidc` plugin, and the signed tokens in them. This module does no I/O.

A signature covers the issuer, the client, and either the host with its site or the shared domain, so that a
cookie that is copied to any other place is invalid there.
"""

# Not compiled: it runs only for a few requests.

import hmac
import json
import math
import re
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, TypedDict

from lb.http.header_lists import split_cookies
from lb.plugin.message_state import RequestState, request_headers

COOKIE_CHARS_MAX: Final = 3_800  # Browsers drop a cookie of over 4,096 bytes with its attributes.
SESSION_COOKIES_MAX: Final = 4  # A session is split into this many; 400 forwarded group IDs need all.
SESSION_CHARS_MAX: Final = SESSION_COOKIES_MAX * COOKIE_CHARS_MAX
LOGOUT_COOKIES_MAX: Final = 32  # Cookies of other oidc entries that one logout deletes.
DOMAIN_LABELS_MAX: Final = 8  # Labels in the name of a shared domain.

# The kinds of cookies, which are also the purposes of signed tokens.
SESSION: Final = "session"
LOGIN: Final = "login"  # Binds a login in progress to the browser that began it.
ID_TOKEN: Final = "token"  # Only a logout reads it.

_SESSION_NAME: Final = re.compile(
    rf"(?:__Host-|__Secure-)?lb_(?:{SESSION}[0-9]?|{ID_TOKEN})_[0-9a-f]{{8}}(?:_([2-{DOMAIN_LABELS_MAX}]))?"
)

Header = tuple[str, str]
ReadCookie = Callable[[str], str | None]  # `Request.cookie`


class Session(TypedDict):
    """The content of the session cookies. `scopes` and `forwarded` are those of its login."""

    at: float  # When the login finished, in Unix time.
    claims: dict[str, Any]
    name: str
    rules: str  # The digest of the rules that the claims were chosen for.
    scopes: list[str]
    forwarded: list[str]


class CookieNames:
    """
    The names of one client's cookies, for either a single host or the hosts of `domain`.

    A shared cookie's name ends with the number of labels in its domain, so that any entry can delete it.
    """

    def __init__(self, issuer: str, client_id: str, domain: str, scheme: str) -> None:
        self.client = json.dumps([issuer, client_id, domain])
        self.domain = domain
        # Browsers accept either prefix only over TLS, and `__Host-` only from this exact host.
        prefix = ("__Secure-" if domain else "__Host-") if scheme == "https" else ""
        suffix = sha256(self.client.encode()).hexdigest()[:8]
        if domain:
            suffix += f"_{domain.count('.') + 1}"
        kinds = (LOGIN, ID_TOKEN, *(f"{SESSION}{index or ''}" for index in range(SESSION_COOKIES_MAX)))
        self.all = tuple(f"{prefix}lb_{kind}_{suffix}" for kind in kinds)
        self.login, self.id_token, *self.session_parts = self.all

    def set_cookie(self, name: str, value: str, seconds: float) -> Header:
        """Return the header that stores a cookie for `seconds`, or deletes it if `value` is empty."""
        return _set_cookie(name, value, seconds if value else 0.0, self.domain)

    def store_session(self, session: str, id_token: str, seconds: float, cookie: ReadCookie) -> list[Header]:
        """
        Return the headers that store a session and, if it fits, the ID token. Empty values delete them.

        The browser's cookies that are left over from an earlier session are deleted too.
        """
        values = {
            name: session[index * COOKIE_CHARS_MAX : (index + 1) * COOKIE_CHARS_MAX]
            for index, name in enumerate(self.session_parts)
        }
        fits = len(id_token) <= min(COOKIE_CHARS_MAX, SESSION_CHARS_MAX - len(session))
        values[self.id_token] = id_token if fits and re.fullmatch(r"[A-Za-z0-9_.=-]*", id_token) else ""
        return [
            self.set_cookie(name, value, seconds)
            for name, value in values.items()
            if value or name == self.session_parts[0] or cookie(name) is not None
        ]


class Signer:
    """
    Signs and verifies tokens for the cookies `names` of the host name `host` in `site`, which may be "".

    The first of `secrets` signs, and all of them verify. Each token has a purpose, and is invalid for others.
    """

    def __init__(self, names: CookieNames, host: str, secrets: Sequence[str], site: str = "") -> None:
        if not secrets or not all(secrets):
            raise RuntimeError("the cookie secret is not available")
        self.names = names
        self.secrets = secrets
        # Two sites can have one host name on different ports, and browsers send a cookie to all ports.
        self._scope = json.dumps([names.client, names.domain or (f"{host} {site}" if site else host)])

    def mac(self, secret: str, *of: str) -> str:
        """Return an HMAC of the strings, for use as a signature or as a per-login secret."""
        items = ", ".join([self._scope, *map(json.dumps, of)])  # `dumps` takes much longer for a whole list.
        return encode_base64(hmac.digest(secret.encode(), f"[{items}]".encode(), "sha256"))

    def sign(self, purpose: str, text: str) -> str:
        """Return `text` with a signature."""
        return f"{text}.{self.mac(self.secrets[0], purpose, text)}"

    def verify(self, purpose: str, token: str | None) -> str | None:
        """Return the text from a result of `sign`, or None if the signature is invalid."""
        text, _, mac = (token or "").rpartition(".")
        for secret in self.secrets if text else ():
            if hmac.compare_digest(mac.encode(), self.mac(secret, purpose, text).encode()):
                return text
        return None

    def sign_json(self, purpose: str, payload: Mapping[str, object], until: float) -> str:
        """Return a token that holds `payload` compressed, and expires at the Unix time `until`."""
        content = json.dumps([until, payload], separators=(",", ":")).encode()
        return self.sign(purpose, encode_base64(zlib.compress(content)))

    def verify_json(self, purpose: str, token: str | None, now: float) -> dict[str, Any] | None:
        """Return the payload from a result of `sign_json`, or None if it is invalid or has expired."""
        until, payload = self.read_json(purpose, token)
        return payload if now < until else None

    def read_json(self, purpose: str, token: str | None) -> tuple[float, dict[str, Any]]:
        """Return the expiry time and the payload from `sign_json`. An invalid token has always expired."""
        text = self.verify(purpose, token)
        if text is None:
            return -math.inf, {}
        until, payload = json.loads(zlib.decompress(decode_base64(text)).decode())
        return until, payload


def delete_session_cookies(req: RequestState, host: str) -> Iterator[Header]:
    """Yield the headers that delete the sessions that a request to `host` carries, of any oidc entry."""
    names = dict.fromkeys(_received_names(req))
    matches = [found for name in names if (found := _SESSION_NAME.fullmatch(name))]
    for found in matches[:LOGOUT_COOKIES_MAX]:
        domain = ".".join(host.split(".")[-int(found[1]) :]) if found[1] else ""
        if re.fullmatch(r"[a-z0-9_.-]*", domain):
            yield _set_cookie(found[0], "", 0.0, domain)


def delete_duplicate_cookies(req: RequestState, host: str, own: CookieNames) -> Iterator[Header]:
    """
    Yield the headers that delete the namesakes of the cookies `own`, which were set for other domains.

    A browser may send a namesake first. It would hide the real cookie, so that the login repeats for ever.
    """
    received = _received_names(req)
    labels = host.split(".") if re.fullmatch(r"[a-z0-9_.-]+", host) else []
    parents = (".".join(labels[-count:]) for count in range(2, min(len(labels), DOMAIN_LABELS_MAX) + 1))
    others = [domain for domain in ("", *parents) if domain != own.domain]
    for name in own.all:
        if received.count(name) > 1:
            yield from (_set_cookie(name, "", 0.0, domain) for domain in others)


def _received_names(req: RequestState) -> list[str]:
    received = request_headers(req._head).all("cookie")  # `req.headers` lacks the other entries' cookies.
    return [pair.partition("=")[0].strip() for pair in split_cookies(received)]


def _set_cookie(name: str, value: str, seconds: float, domain: str) -> Header:
    scope = f"; Domain={domain}" if domain else ""
    secure = "; Secure" if name.startswith("__") else ""
    rest = f"; Path=/; Max-Age={seconds:.0f}; HttpOnly; SameSite=Lax{secure}"
    return "Set-Cookie", f"{name}={value}{scope}{rest}"


def encode_base64(data: bytes) -> str:
    """Encode as base64url without padding (RFC 7515, 2)."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def decode_base64(text: str) -> bytes:
    """Decode base64url with or without padding. May raise ValueError."""
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))
