"""
Authentication and role-based authorization for the admin API.

A Unix socket caller has full access, because the socket controls who can connect (see `local_peers`).
If such a caller sends a token, it gets only that token's role. A TCP caller needs a token or a dashboard
session. On a loopback address, it may still use the probes, and the metrics if no tokens are configured.
With `admin.trust_local_users`, it may do anything that cannot disclose a secret (see `is_anonymous`).
A proxied request always needs credentials, because a local proxy may serve the public internet.

Each handler declares its required role in its `Operation`. A register token's access also depends
on the backend (see `register_token`).
"""

import time
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Any, Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.auth.register_token import (
    check_register_token_scope,
    check_upstream_scope,
    insufficient_role_error,
)
from lb.admin.auth.request_slots import RequestSlots
from lb.admin.auth.sessions import (
    EXPIRED,
    LINK_TTL_S,
    SESSION_TTL_S,
    Grants,
    LocalOperator,
    Principal,
    SessionStore,
    delete_cookie,
    get_cookie,
    get_session_key,
    set_cookie,
)
from lb.admin.auth.tokens import SUBJECT_MAX, Caller, TokenLockout, find_token
from lb.admin.framework.connections import AdminConnection
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    is_proxied,
    is_unix_socket,
    respond,
)
from lb.admin.framework.operation_decorator import Operation, Permission, required_permission, role_allows
from lb.config.sections.admin import Admin, Token
from lb.config.values.addresses import parse_listen_address
from lb.net.tls import format_subject_dn
from lb.registry.state import Registry
from lb.registry.values import LOCAL_USER_SOURCE
from lb.support.host_port import join_host_port

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
CALLER: Final = web.RequestKey("caller", Caller)
TOKEN_BYTES_MAX: Final = 8 * 1024  # Includes JSON encoding overhead.
LOCAL_SOCKET_HINT: Final = (
    "run `lb` on the instance's machine as root or as Accord's user, with -c for its config file and without"
    " --admin, LB_ADMIN, LB_TOKEN and LB_TOKEN_FILE (if local-admin.sock was deleted, first send SIGHUP to"
    " Accord's main process)"
)
NO_TOKEN_HINT: Final = "use a token from admin.tokens, or unset LB_TOKEN and LB_TOKEN_FILE for full access"
LOGIN_LINK_HINT: Final = "for the dashboard, open the link that `lb dashboard` prints"
PROBE_PATHS: Final = frozenset({"/livez", "/readyz"})
METRICS_PATH: Final = "/metrics"


class AccessControl:
    """The authentication middleware and the handlers for signing in to the dashboard."""

    def __init__(
        self,
        settings: Callable[[], Admin],
        registry: Callable[[], Registry],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._settings = settings
        self._registry = registry
        self._sessions = SessionStore(now)
        self._links = Grants(now, LINK_TTL_S)
        self._lockout = TokenLockout(now)
        self.slots = RequestSlots()

    def middleware(self) -> Any:
        """
        Return the middleware that authenticates and authorizes requests. It runs after
        `cross_site_guard_middleware`.
        """

        @web.middleware
        async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
            permission = _required_permission(request)
            if permission is Permission.NOTHING or self._is_open_probe(request):
                return await handler(request)
            caller = request[CALLER] = self._authenticate(request)
            async with self.slots.serving(request, caller.owner):
                if not role_allows(caller.role, permission):
                    raise _missing_permission_error(caller, permission)
                # An operation without an upstream in its path limits its own results.
                is_scoped = permission is Permission.REGISTER and "upstream" in request.match_info
                if is_scoped and caller.role == "register":
                    check_register_token_scope(request, caller, self._registry())
                elif caller.role == "deploy" and permission is not Permission.ANY:
                    check_upstream_scope(request, caller)
                return await handler(request)

        return check

    def is_still_authorized(self, request: web.Request) -> bool:
        """
        Recheck access for an open stream, whose token may be removed or whose session may end.
        """
        if self._needs_no_auth(request):
            return True
        tokens, presented = self._settings().tokens, _bearer_token(request)
        principal = find_token(tokens, presented) if presented else self._session_principal(request)
        if principal is None:
            return False
        return role_allows(_caller_for(principal, request).role, _required_permission(request))

    # Dashboard sessions

    @Operation("POST", "/v1/login-links", Permission.READ)
    async def create_login_link(self, request: web.Request) -> JsonResponse[api.LoginLink]:
        """Create a single-use code that opens a dashboard session with the caller's role."""
        url = _dashboard_url(self._settings())
        principal: Principal
        if self._needs_no_auth(request):
            if not is_unix_socket(request):  # A code would outlast `trust_local_users`.
                return respond({"url": url, "code": None, "ttl": None})
            principal = LocalOperator(_socket_user(request))
        elif presented := _bearer_token(request):
            principal = self._verify_token(request, presented)
        else:  # A stolen session could otherwise renew itself for ever.
            raise insufficient_role_error("a dashboard session cannot create a login link", LOGIN_LINK_HINT)
        return respond({"url": url, "code": self._links.open(principal), "ttl": int(LINK_TTL_S)})

    @Operation("POST", "/v1/session", Permission.NOTHING, body="Token", body_required=False)
    async def open_session(self, request: web.Request) -> JsonResponse[api.Session]:
        """Exchange a token or a login link's code for a dashboard session cookie and session key."""
        # This endpoint is unauthenticated, so limit the body: many large ones would exhaust memory.
        body = await read_body(request, request_bodies.Token, TOKEN_BYTES_MAX, "a token")
        if "code" in body and "token" in body:
            raise BadRequest("the body has both a token and a code", "send only one of them")
        if "code" in body:
            principal = self._redeem_link(body["code"])
        elif self._needs_no_auth(request) and not ("token" in body and is_unix_socket(request)):
            caller = self._authenticate(request)
            return respond({"name": caller.token, "role": caller.role, "ttl": None})
        elif presented := body.get("token", _bearer_token(request)):
            principal = self._verify_token(request, presented)
        else:
            raise ApiProblem("unauthorized", "the request contains no token", 'send {"token": "..."}')
        cookie, caller = self._sessions.open(principal), _caller_for(principal, request)
        who: api.Session = {"name": caller.token, "role": caller.role, "ttl": int(SESSION_TTL_S)}
        response = respond(who | {"key": self._sessions.derive_key(cookie)})
        set_cookie(request, response, cookie)
        return response

    def _redeem_link(self, code: str) -> Principal:
        # A code is too long to guess. With a lockout, any local user could keep the operator out.
        principal = self._links.lookup(code, self._settings().tokens)
        self._links.close(code)
        if principal is None:
            detail = "the login link has expired or has already been used"
            raise ApiProblem("unauthorized", detail, "run `lb dashboard` for a new link")
        return principal

    @Operation("GET", "/v1/session", Permission.ANY)
    async def show_session(self, request: web.Request) -> JsonResponse[api.Session]:
        """Get the caller's token name and role."""
        caller = request[CALLER]
        return respond({"name": caller.token, "role": caller.role, "ttl": None})

    @Operation("DELETE", "/v1/session", Permission.ANY)
    async def close_session(self, request: web.Request) -> JsonResponse[api.ClosedSession]:
        """End the dashboard session."""
        self._sessions.close(get_cookie(request))
        response: JsonResponse[api.ClosedSession] = respond({"closed": True})
        delete_cookie(request, response)
        return response

    # Authentication

    def _needs_no_auth(self, request: web.Request) -> bool:
        """Return whether this request is allowed without credentials."""
        if is_proxied(request):
            return False  # The real client is unknown and may be remote.
        if is_unix_socket(request):
            return "Authorization" not in request.headers  # A wrong or empty token must not give full access.
        return self._settings().trust_local_users and self._has_only_local_callers()

    def _is_open_probe(self, request: web.Request) -> bool:
        """Return whether this is a request for a probe or the metrics that needs no credentials."""
        if request.method not in ("GET", "HEAD") or is_unix_socket(request) or is_proxied(request):
            return False
        if self._has_only_local_callers():
            return request.path in PROBE_PATHS or request.path == METRICS_PATH
        # A token for another program must not fail keepalived's check. The metrics are no longer open,
        # because tokens are what protects them behind a proxy that adds no header.
        is_local = _is_local_listen_address(self._settings().address)
        return is_local and request.path in PROBE_PATHS and "Authorization" not in request.headers

    def _has_only_local_callers(self) -> bool:
        admin = self._settings()
        # A reload may have removed the tokens while a new address waits for a restart.
        return not admin.tokens and _is_local_listen_address(admin.address)

    def _authenticate(self, request: web.Request) -> Caller:
        if self._needs_no_auth(request):
            return Caller("admin", "", _client_cert_subject(request))
        if presented := _bearer_token(request):
            return _caller_for(self._verify_token(request, presented), request)
        if is_unix_socket(request) and not is_proxied(request):
            raise ApiProblem("unauthorized", "the request contains an empty token", NO_TOKEN_HINT)
        if principal := self._session_principal(request):
            return _caller_for(principal, request)
        if cookie := get_cookie(request):
            detail = self._sessions.reason_for_refusal(cookie, self._settings().tokens)
        elif get_session_key(request):  # A browser deletes the cookie when it expires, but keeps the key.
            detail = EXPIRED
        elif is_proxied(request) and not self._settings().tokens:
            detail = "this request came through a proxy, so it requires a token"
        else:
            detail = "this request requires a token"
        raise ApiProblem("unauthorized", detail, self._ways_in(request))

    def _ways_in(self, request: web.Request) -> str:
        """Return the hint for a caller without valid credentials."""
        send = "set LB_TOKEN or LB_TOKEN_FILE, or send the header Authorization: Bearer TOKEN"
        if self._settings().tokens and request.path == METRICS_PATH:
            return f"{send}; to serve the metrics without a token, set admin.probe_address"
        if self._settings().tokens:
            return f"{send}; alternatively, {LOCAL_SOCKET_HINT}; {LOGIN_LINK_HINT}"
        if is_proxied(request):
            return f"connect to the admin API directly, or set admin.tokens; {LOGIN_LINK_HINT}"
        return (
            f"{LOCAL_SOCKET_HINT}; {LOGIN_LINK_HINT}; for other programs, add a token to admin.tokens and"
            f" {send}; to let in every user of this machine, set admin.trust_local_users = true"
        )

    def _session_principal(self, request: web.Request) -> Principal | None:
        """
        Return the principal behind the request's session, or None.

        The cookie alone is enough for `/v1/session`. Other paths also require the session key.
        """
        cookie = get_cookie(request)
        if request.path != "/v1/session" and not self._sessions.key_matches(cookie, get_session_key(request)):
            return None
        return self._sessions.lookup(cookie, self._settings().tokens)

    def _verify_token(self, request: web.Request, presented: str) -> Token:
        address = request.remote or ""
        token = find_token(self._settings().tokens, presented)
        # Register tokens bypass the lockout: an agent must be able to renew its lease even just
        # after a restart, when no token is remembered as valid yet.
        known = token is not None and (
            token.role == "register" or self._lockout.was_recently_accepted(address, token)
        )
        if not known and (seconds := self._lockout.lockout_remaining(address)):
            raise ApiProblem(
                "too-many-attempts",
                f"too many invalid tokens were sent from {address or 'a Unix socket'}",
                f"try again in {seconds:.0f} s, or {LOCAL_SOCKET_HINT}",
            )
        if token is None:
            self._lockout.record_invalid(address, presented)
            if is_unix_socket(request) and not is_proxied(request):
                hint = NO_TOKEN_HINT
            elif self._settings().tokens:
                hint = "the token may have been changed or removed from admin.tokens"
            else:
                hint = self._ways_in(request)
            raise ApiProblem("unauthorized", "the token is not valid", hint)
        self._lockout.record_valid(address, token)
        return token


@lru_cache(maxsize=4)
def _is_local_listen_address(address: str) -> bool:
    return parse_listen_address(address).is_local


def caller_name(request: web.Request) -> str:
    """Return the caller's name as recorded in `by.token`, or "" for an unnamed local caller."""
    caller = request.get(CALLER)
    return caller.name if caller is not None else ""


def caller_source(request: web.Request) -> str:
    """
    Return the value for `by.source`: "api", or the user of the local admin socket or of a login link from it.

    The user is not part of `by.token`, because that decides who owns a host name or a leased backend.
    """
    caller = request.get(CALLER)
    user = _socket_user(request) or (caller.local_user if caller is not None else "")
    return LOCAL_USER_SOURCE + user if user else "api"


def _socket_user(request: web.Request) -> str:
    connection = request.protocol
    return connection.local_user if isinstance(connection, AdminConnection) else ""


def is_on_local_socket(request: web.Request) -> bool:
    """
    Whether the caller has connected to the local admin socket itself, and not through a proxy.

    `caller_source` cannot show that, because the session of a login link keeps its user's name over TCP.
    """
    return bool(_socket_user(request)) and not is_proxied(request)


def is_anonymous(request: web.Request) -> bool:
    """
    Whether the caller has neither a token nor a direct connection to a Unix socket, and so gets no secrets.

    That includes the session of a local operator's login link, because the dashboard needs no secrets.
    """
    return not caller_name(request) and (is_proxied(request) or not is_unix_socket(request))


def token_required_error(reason: str) -> ApiProblem:
    """Return the 403 for an anonymous caller; `reason` says what is refused and why."""
    return insufficient_role_error(
        f"{reason}, so it requires a token or the Unix socket",
        f"{LOCAL_SOCKET_HINT}; alternatively, add an admin token to admin.tokens and set LB_TOKEN_FILE",
    )


def _required_permission(request: web.Request) -> Permission:
    if request.match_info.route.resource is None:
        return Permission.ANY  # The path or method does not exist (404 or 405).
    return required_permission(request.match_info.handler)


def _bearer_token(request: web.Request) -> str:
    scheme, _, presented = request.headers.get("Authorization", "").partition(" ")
    return presented.strip() if scheme.lower() == "bearer" else ""


def _caller_for(principal: Principal, request: web.Request) -> Caller:
    if isinstance(principal, LocalOperator):
        return Caller("admin", "", _client_cert_subject(request), local_user=principal.user)
    return Caller(
        principal.role,
        principal.name,
        _client_cert_subject(request),
        tuple(principal.upstreams),
        tuple(principal.networks),
        principal.weight_max,
        tuple(principal.sites),
        principal.hosts_max if principal.role == "register" else 0,
    )


def _dashboard_url(admin: Admin) -> str | None:
    """Return the most likely URL of the dashboard, or None if it is on a Unix socket."""
    address = parse_listen_address(admin.address)
    if address.path:
        return None
    host = "127.0.0.1" if address.is_wildcard else address.host
    if admin.tls:  # The certificate is more likely to cover a name than an address.
        host = next((name for name in admin.hosts if "*" not in name), host)
    return f"{'https' if admin.tls else 'http'}://{join_host_port(host, address.port)}/"


def _client_cert_subject(request: web.Request) -> str:
    certificate = request.get_extra_info("peercert")
    if not certificate:
        return ""
    subject = format_subject_dn(certificate.get("subject", ())).decode("ascii")
    return subject[:SUBJECT_MAX]


def _missing_permission_error(caller: Caller, permission: Permission) -> ApiProblem:
    return insufficient_role_error(
        f'the token "{caller.token}" has the role {caller.role}, but this operation requires '
        f"the role {permission.value}",
        "use a token with that role",
    )
