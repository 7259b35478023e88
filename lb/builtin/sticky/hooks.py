"""
The hooks of the `sticky` plugin: they find a request's token, and decide what its response needs.

A cookie or a session ID normally has one token, for the client's own endpoint. While the client is served by
a standby, that token stays in the first slot, and slot `level + 1` has the token of the endpoint that stands
in at that level. The client thus sticks to each standby, and finds its way back through all of them.
"""

import re
from typing import TYPE_CHECKING, Any, Final, Protocol

from lb.balance.failover import TIERS_MAX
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
SLOT_SEPARATOR: Final = "~"
SLOTS_MAX: Final = 1 + 2 * TIERS_MAX
TOKEN_BYTES: Final = 18
_TOKEN: Final = re.compile(f"[A-Za-z0-9_-]{{{TOKEN_BYTES * 4 // 3}}}")  # In base64url.

Affinity = tuple[bool, str]  # Whether a token is the one that would be issued now, and its endpoint.


class TokenIssuer(Protocol):
    """The rarer work, which the plugin does. The messages are a `Request` and a `Response`."""

    def reindex(self, req: Any) -> None: ...
    def token_for(self, req: Any, endpoint: str) -> str: ...
    def set_cookie(self, req: Any, res: Any, value: str) -> None: ...


def _split_slots(value: str | None) -> list[str]:
    """Return the token in each slot. Other text becomes "", because a response may repeat the slots."""
    slots = (value or "").split(SLOT_SEPARATOR, SLOTS_MAX)[:SLOTS_MAX]
    return [each if _TOKEN.fullmatch(each) else "" for each in slots]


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
        self._session_key = f"sticky/{cookie}/session"  # For the tokens that the session ID has brought.

    def on_request(self, req: RequestState) -> None:
        """Prefer the endpoint that the session header or the cookie identifies."""
        if req._head.fields.upgrade:
            req.upgrade_hooks += (self.on_response,)
        token = self._pop_session_token(req) or cookie_of(req, self._cookie)
        if token is None or not token.isascii():
            return
        found = self._by_token.get((req._origin.route_labels[2], token))
        if found is None:
            found = self._find_among_slots(req, _split_slots(token))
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
                self._tag_session(req, res, sessions[0])
        if state_of(req).get(self._state_key) != res.endpoint and not req.keeps_affinity:
            value = self._with_endpoint(req, cookie_of(req, self._cookie), res.endpoint)
            self._issuer.set_cookie(req, res, value)

    def _find_among_slots(self, req: RequestState, slots: list[str]) -> Affinity | None:
        """Return the client's endpoint at the earliest level that is in service, or else its first one."""
        origin = req._origin
        upstream = origin.route_labels[2]
        if any(token and (upstream, token) not in self._by_token for token in slots):
            self._issuer.reindex(req)
        known = [self._by_token.get((upstream, token)) for token in slots]
        endpoints = [each[1] for each in known if each is not None]
        if not endpoints:
            return None
        in_service = [each for each in endpoints if origin.is_endpoint_in_service(each)]
        endpoint = min(in_service, key=origin.endpoint_level) if in_service else endpoints[0]
        last = known[-1]  # A client that returns from a standby gets a value without that standby's token.
        return last is not None and last[0] and last[1] == endpoint, endpoint

    def _with_endpoint(self, req: RequestState, value: str | None, endpoint: str) -> str:
        """Put an endpoint's token in its slot of the client's `value`, and drop the later slots."""
        token, level = self._issuer.token_for(req, endpoint), req._origin.endpoint_level(endpoint)
        slots = _split_slots(value)
        if level == 0 and not self._awaits_own_endpoint(req, slots, endpoint):
            return token
        earlier = (slots + [""] * level)[: level + 1]
        return SLOT_SEPARATOR.join([*earlier, token])

    def _awaits_own_endpoint(self, req: RequestState, slots: list[str], endpoint: str) -> bool:
        """
        Whether a client that has been on a standby has an endpoint of its own other than `endpoint`.

        The backends of a pool recover one after another, and the first must not take the others' clients.
        """
        if len(slots) == 1 or not slots[0]:
            return False
        own = self._by_token.get((req._origin.route_labels[2], slots[0]))
        return own is None or own[1] != endpoint

    def _tag_session(self, req: RequestState, res: ResponseState, session: str) -> None:
        """Append the affinity tokens to the session ID in a response. A new session has no earlier ones."""
        is_echo = session == headers_of_request(req).get(self._header)
        endpoint = req.preferred if is_echo and req.keeps_affinity else res.endpoint
        received = state_of(req).get(self._session_key) if is_echo else None
        value = self._with_endpoint(req, received, endpoint)
        headers_of_response(res).set(self._header, f"{session}{SEPARATOR}{value}")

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
        state_of(req)[self._session_key] = token
        return token
