"""The hooks of the `sticky` plugin: they find a request's token, and decide what its response needs."""

from typing import TYPE_CHECKING, Any, Final, Protocol

from lb.http.headers import Headers, _HeaderName
from lb.plugin.message_state import (
    RequestState,
    ResponseState,
    cookie_of,
    headers_of_request,
    headers_of_response,
    state_of,
)

if TYPE_CHECKING:
    from mypy_extensions import i64

SEPARATOR: Final = ".lb-"  # Separates the session ID from the affinity token.

Affinity = tuple[bool, str]  # Whether a token is the one that would be issued now, and its endpoint.


class TokenIssuer(Protocol):
    """The rarer work, which the plugin does. The messages are a `Request` and a `Response`."""

    def reindex_and_find_token(self, req: Any, token: str) -> Affinity | None: ...
    def tag_session(self, req: Any, res: Any, session: str) -> None: ...
    def set_cookie(self, req: Any, res: Any) -> None: ...


class AffinityHooks:
    """
    Keeps clients with their endpoints. `cookie` and `header` are the plugin's settings.

    `by_token` has the known tokens by upstream and token, and `issuer` keeps it up to date.
    """

    def __init__(
        self, issuer: TokenIssuer, by_token: dict[tuple[str, str], Affinity], cookie: str, header: str
    ) -> None:
        self._issuer = issuer
        self._by_token = by_token
        self._cookie = cookie
        self._header = header
        self._field = _HeaderName(header)
        self._state_key = f"sticky/{cookie}"

    def on_request(self, req: RequestState) -> None:
        """Prefer the endpoint that the session header or the cookie identifies."""
        if req._head.fields.upgrade:
            req.upgrade_hooks += (self.on_response,)
        token = self._pop_session_token(req) or cookie_of(req, self._cookie)
        if token is None or not token.isascii():
            return
        found = self._by_token.get((req._origin.route_labels[2], token))
        if found is None:
            found = self._issuer.reindex_and_find_token(req, token)
        if found is not None:
            is_current, endpoint = found
            req.preferred, req.touched = endpoint, True
            if is_current:  # Otherwise the response replaces the cookie.
                state_of(req)[self._state_key] = endpoint

    def on_response(self, req: RequestState, res: ResponseState) -> None:
        """Set the cookie unless it already names this endpoint, and tag the session header."""
        if not res.backend or res.backend.startswith("/"):  # A generated response or a static file.
            return
        if self._may_have_session(res._headers, res._fields.names):
            sessions = headers_of_response(res).all(self._header)
            if sessions and sessions[0]:
                self._issuer.tag_session(req, res, sessions[0])
        if state_of(req).get(self._state_key) != res.endpoint and not req.keeps_affinity:
            self._issuer.set_cookie(req, res)

    def _may_have_session(self, headers: Headers | None, received_names: i64) -> bool:
        """Return False for most messages without the session header, which then need no `Headers`."""
        field = self._field
        return headers is not None or field.is_framing or received_names & field.bit == field.bit

    def _pop_session_token(self, req: RequestState) -> str | None:
        """Remove the affinity token from the session header and return it, or return None."""
        if not self._may_have_session(req._headers, req._head.fields.names):
            return None
        headers = headers_of_request(req)
        sessions = headers.all(self._header)
        if not sessions:
            return None
        name, separator, token = sessions[0].rpartition(SEPARATOR)
        if not separator:
            return None
        headers.set(self._header, name)
        return token
