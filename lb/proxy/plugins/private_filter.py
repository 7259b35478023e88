"""The filter that stops a CDN from serving a protected response to visitors whom no plugin has checked."""

from dataclasses import replace

from lb.http.caching.private_responses import mark_private
from lb.http.headers import RESPONSE_READ_ONLY, Headers
from lb.http.message import ResponseHead, head_from_pairs
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter


class PrivateResponseFilter(ResponseFilter):
    """
    Marks a response as private.

    It overrides `public`, because a backend does not know of the login in front of it. It runs after
    Accord's own cache, which may still share the response, because plugins check every request first.
    """

    __slots__ = ("_exchange",)
    __deletable__ = ("_exchange",)  # For mypyc.

    def __init__(self, exchange: FilterExchange) -> None:
        self._exchange = exchange

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        fields = head.fields.with_forwarded(_private_headers(head).forwarded, same_flags=True)
        head = ResponseHead(head.raw, head.minor, head.status, head.text, fields)
        self._exchange.remove_filter(self)
        self.next_filter.send_head(head, body, payload, now)

    def send_reply(self, reply: Reply) -> None:
        if reply.status < 400 or reply.outcome == "ok":  # Other replies get `no-store`.
            headers = _private_headers(head_from_pairs(reply.status, reply.headers, 0))
            reply = replace(reply, headers=tuple(headers))
        self.next_filter.send_reply(reply)

    def close(self) -> None:
        del self._exchange


def _private_headers(head: ResponseHead) -> Headers:
    headers = Headers(head.fields.forwarded, head.fields.forwarded, RESPONSE_READ_ONLY)
    # Without Cache-Control, a 304 leaves the directives that a browser has stored, such as `no-cache`.
    if head.status != 304 or "cache-control" in headers:
        mark_private(headers)
    return headers
