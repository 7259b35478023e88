"""
Provides sticky sessions (session affinity) with a signed cookie.

The cookie holds a keyed digest of the endpoint's name. Without the secret, a client can neither
learn an address from it nor forge one to choose an endpoint.

Clients without cookies may use a session header, which the backend sets in a response and the
client repeats in later requests. The digest is then appended to the session ID, and removed again
before a request is forwarded.
"""

import hmac
import re
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from math import ceil
from typing import Final, Literal

from lb.builtin.sticky.hooks import TOKEN_BYTES, Affinity, AffinityHooks
from lb.http.caching.private_responses import mark_private
from lb.plugin import (
    Duration,
    HeaderName,
    Plugin,
    PublicText,
    Request,
    Response,
    Secret,
    SettingError,
    UrlPath,
    option,
)
from lb.plugin.setting_checks import check_readable_header, check_writable_header
from lb.traits import PluginTraits

TOKEN_CACHE_SIZE: Final = 65_536  # There is one token per endpoint and secret.
SECRET_MIN: Final = 16
_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class Sticky(Plugin["Sticky.Config"]):
    """Issues affinity cookies, and prefers the endpoint that a request's cookie identifies."""

    name = "sticky"
    traits = PluginTraits(access="none", grants_by_path=False, chooses_backend=True)

    @dataclass
    class Config:
        """The settings of this plugin."""

        secret: list[Secret] = option(
            "Secret that signs the cookie. During rotation, list the new secret first and the old one second."
        )
        cookie: PublicText = option("Name of the session affinity cookie.", "lb_sticky")
        max_age: Duration = option(
            "Lifetime of the cookie. If it is 0, the cookie lasts until the browser closes.", 0.0
        )
        header: HeaderName = option(
            "Header that carries a session ID in responses and in later requests.", "mcp-session-id"
        )
        path: UrlPath = option("Path attribute of the cookie.", "/")
        same_site: Literal["Lax", "Strict", "None"] = option("SameSite attribute of the cookie.", "Lax")

        def __post_init__(self) -> None:
            if not 1 <= len(self.secret) <= 2:
                raise SettingError(
                    "secret", "secret must have one value, or two during rotation with the new one first"
                )
            if any(len(each) < SECRET_MIN for each in self.secret):
                raise SettingError("secret", f"a secret must have at least {SECRET_MIN} characters")
            if len(set(self.secret)) < len(self.secret):
                raise SettingError("secret", "the two secrets must be different")
            if ";" in self.path:
                raise SettingError(
                    "path", "path must not contain a semicolon, which would end the cookie attribute"
                )
            if _NAME.fullmatch(self.cookie) is None:
                raise SettingError("cookie", f"cookie: {self.cookie!r} is not a valid cookie name")
            if self.cookie.lower().startswith("__host-") and self.path != "/":
                raise SettingError(
                    ("cookie", "path"), 'browsers reject a __Host- cookie unless its path is "/"; remove path'
                )
            check_readable_header(self.header)
            check_writable_header(self.header)

    def start(self) -> None:
        """Precompute the keys and the cookie attributes."""
        config = self.config
        self._keys = [each.encode() for each in config.secret]
        self._tokens: dict[tuple[int, str, str], str] = {}
        # Dictionary hashes are salted per process, so lookup times reveal nothing about a token.
        self._by_token: dict[tuple[str, str], Affinity] = {}
        # The hashes of the indexed endpoint lists. An upstream has a list for each host name with backends.
        self._indexed: set[int] = set()
        age = f"; Max-Age={ceil(config.max_age)}" if config.max_age else ""
        rest = f"; Path={config.path}{age}; HttpOnly; SameSite={config.same_site}"
        self._attributes = {"http": rest, "https": f"{rest}; Secure"}
        if config.same_site == "None":
            self._attributes["http"] = f"{rest}; Secure"  # Browsers reject SameSite=None without Secure.
        self.session_headers = (config.header,)
        self.routing_cookies = (config.cookie,)
        hooks = AffinityHooks(self, self._by_token, config.cookie, config.header)
        self.on_request, self.on_response = hooks.on_request, hooks.on_response

    def stop(self) -> None:
        """Break the reference cycles."""
        del self.on_request, self.on_response

    def token_for(self, req: Request, endpoint: str) -> str:
        """Return the token that is now issued for an endpoint."""
        return self._make_token(0, req.upstream, endpoint)

    def set_cookie(self, req: Request, res: Response, value: str) -> None:
        """Give the client a cookie with the tokens in `value`."""
        res.headers.append("Set-Cookie", f"{self.config.cookie}={value}{self._attributes[req.scheme]}")
        mark_private(res.headers)  # A shared cache would give the cookie to all clients.

    def reindex(self, req: Request) -> None:
        """Recompute all tokens of a request's upstream, if its endpoints have changed."""
        endpoints = req.endpoints
        identity = hash((req.upstream, endpoints))
        if identity in self._indexed:
            return  # Forged cookies must be cheap to reject.
        if len(self._by_token) + len(self._indexed) + len(endpoints) * len(self._keys) > TOKEN_CACHE_SIZE:
            self._by_token.clear()
            self._indexed.clear()
        self._indexed.add(identity)
        for endpoint in islice(endpoints, TOKEN_CACHE_SIZE >> 1):
            for key_index in range(len(self._keys)):
                found = key_index == 0, endpoint
                self._by_token[req.upstream, self._make_token(key_index, req.upstream, endpoint)] = found

    def _make_token(self, key_index: int, upstream: str, key: str) -> str:
        known = self._tokens.get((key_index, upstream, key))
        if known is None:
            if len(self._tokens) >= TOKEN_CACHE_SIZE:
                self._tokens.clear()
            message = f"{upstream}\0{key}".encode()
            digest = hmac.new(self._keys[key_index], message, sha256).digest()[:TOKEN_BYTES]
            known = self._tokens[key_index, upstream, key] = urlsafe_b64encode(digest).decode()
        return known
