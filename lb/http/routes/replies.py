"""The responses that follow from routing alone."""

from functools import lru_cache
from typing import Final

from lb.http.reply import Reply
from lb.http.routes.match import Match, MatchKind
from lb.model import DENIED, NO_RESPONSE, NO_ROUTE, Respond

FIXED_REPLIES_CACHED_MAX: Final = 256
_DENIED_PATH: Final = Reply(403, DENIED, "the site denies access to this path")
_NO_DESTINATION: Final = Reply(404, NO_ROUTE, "the site has no destination for this request")
_NO_MATCH: Final = Reply(404, "no_route", "no route matches, and the listener has no upstream")
_NO_UPSTREAM: Final = Reply(503, "no_backend", "the route's upstream is not available on this instance yet")


def fixed_reply(respond: Respond) -> Reply:
    """Return the response that a `respond` setting describes."""
    return _fixed_reply(respond.status, respond.location, respond.body)


@lru_cache(maxsize=FIXED_REPLIES_CACHED_MAX)
def _fixed_reply(status: int, location: str | None, body: str) -> Reply:
    if status == NO_RESPONSE:
        return Reply(NO_RESPONSE, DENIED)
    headers = (("Location", location.encode().decode("latin-1")),) if location else ()
    return Reply(status, "ok", headers=headers, body=body)


def local_reply_for(match: Match) -> Reply:
    """Return the response to a request whose `match` leads to no upstream and no files."""
    route = match.route
    if match.kind is MatchKind.METHOD_NOT_ALLOWED:
        allow = (("Allow", ", ".join(match.allow)),)
        return Reply(405, "no_route", "no route allows this method for this path", allow)
    if match.is_denied:
        return _DENIED_PATH
    if route is not None and route.refusal:
        return _NO_DESTINATION
    if route is not None and route.respond is not None:
        return fixed_reply(route.respond)
    return _NO_MATCH if match.kind is MatchKind.NOT_FOUND else _NO_UPSTREAM
