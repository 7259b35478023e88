"""A fake provider and a fake browser for the tests of the oidc plugin."""

import base64
import hashlib
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from aiohttp import web

from lb.plugin import Plugin
from lb.testing import FakeContext, Outcome, call_async, make
from plugins.web_harness import serving, stop_plugin

PLUGIN = Path(__file__).parents[2] / "plugins" / "oidc.py"
SETTINGS = {
    "client_id": "shop",
    "client_secret": "s+ cret",
    "cookie_secret": ["a secret of the cookies"],
    "claims": {"email": "x-user", "groups": "x-groups"},
}
PAGE = "GET /orders?page=2\nHost: shop.example\nAccept: text/html,*/*;q=0.8"


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """An OpenID provider where alice is logged in; `user_claims` adds to her claims."""

    def __init__(self, **overrides: Any) -> None:
        self.user_claims = {"email": "alice@example.com", "groups": ["ops", "dev"], **overrides}
        self.userinfo: dict[str, Any] | web.Response | None = None
        self.about: dict[str, Any] = {}
        self.url = ""
        self.up = True
        self.refused_method = ""  # "basic" or "form"
        self.used_methods: list[str] = []  # How the client has authenticated in each token request.
        self.id_token = ""  # The last one that it has issued.
        self.codes: dict[str, dict[str, str]] = {}
        self.lies: tuple[int, bytes] | None = None  # Overrides the token response.

    def authorize(self, location: str) -> str:
        """Return the callback query for a browser that visits this address."""
        assert location.startswith(f"{self.url}/authorize?")
        asked = {name: values[0] for name, values in parse_qs(urlsplit(location).query).items()}
        assert asked["response_type"] == "code"
        assert asked["client_id"] == "shop"
        assert asked["scope"] == "openid email profile"
        assert asked["code_challenge_method"] == "S256"
        code = f"code-{len(self.codes)}"
        self.codes[code] = asked
        return f"code={code}&state={asked['state']}"

    async def answer(self, request: web.Request) -> web.StreamResponse:
        if not request.headers.get("User-Agent", "").startswith("accord-lb/"):
            return web.Response(status=403)  # As a web application firewall does.
        if not self.up:
            return web.Response(status=503)
        if request.path == "/.well-known/openid-configuration":
            about = {
                "issuer": self.url,
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
                "end_session_endpoint": f"{self.url}/logout",
            }
            if self.userinfo is not None:
                about["userinfo_endpoint"] = f"{self.url}/me"
            return web.json_response({**about, **self.about})
        if request.path == "/me":
            assert request.headers["Authorization"] == "Bearer a-token"
            found = self.userinfo
            return found if isinstance(found, web.Response) else web.json_response(found)
        assert (request.path, request.method) == ("/token", "POST")
        return await self._issue_tokens(request)

    async def _issue_tokens(self, request: web.Request) -> web.StreamResponse:
        method = "basic" if "Authorization" in request.headers else "form"
        self.used_methods.append(method)
        if method == self.refused_method:
            return web.json_response({"error": "invalid_client"}, status=401)
        if self.lies is not None:
            return web.Response(status=self.lies[0], body=self.lies[1])
        form = await request.post()
        if method == "basic":
            both = base64.b64decode(request.headers["Authorization"].removeprefix("Basic "))
            assert both == b"shop:s%2B+cret"
        else:
            assert (form["client_id"], form["client_secret"]) == ("shop", "s+ cret")
        asked = self.codes.pop(str(form["code"]), None)
        if asked is None:
            return web.json_response({"error": "invalid_grant"}, status=400)
        verifier = str(form["code_verifier"]).encode()
        assert encoded(hashlib.sha256(verifier).digest()) == asked["code_challenge"]
        assert form["redirect_uri"] == asked["redirect_uri"] == "https://shop.example/-/login"
        claims = {
            "iss": self.url,
            "sub": "1",
            "aud": "shop",
            "exp": time.time() + 300,
            "nonce": asked["nonce"],
            **self.user_claims,
        }
        self.id_token = ".".join(map(encoded, (b"{}", json.dumps(claims).encode(), b"signature")))
        return web.json_response({"id_token": self.id_token, "access_token": "a-token"})


class Browser:
    """A fake browser with a cookie jar."""

    def __init__(self, plugin: Plugin[Any]) -> None:
        self.plugin = plugin
        self.cookies: dict[str, str] = {}

    async def ask(self, request: str) -> Outcome:
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        head = f"{request}\nCookie: theme=dark; {cookies}"
        outcome = await call_async(self.plugin, head, scheme="https")
        for line in outcome.received.headers.all("set-cookie"):
            name, _, value = line.partition(";")[0].partition("=")
            assert name.startswith("__Host-lb_")
            assert line.endswith("; HttpOnly; SameSite=Lax; Secure")
            self.cookies[name] = value
        return outcome

    async def log_in(self, provider: Provider, request: str = PAGE) -> Outcome:
        sent = await self.ask(request)
        assert sent.received.status == 302
        query = provider.authorize(sent.received.headers.get("location") or "")
        return await self.ask(f"GET /-/login?{query}\nHost: shop.example\nAccept: text/html")


@asynccontextmanager
async def browsing(provider: Provider, **config: Any) -> AsyncIterator[Browser]:
    async with serving(provider.answer) as url:
        provider.url = url
        plugin = make(PLUGIN, {"issuer": url, **SETTINGS, **config}, FakeContext())
        yield Browser(plugin)
        stop_plugin(plugin)
