"""
Requires a login with an OpenID Connect provider (single sign-on).

A browser that has no session goes to the provider, comes back with a code, and gets a signed
cookie that says who it is (OpenID Connect Core 1.0, 3.1; PKCE, RFC 7636). Nothing is kept here: all
workers, and all instances with the same `cookie_secret`, know each session.

The provider's own signature on an ID token is not looked at: we fetch the token from it ourselves,
over TLS, which 3.1.3.7 of that standard takes instead.
"""

from __future__ import annotations

import hmac
import json
import secrets
from base64 import b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from html import escape
from typing import Any, Final
from urllib.parse import quote_plus, urlencode

from lb.http1.lists import without_cookies
from lb.http1.paths import percent_decoded
from lb.plugin import (
    Duration,
    HeaderName,
    Headers,
    Plugin,
    Reply,
    Request,
    Secret,
    UrlPath,
    option,
    reply,
)
from lb.plugin.external import (
    AUTOMATIC,
    Shared,
    Web,
    body_of,
    check_url,
    claim_as_field,
    set_or_remove,
)

SECRET_MIN: Final = 16
AT_ONCE_MAX: Final = 100  # Questions to the provider, a worker.
TIMEOUT_MAX_S: Final = 10.0  # A login asks up to three, and a hook may take 30.
SAID_BYTES_MAX: Final = 4_096  # Of an answer that is an error.
ANSWER_BYTES_MAX: Final = 256 * 1024
COOKIE_CHARS_MAX: Final = 3_800  # Browsers drop a cookie of over 4,096 with its attributes.
QUERY_FIELDS_MAX: Final = 32  # A provider's redirect has about five.
TARGET_CHARS_MAX: Final = 1_000  # Of the page that a login leads back to; others lead to "/".
LOGIN_S: Final = 3_600.0  # That somebody may take to log in.
LEEWAY_S: Final = 60.0  # That the provider's clock may differ.
LOOKED_EVERY_S: Final = 3_600.0  # At what the provider says of itself.
SAID_EVERY_S: Final = 10.0  # That it does not answer.
_NO_STORE: Final = ("Cache-Control", "no-store")

Claims = dict[str, Any]


class LoginError(Exception):
    """A login that came to nothing, in words for who tried it; `status` is the answer's."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Oidc(Plugin["Oidc.Config"]):
    """Knows the provider, and the keys of its cookies."""

    name = "oidc"

    @dataclass
    class Config:
        """The settings of this plugin."""

        issuer: str = option(
            "Issuer URL of the OpenID Connect provider, such as https://login.example.com."
        )
        client_id: str = option("Client ID that is registered with the provider.")
        cookie_secret: list[Secret] = option(
            "Secret that signs session cookies. During rotation, list the new secret"
            " first and the old one second."
        )
        client_secret: Secret = option("Client secret. Leave it unset for a public client.", "")
        scopes: list[str] = option(
            "Scopes to request from the provider.", ["openid", "email", "profile"]
        )
        claims: dict[str, HeaderName] = option(
            "Claims to pass to the backend, as claim name = header name.", {}
        )
        allow: dict[str, list[str]] = option(
            "Required claim values. A user must have one of the listed values for each claim.", {}
        )
        callback: UrlPath = option(
            "Path to which the provider redirects the browser after login.", "/-/login"
        )
        logout: UrlPath = option("Path that logs the user out.", "/-/logout")
        session_ttl: Duration = option("How long a login session lasts.", 28_800.0)
        timeout: Duration = option("Maximum time to wait for a response from the provider.", 5.0)

        def __post_init__(self) -> None:
            check_url(self.issuer, "https://login.example.com", query=False)
            if not 1 <= len(self.cookie_secret) <= 2:
                raise ValueError(
                    "cookie_secret must have one secret, or two during rotation with the new"
                    " one first"
                )
            if any(len(each) < SECRET_MIN for each in self.cookie_secret):
                raise ValueError(f"a cookie_secret must have at least {SECRET_MIN} characters")
            if "openid" not in self.scopes:
                raise ValueError('scopes must include "openid"')
            if not 0 < self.timeout <= TIMEOUT_MAX_S:
                raise ValueError(f"timeout must be greater than 0 and at most {TIMEOUT_MAX_S:g}s")
            if self.session_ttl < 1:
                raise ValueError("session_ttl must be at least 1s")
            for name in self.claims.values():
                Headers(b"", b"").set(name, "")

    def start(self) -> None:
        """Work out the keys, and ask the provider who it is: the log says what is wrong there."""
        config = self.config
        self.identity_headers = tuple(config.claims.values())
        self._kept = sorted({*config.claims, *config.allow})
        # A session says nothing to a use with another provider, or that wants to know other things:
        # what no backend is told is kept as far as `allow` names it.
        looked_for = {
            name: sorted(config.allow[name]) for name in config.allow.keys() - config.claims
        }
        about = [config.issuer, config.client_id, sorted(config.claims), looked_for]
        whose = json.dumps(about, sort_keys=True).encode()
        self._keys = [hmac.digest(each.encode(), whose, "sha256") for each in config.cookie_secret]
        mark = sha256(whose).hexdigest()[:8]
        self._names = {
            "http": (f"lb_session_{mark}", f"lb_login_{mark}"),
            # Browsers take these from this very host only, and over TLS only.
            "https": (f"__Host-lb_session_{mark}", f"__Host-lb_login_{mark}"),
        }
        self.private_cookies = tuple(name for names in self._names.values() for name in names)
        self._web = Web(AT_ONCE_MAX, config.timeout, abroad=True)
        self._provider: Claims | None = None  # What it says of itself.
        self._about = Shared(self._discover)
        self._said = -SAID_EVERY_S
        self._logins = self.ctx.count("logins")
        self._denied = self.ctx.count("denied")
        self._failed = self.ctx.count("failed")
        self.ctx.spawn(self._look())
        self.ctx.every(LOOKED_EVERY_S, lambda: self.ctx.spawn(self._look()))

    def stop(self) -> None:
        """Close what is open."""
        self._about.close()
        self._web.close()

    def on_request(self, req: Request) -> Reply | Awaitable[Reply] | None:
        """Let in who has a session, and is allowed."""
        if req.path == self.config.callback:
            return self._guarded(req, self._finish_login(req))
        if req.path == self.config.logout:
            return self._log_out(req)
        claims = self._session_of(req)
        if claims is None:
            if _is_page(req):
                return self._guarded(req, self._begin_login(req, req.target))
            return reply(
                401,
                [_NO_STORE],
                "This request needs a session cookie. Log in with a browser first.\n",
            )
        if not self._allows(claims):
            self._denied()
            words = "You are logged in, but you do not have permission to access this page."
            return _page(403, words, self.config.logout, "Log out")
        self._tell_backend(req, claims)
        return None

    # Sessions

    def _session_of(self, req: Request) -> Claims | None:
        token = req.cookie(self._names[req.scheme][0])
        return None if token is None else self._read("session", token)

    def _allows(self, claims: Claims) -> bool:
        return all(
            any(_fits(value, wanted) for value in _values(claims.get(name)) for wanted in allowed)
            for name, allowed in self.config.allow.items()
        )

    def _tell_backend(self, req: Request, claims: Claims) -> None:
        """Say who it is. What the client wrote into these headers goes, and so do our cookies."""
        for name, header in self.config.claims.items():
            set_or_remove(req.headers, header, claim_as_field(claims.get(name)))
        theirs = without_cookies(req.headers.all("cookie"), self.private_cookies)
        set_or_remove(req.headers, "cookie", theirs)

    # Logging in

    async def _begin_login(self, req: Request, target: str) -> Reply:
        """Send the browser to the provider, with a cookie by which we know it again."""
        provider = self._provider or await self._about.answer()
        name = self._names[req.scheme][1]
        browser = req.cookie(name) or secrets.token_urlsafe(18)
        key = self._keys[0]
        begun = {
            "target": target if len(target) <= TARGET_CHARS_MAX else "/",
            "browser": _mark(key, "browser", browser),
        }
        state = self._signed("login", begun, LOGIN_S)
        challenge = _base64(sha256(_mark(key, "verifier", browser, state).encode()).digest())
        asked = {
            "response_type": "code",
            "client_id": self.config.client_id,
            "redirect_uri": self._redirect_uri(req),
            "scope": " ".join(self.config.scopes),
            "state": state,
            "nonce": _mark(key, "nonce", browser, state),
            "code_challenge": challenge,
            "code_challenge_method": "S256",
        }
        where = _with_query(provider["authorization_endpoint"], asked)
        return reply(302, [("Location", where), _cookie(req, name, browser, LOGIN_S), _NO_STORE])

    async def _finish_login(self, req: Request) -> Reply:
        """Take what the provider sent the browser back with."""
        query = _query(req)
        browser, state = req.cookie(self._names[req.scheme][1]), query.get("state", "")
        begun = self._read("login", state)
        if begun is None or not browser:
            raise LoginError(400, "This login has expired, or was started in a different browser.")
        home = ("Location", self._home(req))
        if self._session_of(req) is not None:
            # Somebody went back to this page, or has logged in by another tab.
            return reply(302, [home, _NO_STORE])
        marks = {_mark(key, "browser", browser): key for key in self._keys}
        key = marks.get(begun["browser"])
        if key is None:
            # Of tabs that were opened at once, all but one have lost their cookie to the last.
            return await self._begin_login(req, begun["target"])
        if "code" not in query:
            said = query.get("error_description") or query.get("error") or "nothing"
            raise LoginError(403, f"The login provider returned an error: {said}")
        claims = await self._claims_by(
            query["code"],
            self._redirect_uri(req),
            _mark(key, "verifier", browser, state),
            _mark(key, "nonce", browser, state),
        )
        session = self._signed("session", claims, self.config.session_ttl)
        if len(session) > COOKIE_CHARS_MAX:
            self.ctx.log.error(
                "oidc: the claims (%d characters) do not fit into a cookie; configure fewer claims",
                len(session),
            )
            raise LoginError(500, "Your account data is too large for a session cookie.")
        self._logins()
        name = self._names[req.scheme][0]
        return reply(302, [home, _cookie(req, name, session, self.config.session_ttl), _NO_STORE])

    async def _claims_by(self, code: str, redirect_uri: str, verifier: str, nonce: str) -> Claims:
        """Trade a code for what is to be known of its bearer."""
        config, provider = self.config, self._provider or await self._about.answer()
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "code_verifier": verifier,
        }
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        ways = _values(provider.get("token_endpoint_auth_methods_supported", "client_secret_basic"))
        if config.client_secret and "client_secret_basic" in ways:
            both = f"{quote_plus(config.client_id)}:{quote_plus(config.client_secret)}"
            headers["Authorization"] = f"Basic {b64encode(both.encode()).decode()}"
        else:
            form["client_id"] = config.client_id
            if config.client_secret:
                form["client_secret"] = config.client_secret
        answer = await self._ask(provider["token_endpoint"], headers, urlencode(form))
        claims = self._judged(_payload(answer.get("id_token")), nonce)
        missing = [name for name in self._kept if name not in claims]
        if missing and "userinfo_endpoint" in provider and "access_token" in answer:
            bearer = {"Authorization": f"Bearer {answer['access_token']}"}
            more = await self._ask(provider["userinfo_endpoint"], bearer)
            if more.get("sub", "") == claims.get("sub"):  # 5.3.2: else it is about somebody else.
                claims = more | claims
        if str(claims.get("email_verified", True)).lower() == "false":
            claims.pop("email", None)  # Anybody may have written it there.
        for name in config.claims:
            claim_as_field(claims.get(name))  # What is none fails here, not at each request.
        return {name: self._needed(name, claims[name]) for name in self._kept if name in claims}

    def _judged(self, claims: Claims, nonce: str) -> Claims:
        """Return the claims of an ID token that is for this login. ValueError (3.1.3.7)."""
        config = self.config
        if claims.get("iss") != config.issuer:
            raise ValueError(f"the ID token is from a different issuer: {claims.get('iss')}")
        if config.client_id not in _values(claims.get("aud")):
            raise ValueError("the ID token is for a different client")
        if not isinstance(claims.get("exp"), int | float) or claims["exp"] + LEEWAY_S < _now():
            raise ValueError(
                "the ID token has expired; check the clocks of this machine and the provider"
            )
        if not hmac.compare_digest(str(claims.get("nonce")).encode(), nonce.encode()):
            raise ValueError("the ID token belongs to a different login attempt")
        return claims

    def _needed(self, name: str, value: object) -> object:
        """Return what a session has to hold of a claim: of a thousand groups, those that matter."""
        if name in self.config.claims or not isinstance(value, list):
            return value
        wanted = self.config.allow[name]
        return [each for each in value if any(_fits(each, allowed) for allowed in wanted)]

    async def _log_out(self, req: Request) -> Reply:
        """Forget the session here, and have the provider forget it as well, if it is there."""
        if self._provider is None:
            await self._look()
        provider = self._provider or {}
        gone = _cookie(req, self._names[req.scheme][0], "", 0.0)
        if "end_session_endpoint" not in provider:
            return reply(200, [gone, _NO_STORE], "You are logged out.\n")
        where = _with_query(provider["end_session_endpoint"], {"client_id": self.config.client_id})
        return reply(302, [("Location", where), gone, _NO_STORE])

    async def _guarded(self, req: Request, step: Awaitable[Reply]) -> Reply:
        """Take a step of a login, and answer in words where it fails."""
        try:
            return await step
        except LoginError as error:
            self._failed()
            return _page(error.status, str(error), self._home(req))
        except self._web.errors as error:
            self._failed()
            self._complain(error)
            words = "The login provider is unavailable or returned an invalid response."
            return _page(502, words, self._home(req))

    def _home(self, req: Request) -> str:
        """Return the page that a login is for."""
        target = req.target
        if req.path == self.config.callback:
            begun = self._read("login", _query(req).get("state", ""))
            target = "/" if begun is None else begun["target"]
        return f"{req.scheme}://{req.host}{target}"

    # The provider

    async def _look(self) -> None:
        """Learn what the provider says of itself; what it said before stays if it does not."""
        try:
            await self._about.answer()
        except self._web.errors as error:
            self._complain(error)

    async def _discover(self) -> Claims:
        issuer = self.config.issuer
        found = await self._ask(f"{issuer.rstrip('/')}/.well-known/openid-configuration")
        if found.get("issuer") != issuer:
            raise ValueError(
                f"the provider reports the issuer {found.get('issuer')}; set issuer to that value"
            )
        for name in ("authorization_endpoint", "token_endpoint"):
            if name not in found:
                raise ValueError(f"the discovery document has no {name}")
            if not _is_as_safe(found[name], issuer):
                raise ValueError(
                    f"{name} in the discovery document is invalid, or less secure than the"
                    " issuer URL"
                )
        for name in ("userinfo_endpoint", "end_session_endpoint"):
            if not _is_as_safe(found.get(name), issuer):
                found.pop(name, None)  # We can do without.
        self._provider = found
        return found

    async def _ask(self, url: str, headers: Iterable[Any] = (), form: str | None = None) -> Claims:
        """Return the object that an endpoint answers with. What `Web.errors` has."""
        session = await self._web.session()
        async with session.request(
            "GET" if form is None else "POST",
            url,
            data=None if form is None else form.encode(),
            headers={"Accept": "application/json", **dict(headers)},
            skip_auto_headers=AUTOMATIC,
            allow_redirects=False,
        ) as answer:
            content = await body_of(answer, ANSWER_BYTES_MAX)
        if answer.status != 200:
            said = content[:SAID_BYTES_MAX].decode("latin-1")
            if secret := self.config.client_secret:  # Some repeat what they were asked.
                said = said.replace(secret, "***").replace(quote_plus(secret), "***")
            raise ValueError(f"{url} answers {answer.status}: {said[:200]}")
        found = _read_json(content)
        if not isinstance(found, dict):
            raise ValueError(f"{url} returned an unexpected response")
        return {name: value for name, value in found.items() if value is not None}

    def _complain(self, error: Exception) -> None:
        if self.ctx.now() - self._said >= SAID_EVERY_S:
            self._said = self.ctx.now()
            why = str(error) or type(error).__name__
            self.ctx.log.error("oidc: login with %s failed: %s", self.config.issuer, why)

    def _redirect_uri(self, req: Request) -> str:
        return f"{req.scheme}://{req.host}{self.config.callback}"

    # Tokens of our own: what is said, until when, and who said it

    def _signed(self, purpose: str, said: Claims, seconds: float) -> str:
        text = _base64(json.dumps([_now() + seconds, said], separators=(",", ":")).encode())
        return f"{text}.{_mark(self._keys[0], purpose, text)}"

    def _read(self, purpose: str, token: str) -> Claims | None:
        """Return what we have signed for this purpose, None if we have not, or it is over."""
        text, _, mark = token.partition(".")
        marks = [_mark(key, purpose, text).encode() for key in self._keys]
        if not any(hmac.compare_digest(mark.encode(), each) for each in marks):
            return None
        until, said = json.loads(_unbase64(text))
        return said if _now() < until else None


def _is_page(req: Request) -> bool:
    """Whether a browser asks for a page to show: only that can go to another site to log in."""
    mode = req.headers.get("sec-fetch-mode")
    if req.method not in ("GET", "HEAD") or req.wants_upgrade:
        return False
    return mode == "navigate" if mode else "text/html" in (req.headers.get("accept") or "")


def _query(req: Request) -> dict[str, str]:
    """Return the first value of each of the first `QUERY_FIELDS_MAX` query parameters."""
    found: dict[str, str] = {}
    for field in req.query.replace("+", " ").split("&", QUERY_FIELDS_MAX)[:QUERY_FIELDS_MAX]:
        name, _, value = (
            percent_decoded(each).decode(errors="replace") for each in field.partition("=")
        )
        if value:
            found.setdefault(name, value)
    return found


def _page(status: int, words: str, link: str, way: str = "Try again") -> Reply:
    body = f'<!doctype html><p>{escape(words)}</p><p><a href="{escape(link)}">{way}</a></p>\n'
    return reply(status, [("Content-Type", "text/html; charset=utf-8"), _NO_STORE], body)


def _cookie(req: Request, name: str, value: str, seconds: float) -> tuple[str, str]:
    secure = "; Secure" if req.scheme == "https" else ""
    rest = f"; Path=/; Max-Age={seconds:.0f}; HttpOnly; SameSite=Lax{secure}"
    return "Set-Cookie", f"{name}={value}{rest}"


def _with_query(url: str, query: dict[str, str]) -> str:
    return f"{url}{'&' if '?' in url else '?'}{urlencode(query)}"


def _payload(token: object) -> Claims:
    """Return the claims of an ID token (RFC 7519), its signature aside. ValueError."""
    parts = str(token).split(".")
    claims = _read_json(_unbase64(parts[1])) if len(parts) == 3 else None
    if not isinstance(claims, dict):
        raise ValueError("the provider returned no ID token")
    return claims


def _read_json(text: bytes) -> Any:
    """Return what JSON says. ValueError, where it is nested without end as well."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("the provider returned JSON that is nested too deeply") from None


def _is_as_safe(url: object, issuer: str) -> bool:
    """Whether an endpoint may be asked, and browsers sent there: by TLS, if the issuer has it."""
    if not isinstance(url, str) or not url.isascii() or not url.isprintable() or " " in url:
        return False
    return url.startswith("https://" if issuer.startswith("https://") else ("https://", "http://"))


def _values(claim: object) -> list[Any]:
    return claim if isinstance(claim, list) else [] if claim is None else [claim]


def _fits(value: object, allowed: str) -> bool:
    """Whether a claim's value is allowed: "*@example.com" allows all that end so."""
    text = value if isinstance(value, str) else json.dumps(value)
    return text.endswith(allowed[1:]) if allowed[:1] == "*" else text == allowed


def _mark(key: bytes, *of: str) -> str:
    """Return what only who has the key can say of these: a signature, or a secret of a login."""
    return _base64(hmac.digest(key, "\0".join(of).encode(), "sha256"))


def _base64(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


def _unbase64(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _now() -> float:
    return datetime.now(UTC).timestamp()
