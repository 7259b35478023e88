"""Acts on what the guards in `lb.http.access` decide about the target that a request finally reaches."""

import logging
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from lb.errors import ClientError
from lb.http.access.exposes import TargetRefusal, Verdict
from lb.http.access.rewrite_guards import RewriteGuard
from lb.http.reply import Reply
from lb.http.routes.routing import normalise_host
from lb.model import DENIED, PluginUse
from lb.proxy.interfaces.filters import FilterExchange
from lb.proxy.interfaces.routing_values import values_of
from lb.support.log_throttle import LogThrottle
from lb.support.memo import memoise

log = logging.getLogger(__name__)

VERDICTS_MAX: Final = 1024  # For each route.
VERDICT_KEY_BYTES_MAX: Final = 512
# Clients do not learn which rule it is. The log and `lb explain` name it.
PROTECTED: Final = Reply(403, DENIED, "another route or the site's deny protects the target of this path")
_log_throttle: Final = LogThrottle(60.0)

# Runs other routes' `rate_limit` plugins for a request, and returns the response if one of them rejects it.
RateLimitHook = Callable[[FilterExchange, Sequence[PluginUse]], Reply | None]


class RewriteCheck:
    """Applies a route's `RewriteGuard` to its requests. `refused` is the response for a protected target."""

    __slots__ = ("_guard", "_limit", "_refused", "_verdicts")

    def __init__(self, guard: RewriteGuard, limit: RateLimitHook, refused: Reply) -> None:
        self._guard = guard
        self._limit = limit
        self._refused = refused
        self._verdicts: dict[tuple[bytes | None, bytes, bytes, bytes, bool], Verdict] = {}

    def reply_for(self, exchange: FilterExchange) -> Reply | None:
        """Return the response for a request that may not reach its target, or else None."""
        try:
            verdict = self._verdict_for(exchange)
        except ClientError as error:
            return Reply(error.status, "client_error", error.message)
        if verdict.refusal is not None:
            log_refusal(verdict.refusal)
            return self._refused
        return self._limit(exchange, verdict.rate_limits) if verdict.rate_limits else None

    def _verdict_for(self, exchange: FilterExchange) -> Verdict:
        head = exchange.head
        target = exchange.outgoing_head.target
        host = head.fields.host
        url = head.target.partition(b"?")[0]
        path = target.partition(b"?")[0]
        key = (host, head.method, url, path, target == head.target)
        verdict = self._verdicts.get(key)
        if verdict is not None:
            return verdict
        values = values_of(exchange, target)
        method = head.method.decode().upper()
        with head.work_budget():
            verdict = self._guard.check(
                normalise_host(host), method, head.target.decode("latin-1"), target.decode("latin-1"), values
            )
        size = len(url) + len(path) + len(host or b"") + len(method)
        if not values.was_queried and size <= VERDICT_KEY_BYTES_MAX:
            memoise(self._verdicts, key, verdict, VERDICTS_MAX)
        return verdict


def log_refusal(refusal: TargetRefusal) -> None:
    """Log the rule behind a refusal and how to allow the request, once a minute for each route and rule."""
    if _log_throttle.allow(monotonic(), (refusal.route.name, refusal.rule.name)):
        log.warning("refused a request, because %s; %s", refusal.problem(), refusal.remedy())
