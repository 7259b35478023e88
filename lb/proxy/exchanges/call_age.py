"""Applies `stream_age_max` to a gRPC call whose response has begun."""

from lb.http.reply import Reply
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter
from lb.proxy.sockets.age_limit import AgeLimit


class CallAgeFilter(ResponseFilter):
    """Passes the response on unchanged, and ends it with UNAVAILABLE after about `age_max` seconds."""

    __slots__ = ("_age_limit", "_exchange")

    def __init__(self, exchange: FilterExchange, age_max: float) -> None:
        self._exchange = exchange
        worker = exchange.worker
        self._age_limit: AgeLimit | None = AgeLimit(age_max, self._on_too_old, worker.deadlines, worker.rng)

    def _on_too_old(self, now: float) -> None:
        self._exchange.end_early(Reply(503, "stream_age", "the call has reached stream_age_max"))

    def close(self) -> None:
        if self._age_limit is not None:
            self._age_limit.cancel()
            self._age_limit = None
