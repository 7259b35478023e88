"""The rows: a feature, the requests that use it, and the responses that they must get."""

import base64
from collections.abc import Callable
from dataclasses import dataclass

from common.oidc_session import session_cookie

from proxying.edge_traffic.browser import signed_jwt
from proxying.edge_traffic.testbed import PEERS
from proxying.feature_rows import settings
from proxying.feature_rows.configs import Feature, Site

_ORIGIN = f"Origin: {settings.ALLOWED_ORIGIN}"
_PASSWORD = "Authorization: Basic " + base64.b64encode(b"ann:only-for-this-benchmark-0123456789").decode()
_LARGE_TOKEN_GROUPS = 42  # The token then has 1.3 KB, like one from Keycloak.


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str
    target: float | None  # The limit for the ratio of Accord to the better peer.
    feature: Feature
    status: int = 200
    response_header: str = ""  # The start of a header line that shows that the feature has acted.
    method: str = "GET"
    path: str = "/items/"  # Each request appends another number.
    headers: tuple[str, ...] = ()
    credential: Callable[[str, Site, int], str] | None = None  # Takes a proxy's name and a new user.
    first_status: int | None = None  # The status of a client's first request, if it is another.
    returns_cookie: bool = False
    turns: int = 20

    @property
    def has_private_credential(self) -> bool:
        """Whether the row has a token or cookie that Accord must also remove from requests to other sites."""
        return self.credential is not None or self.returns_cookie


def _bearer(user: int, groups: int) -> str:
    claims = {
        "sub": f"user-{user}",
        "exp": 4_000_000_000,
        "email": f"user-{user}@example.com",
        "groups": ["staff", *(f"department-{number:04}" for number in range(groups))],
    }
    return f"Authorization: Bearer {signed_jwt(claims)}"


def _large_token(_proxy: str, _site: Site, user: int) -> str:
    return _bearer(user, _LARGE_TOKEN_GROUPS)


def _session(proxy: str, site: Site, user: int) -> str:
    if proxy in PEERS:  # HAProxy has no OpenID Connect, so it verifies a token instead.
        return _bearer(user, 0)
    return f"Cookie: {session_cookie(user, site.host, 'https', site.name)}"


ROWS = {
    "plain": Row("Plain proxying, 1 KiB", None, settings.PLAIN),
    "reply-redirect": Row("A fixed redirect", 1.4, settings.FIXED_REDIRECT, 301),
    "reply-deny": Row("A denied path", 1.4, settings.DENIED_PATH, 403),
    "reply-page": Row("A custom error page", 1.4, settings.ERROR_PAGE, 403, "content-length: 2414"),
    "plugin-redirect": Row("redirect with an expression", 1.7, settings.REDIRECT, 301),
    "plugin-cors-preflight": Row(
        "cors, a preflight request",
        1.7,
        settings.CORS,
        204,
        "access-control-allow-methods",
        method="OPTIONS",
        headers=(_ORIGIN, "Access-Control-Request-Method: PUT"),
    ),
    "plugin-rate-limited": Row("rate_limit, refused", 1.7, settings.RATE_LIMIT, 429, first_status=200),
    "plugin-ip-denied": Row("ip_filter, refused", 1.7, settings.DENIED_ADDRESS, 403),
    "plugin-cors": Row(
        "cors", 1.5, settings.CORS, response_header="access-control-allow-origin", headers=(_ORIGIN,)
    ),
    "plugin-rewrite": Row("rewrite with strip_prefix", 1.5, settings.STRIP_PREFIX),
    "plugin-rewrite-regex": Row("rewrite with an expression", 1.5, settings.REWRITE),
    "plugin-request-id": Row("request_id, a UUID", 1.5, settings.REQUEST_ID, response_header="x-request-id"),
    "plugin-headers": Row("headers, three rules", 1.5, settings.HEADERS, response_header="x-frame-options"),
    "plugin-login-limit": Row(
        "login_limit, the right password", 2, settings.LOGIN_LIMIT, headers=(_PASSWORD,)
    ),
    "plugin-compress-2k": Row(
        "compress, gzip of 2 KiB",
        2,
        settings.COMPRESS,
        response_header="content-encoding: gzip",
        path="/files/2k?",
        headers=("Accept-Encoding: gzip",),
    ),
    "plugin-mirror": Row("mirror", 2, settings.MIRROR, turns=15),
    "cache-store": Row("A cache miss that is stored, 1 KiB", 3, settings.CACHE, path="/cached/", turns=15),
    "plugin-sticky": Row("sticky, 10 backends", 1.5, settings.STICKY, returns_cookie=True),
    "plugin-oidc-new": Row("oidc, always another session", 2, settings.OIDC, credential=_session, turns=15),
    "plugin-jwt-new-large": Row(
        "jwt, always a new token of 1.3 KB", 3.6, settings.JWT, credential=_large_token, turns=10
    ),
}
