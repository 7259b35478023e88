"""Refuses a request that a `rewrite` plugin has turned into one for a protected page."""

from __future__ import annotations

from typing import Final

from lb.errors import ClientError
from lb.http.access.rewrite_guards import RewriteGuard
from lb.http.reply import Reply
from lb.http.routes.routing import normalise_host
from lb.http.routes.value_patterns import HeaderCookieQueryLookup
from lb.model import DENIED
from lb.proxy.bodies.filters import FilterExchange

_PROTECTED: Final = Reply(403, DENIED, "another route or the site's deny protects the rewritten path")


def refusal_of_rewrite(guard: RewriteGuard, exchange: FilterExchange, target: bytes) -> Reply | None:
    """Return the response for a request that may not reach its backend with `target`, or else None."""
    head = exchange.head
    if target == head.target:
        return None
    host, method = normalise_host(head.fields.host), head.method.decode().upper()
    values = HeaderCookieQueryLookup(head.fields.block, target)
    try:
        route = guard.find_forbidding_route(
            host, method, head.target.decode("latin-1"), target.decode("latin-1"), values
        )
    except ClientError as error:
        return Reply(error.status, "client_error", error.message)
    return None if route is None else _PROTECTED
