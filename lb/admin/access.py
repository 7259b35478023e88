"""
Authentication and role-based authorization for the admin API.

A Unix socket caller has full access, because the socket's file mode controls who can connect. A TCP
caller needs a token if any are configured. Without tokens, a loopback caller may do anything that
cannot disclose a secret (see `is_anonymous`). A proxied request always needs a token, because a
local proxy may serve the public internet.

Each handler declares its required role in its `Operation`. A register token's access also depends
on the backend (see `registration`).
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from typing import Any, Final

from aiohttp import web

from lb.admin.connections import AdminConnection
from lb.admin.middleware import by_unix_socket, came_by_proxy, only, read_object, respond
from lb.admin.operations import Need, Operation, allows, need_of
from lb.admin.problems import ApiProblem
from lb.admin.registration import judge_place, not_allowed
from lb.admin.sessions import (
    SESSION_SECONDS,
    Sessions,
    cookie_in,
    drop_cookie,
    key_in,
    set_cookie,
)
from lb.admin.tokens import SUBJECT_MAX, Caller, WrongTokens, find_token
from lb.config.addresses import listen_address
from lb.config.admin import Token
from lb.config.schema import Config
from lb.net.tls import distinguished_name
from lb.registry import Registry

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
CALLER: Final = web.RequestKey("caller", Caller)
TOKEN_BYTES_MAX: Final = 8 * 1024  # Includes JSON encoding overhead.


class Access:
    """The authentication middleware and the handlers for `/v1/session`."""

    def __init__(
        self,
        config: Callable[[], Config],
        registry: Callable[[], Registry],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config = config
        self._registry = registry
        self._sessions = Sessions(now)
        self._wrong = WrongTokens(now)

    def middleware(self) -> Any:
        """
        Return the middleware that authenticates and authorizes requests. It runs after `guard`.
        """

        @web.middleware
        async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
            need = _need(request)
            if need is Need.NOTHING:
                return await handler(request)
            caller = request[CALLER] = self._caller(request)
            connection = request.protocol
            assert isinstance(connection, AdminConnection), (
                "internal error: the request has no admin connection"
            )
            with connection.at_work():
                if not allows(caller.role, need):
                    raise _not_covered(caller, need)
                if need is Need.REGISTER and caller.role == "register":
                    judge_place(request, caller, self._registry())
                return await handler(request)

        return check

    def still_reads(self, request: web.Request) -> bool:
        """
        Recheck access for an open stream, whose token may be removed or whose session may end.
        """
        if self._is_open(request):
            return True
        tokens, shown = self._config().admin.tokens, _bearer(request)
        token = find_token(tokens, shown) if shown else self._token_of_session(request, tokens)
        return token is not None and allows(token.role, _need(request))

    # Dashboard sessions

    @Operation("POST", "/v1/session", Need.NOTHING, "Session", body="Token", body_required=False)
    async def open_session(self, request: web.Request) -> web.Response:
        """Exchange a token for a dashboard session cookie and session key."""
        # This endpoint is unauthenticated, so limit the body: many large ones would exhaust memory.
        body = only(await read_object(request, TOKEN_BYTES_MAX, "a token"), "token")
        if self._is_open(request):
            caller = self._caller(request)
            return respond({"name": caller.token, "role": caller.role, "ttl": None})
        shown = body.get("token", _bearer(request))
        if not isinstance(shown, str) or not shown:
            raise ApiProblem(
                "unauthorized", "the request contains no token", 'send {"token": "..."}'
            )
        token = self._token(request, shown)
        cookie = self._sessions.open(token)
        who = {"name": token.name, "role": token.role, "ttl": int(SESSION_SECONDS)}
        response = respond({**who, "key": self._sessions.key_of(cookie)})
        set_cookie(request, response, cookie)
        return response

    @Operation("GET", "/v1/session", Need.ANY, "Session")
    async def show_session(self, request: web.Request) -> web.Response:
        """Get the caller's token name and role."""
        caller = request[CALLER]
        return respond({"name": caller.token, "role": caller.role, "ttl": None})

    @Operation("DELETE", "/v1/session", Need.ANY)
    async def close_session(self, request: web.Request) -> web.Response:
        """End the dashboard session."""
        await read_object(request)
        self._sessions.close(cookie_in(request))
        response = respond({"closed": True})
        drop_cookie(request, response)
        return response

    # Authentication

    def _is_open(self, request: web.Request) -> bool:
        """Return whether this request is allowed without credentials."""
        if came_by_proxy(request):
            return False  # The real client is unknown and may be remote.
        admin = self._config().admin
        # A reload may have removed the tokens while a new address waits for a restart.
        return by_unix_socket(request) or (not admin.tokens and _is_local(admin.address))

    def _caller(self, request: web.Request) -> Caller:
        tokens, shown = self._config().admin.tokens, _bearer(request)
        if self._is_open(request):
            named = find_token(tokens, shown) if shown else None
            return Caller("admin", named.name if named else "", _subject(request))
        if shown:
            return _caller_of(self._token(request, shown), request)
        token = self._token_of_session(request, tokens)
        if token is None:
            what = (
                "the session has expired" if cookie_in(request) else "this request requires a token"
            )
            hint = "set LB_TOKEN or LB_TOKEN_FILE, or send the header Authorization: Bearer TOKEN"
            if not tokens:
                what = (
                    "this request came through a proxy, and only direct local requests are "
                    "allowed without a token"
                )
                hint = "connect to the admin API directly, or set admin.tokens"
            raise ApiProblem("unauthorized", what, hint)
        return _caller_of(token, request)

    def _token_of_session(self, request: web.Request, tokens: Sequence[Token]) -> Token | None:
        """
        Return the token behind the request's session, or None.

        The cookie alone is enough for `/v1/session`. Other paths also require the session key.
        """
        cookie = cookie_in(request)
        if request.path != "/v1/session" and not self._sessions.fits(cookie, key_in(request)):
            return None
        return self._sessions.token_of(cookie, tokens)

    def _token(self, request: web.Request, shown: str) -> Token:
        address = request.remote or ""
        token = find_token(self._config().admin.tokens, shown)
        # Register tokens bypass the lockout: an agent must be able to renew its lease even just
        # after a restart, when no token is remembered as valid yet.
        known = token is not None and (
            token.role == "register" or self._wrong.was_good(address, token)
        )
        if not known and (seconds := self._wrong.too_many(address)):
            raise ApiProblem(
                "too-many-attempts",
                f"too many invalid tokens were sent from {address}",
                f"try again in {seconds:.0f} s, or use a Unix socket",
            )
        if token is None:
            self._wrong.add(address, shown)
            raise ApiProblem(
                "unauthorized",
                "the token is not valid",
                "the token may have been changed or removed from admin.tokens",
            )
        self._wrong.note_good(address, token)
        return token


@lru_cache(maxsize=4)
def _is_local(address: str) -> bool:
    return listen_address(address).is_local


def who_of(request: web.Request) -> str:
    """Return the caller's name as recorded in `by.token`, or "" for an unnamed local caller."""
    caller = request.get(CALLER)
    return caller.who if caller is not None else ""


def is_anonymous(request: web.Request) -> bool:
    """Whether the caller came over TCP without credentials, and so may be any local program."""
    return not who_of(request) and not by_unix_socket(request)


def token_required(reason: str) -> ApiProblem:
    """Return the 403 for an anonymous caller; `reason` says what is refused and why."""
    return not_allowed(
        f"{reason}, so it requires a token or the Unix socket",
        'add tokens = [{ name = "ops", token_file = "ops.token", role = "admin" }] to [admin],'
        " create the file with `(umask 077; openssl rand -hex 32 > ops.token)`, run `lb reload`"
        " and set LB_TOKEN_FILE",
    )


def _need(request: web.Request) -> Need:
    if request.match_info.route.resource is None:
        return Need.ANY  # The path or method does not exist (404 or 405).
    return need_of(request.match_info.handler)


def _bearer(request: web.Request) -> str:
    scheme, _, shown = request.headers.get("Authorization", "").partition(" ")
    return shown.strip() if scheme.lower() == "bearer" else ""


def _caller_of(token: Token, request: web.Request) -> Caller:
    return Caller(
        token.role,
        token.name,
        _subject(request),
        tuple(token.upstreams),
        tuple(token.networks),
        token.weight_max,
    )


def _subject(request: web.Request) -> str:
    certificate = request.get_extra_info("peercert")
    if not certificate:
        return ""
    subject = distinguished_name(certificate.get("subject", ())).decode("ascii")
    return subject[:SUBJECT_MAX]


def _not_covered(caller: Caller, need: Need) -> ApiProblem:
    return not_allowed(
        f'the token "{caller.token}" has the role {caller.role}, but this operation requires '
        f"the role {need.value}",
        "use a token with that role",
    )
