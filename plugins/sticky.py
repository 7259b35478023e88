"""
Provides sticky sessions (session affinity) with a signed cookie.

The cookie holds a keyed digest of the endpoint's name. Without the secret, a client can neither
learn an address from it nor forge one to choose an endpoint.

Clients without cookies may use a session header, which the backend sets in a response and the
client repeats in later requests. The digest is then appended to the session ID, and removed again
before a request is forwarded.
"""

from __future__ import annotations

import hmac
import re
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from math import ceil
from typing import Final, Literal

from lb.plugin import (
    Duration,
    HeaderName,
    Headers,
    Plugin,
    PublicText,
    Request,
    Response,
    Secret,
    UrlPath,
    option,
)

TOKEN_BYTES: Final = 18
MARK: Final = ".lb-"  # Separates the session ID from the affinity token.
TOKENS_KEPT_MAX: Final = 65_536  # There is one token per endpoint and secret.
SECRET_MIN: Final = 16
_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class Sticky(Plugin["Sticky.Config"]):
    """Issues affinity cookies, and prefers the endpoint that a request's cookie identifies."""

    name = "sticky"

    @dataclass
    class Config:
        """The settings of this plugin."""

        secret: list[Secret] = option(
            "Secret that signs the cookie. During rotation, list the new secret first"
            " and the old one second."
        )
        cookie: PublicText = option("Name of the session affinity cookie.", "lb_sticky")
        max_age: Duration = option(
            "Lifetime of the cookie. If it is 0, the cookie lasts until the browser closes.", 0.0
        )
        header: HeaderName = option(
            "Header that carries a session ID in responses and in later requests.", "mcp-session-id"
        )
        path: UrlPath = option("Path attribute of the cookie.", "/")
        same_site: Literal["Lax", "Strict", "None"] = option(
            "SameSite attribute of the cookie.", "Lax"
        )

        def __post_init__(self) -> None:
            if not 1 <= len(self.secret) <= 2:
                raise ValueError(
                    "secret must have one value, or two during rotation with the new one first"
                )
            if any(len(each) < SECRET_MIN for each in self.secret):
                raise ValueError(f"a secret must have at least {SECRET_MIN} characters")
            if len(set(self.secret)) < len(self.secret):
                raise ValueError("the two secrets must be different")
            if ";" in self.path:
                raise ValueError(
                    "path must not contain a semicolon, which would end the cookie attribute"
                )
            if _NAME.fullmatch(self.cookie) is None:
                raise ValueError(f"{self.cookie!r} is not a valid cookie name")

    def start(self) -> None:
        """Precompute the keys and the cookie attributes."""
        config = self.config
        self._keys = [each.encode() for each in config.secret]
        self._tokens: dict[tuple[int, str, str], str] = {}
        # Dictionary hashes are salted per process, so lookup times reveal nothing about a token.
        self._known: dict[tuple[str, str], tuple[bool, str]] = {}
        self._learned_of: dict[str, tuple[str, ...]] = {}
        age = f"; Max-Age={ceil(config.max_age)}" if config.max_age else ""
        rest = f"; Path={config.path}{age}; HttpOnly; SameSite={config.same_site}"
        self._rest = {"http": rest, "https": f"{rest}; Secure"}
        if config.same_site == "None":
            self._rest["http"] = f"{rest}; Secure"  # Browsers reject SameSite=None without Secure.
        self._state = f"sticky/{config.cookie}"
        self._header = config.header
        self.session_headers = (config.header,)

    def on_request(self, req: Request) -> None:
        """Prefer the endpoint that the session header or the cookie identifies."""
        token = self._token_of_session(req) or req.cookie(self.config.cookie)
        if token is None or not token.isascii():
            return
        found = self._known.get((req.upstream, token)) or self._learned(req, token)
        if found is not None:
            current, key = found
            req.prefer(key)
            if current:  # Otherwise the response replaces the cookie.
                req.state[self._state] = key

    def on_response(self, req: Request, res: Response) -> None:
        """Set the cookie unless it already names this endpoint, and tag the session header."""
        if res.backend[:1] in ("", "/"):  # A generated response or a static file.
            return
        session = res.headers.get(self._header)
        if session:
            token = self._token(0, req.upstream, res.endpoint)
            res.headers.set(self._header, f"{session}{MARK}{token}")
        if req.state.get(self._state) != res.endpoint:
            token = self._token(0, req.upstream, res.endpoint)
            value = f"{self.config.cookie}={token}{self._rest[req.scheme]}"
            res.headers.append("Set-Cookie", value)
            _keep_private(res.headers)

    def _token_of_session(self, req: Request) -> str | None:
        """Remove the affinity token from the session header and return it, or return None."""
        name, mark, token = (req.headers.get(self._header) or "").rpartition(MARK)
        if not mark:
            return None
        req.headers.set(self._header, name)
        return token

    def _learned(self, req: Request, token: str) -> tuple[bool, str] | None:
        """
        Look up an unknown token, after recomputing all tokens if the endpoints have changed.

        Return whether `token` is the one that would be issued now, and its endpoint. Return None if
        the token is still unknown.
        """
        endpoints = req.endpoints
        if endpoints == self._learned_of.get(req.upstream):
            return None  # Forged cookies must be cheap to reject.
        names = {each: each for each in endpoints}
        for each in endpoints:
            # Earlier versions signed the backend's key and sent such clients to its first endpoint.
            names.setdefault(each.rpartition(" ")[0] or each, each)
        if len(self._known) + len(names) * len(self._keys) > TOKENS_KEPT_MAX:
            self._known.clear()
            self._learned_of.clear()
        self._learned_of[req.upstream] = endpoints
        for name, endpoint in islice(names.items(), TOKENS_KEPT_MAX >> 1):
            for number in range(len(self._keys)):
                found = number == 0 and name == endpoint, endpoint
                self._known[req.upstream, self._token(number, req.upstream, name)] = found
        return self._known.get((req.upstream, token))

    def _token(self, number: int, upstream: str, key: str) -> str:
        known = self._tokens.get((number, upstream, key))
        if known is None:
            if len(self._tokens) >= TOKENS_KEPT_MAX:
                self._tokens.clear()
            said = f"{upstream}\0{key}".encode()
            digest = hmac.new(self._keys[number], said, sha256).digest()[:TOKEN_BYTES]
            known = self._tokens[number, upstream, key] = urlsafe_b64encode(digest).decode()
        return known


def _keep_private(headers: Headers) -> None:
    """Prevent shared caches from storing a response, which would give its cookie to all clients."""
    values = headers.all("cache-control")
    said = [each.strip() for value in values for each in value.split(",") if each.strip()]
    words = [each.partition("=")[0].strip().lower() for each in said]
    if "no-store" not in words and ("private" not in said or "public" in words):
        shared = ("public", "private", "s-maxage")
        kept = [each for each, word in zip(said, words, strict=True) if word not in shared]
        headers.set("Cache-Control", ", ".join(["private", *kept]))
    for name in _FOR_SHARED_CACHES:
        headers.remove(name)


# Some shared caches give these precedence over Cache-Control (RFC 9213).
_FOR_SHARED_CACHES: Final = (
    "cdn-cache-control",
    "cloudflare-cdn-cache-control",
    "surrogate-control",
    "x-accel-expires",
)
