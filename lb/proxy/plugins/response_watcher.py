"""The filter that shows one request's response to the built-in plugins that have asked for it."""

from collections.abc import Callable
from typing import Final

from lb.http.message import ResponseHead, head_from_pairs
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike
from lb.plugin.message_state import RequestState, ResponseState
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter

_DECISIONS: Final = ("ok", "denied")  # With other outcomes, a local reply only reports a failure or a limit.


def attach_response_watchers(exchange: FilterExchange, req: RequestState) -> None:
    """Take the request's `response_watchers`. They see the response before any plugin has changed it."""
    for watcher in req.response_watchers:
        exchange.prepend_filter(_WatcherFilter(exchange, watcher))
    req.response_watchers = ()


class _WatcherFilter(ResponseFilter):
    __slots__ = ("_exchange", "_watcher")
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(self, exchange: FilterExchange, watcher: Callable[[ResponseState | None], None]) -> None:
        self._exchange = exchange
        self._watcher = watcher

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        self._exchange.remove_filter(self)
        self._show(head)
        self.next_filter.send_head(head, body, payload, now)

    def send_reply(self, reply: Reply) -> None:
        self._exchange.remove_filter(self)
        self._show(head_from_pairs(reply.status, reply.headers, 0) if reply.outcome in _DECISIONS else None)
        self.next_filter.send_reply(reply)

    def on_upgrade(self, head: ResponseHead) -> None:
        self._show(head)

    def close(self) -> None:
        self._show(None)
        del self._exchange

    def _show(self, head: ResponseHead | None) -> None:
        watcher = self._watcher
        watcher(None if head is None else ResponseState(head, "", False))
