"""The hooks of the `cors` plugin."""

from typing import Final

from lb.http.header_lists import split_list_header
from lb.http.headers import HeaderChanges
from lb.http.reply import Reply
from lb.plugin.message_state import RequestState, ResponseState, headers_of_request, headers_of_response
from lb.plugin.replies import checked_reply
from lb.support.memo import memoise

ORIGINS_CACHED_MAX: Final = 1024  # Memoised origin checks.
ORIGIN_LENGTH_MAX: Final = 512
PREFLIGHTS_CACHED_MAX: Final = 32  # Memoised responses, one for each list of requested headers.
PREFLIGHT_CACHED_CHARS_MAX: Final = 1024  # The response to a longer list is not memoised.
_PREFLIGHT_VARY: Final = ("Vary", "Origin, Access-Control-Request-Method, Access-Control-Request-Headers")
_REFUSAL: Final = checked_reply(403, [_PREFLIGHT_VARY], "403 Forbidden: this origin is not allowed\n", "")
_WITHOUT_CORS_HEADERS: Final = HeaderChanges(
    remove=[
        "access-control-allow-origin",
        "access-control-allow-credentials",
        "access-control-allow-methods",
        "access-control-allow-headers",
        "access-control-expose-headers",
        "access-control-max-age",
    ]
)


class Origins:
    """
    The origins that the setting `origins` allows.

    Attributes:
        allows_all: Whether the setting is "*".
    """

    def __init__(self, origins: list[str]) -> None:
        self.allows_all = origins == ["*"]
        self._exact = {each.lower() for each in origins if "*" not in each}
        self._wildcards = [each.lower().split("*", 1) for each in origins if "://*." in each]
        self._verdicts: dict[str, bool] = {}

    def allows(self, origin: str) -> bool:
        """Whether the value of an Origin header is allowed."""
        if self.allows_all:
            return True
        if len(origin) > ORIGIN_LENGTH_MAX:
            return False
        verdict = self._verdicts.get(origin)
        if verdict is None:
            verdict = self._matches(origin.lower())
            memoise(self._verdicts, origin, verdict, ORIGINS_CACHED_MAX)
        return verdict

    def _matches(self, origin: str) -> bool:
        if origin in self._exact:
            return True
        for before, after in self._wildcards:
            label = origin[len(before) : len(origin) - len(after)]
            fits = origin.startswith(before) and origin.endswith(after) and label != ""
            if fits and not set(label) & set("/@:?#"):
                return True
        return False


class CorsHooks:
    """
    Responds to preflight requests, and adds CORS headers to other responses.

    `methods`, `headers`, `expose` and `max_age` are header values. If `headers` is empty, a preflight
    response repeats the requested names.
    """

    def __init__(
        self, origins: Origins, *, methods: str, headers: str, expose: str, max_age: str, credentials: bool
    ) -> None:
        self._origins = origins
        self._methods = methods
        self._headers = headers
        self._expose = expose
        self._max_age = max_age
        self._credentials = credentials
        self._preflights: dict[str, Reply] = {}

    def on_request(self, req: RequestState) -> Reply | None:
        """Respond to a preflight request, and forward all others."""
        if req._head.method != b"OPTIONS":
            return None
        headers = headers_of_request(req)
        origins = headers.all("origin")
        if not origins or not headers.all("access-control-request-method"):
            return None  # An ordinary OPTIONS request, for the application.
        if not self._origins.allows(origins[0]):
            return _REFUSAL
        if self._headers:
            return self._preflight(self._headers)
        requested = headers.all("access-control-request-headers")
        return self._preflight(requested[0] if requested else "")

    def _preflight(self, allowed_headers: str) -> Reply:
        reply = self._preflights.get(allowed_headers)
        if reply is not None:
            return reply
        fields = [_PREFLIGHT_VARY, ("Access-Control-Allow-Methods", self._methods)]
        if allowed_headers:
            fields.append(("Access-Control-Allow-Headers", allowed_headers))
        fields.append(("Access-Control-Max-Age", self._max_age))
        reply = checked_reply(204, fields, None, "")
        if len(allowed_headers) <= PREFLIGHT_CACHED_CHARS_MAX:
            memoise(self._preflights, allowed_headers, reply, PREFLIGHTS_CACHED_MAX)
        return reply

    def on_response(self, req: RequestState, res: ResponseState) -> None:
        """Replace the backend's CORS headers with the configured ones."""
        headers, is_options = headers_of_response(res), req._head.method == b"OPTIONS"
        # Skip only the plugin's own preflight responses. Cached responses also have no backend.
        if res.backend or not is_options:
            headers.apply(_WITHOUT_CORS_HEADERS)
        # A cache may reuse a response to a request without Origin, so "*" is sent with every response
        # (Fetch standard, "CORS protocol and HTTP caches").
        origin = "*"
        if not self._origins.allows_all:
            varies = headers.all("vary")
            # The Vary of a 304 replaces the one that a cache has stored, which may name more (RFC 9111 3.2).
            if (len(varies) > 0 or res._status != 304) and not _varies_on_origin(varies):
                headers.append("Vary", "Origin")
            origins = headers_of_request(req).all("origin")
            if not origins or not self._origins.allows(origins[0]):
                return
            origin = origins[0]
        headers.set("Access-Control-Allow-Origin", origin)
        if self._credentials:
            headers.set("Access-Control-Allow-Credentials", "true")
        if self._expose and not is_options:
            headers.set("Access-Control-Expose-Headers", self._expose)


def _varies_on_origin(values: list[str]) -> bool:
    """Whether the Vary values already cover Origin."""
    if not values:
        return False
    if values[0].startswith("Origin,"):  # This spares a preflight response the parsing.
        return True
    names = split_list_header([value.encode("latin-1") for value in values])
    return b"origin" in names or b"*" in names
