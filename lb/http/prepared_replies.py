"""
Remembers the forms of the local replies that are sent again and again, such as a site's 403.

A `Reply` is immutable, and is looked up by its identity. Whoever sends the same response to many
clients should therefore create it once. Every form is stored with the other inputs that it depends on.
"""

from typing import Final

from lb.http.error_pages import render_error_page, shows_request_id
from lb.http.headers import header_pairs
from lb.http.local_reply import finish_message, has_body, render_head, reply_body
from lb.http.message import ResponseHead, head_from_pairs
from lb.http.reply import Reply, make_reply
from lb.support.memo import memoise

PREPARED_REPLIES_MAX: Final = 64
PREPARED_BODY_BYTES_MAX: Final = 32 * 1024


class PreparedReply:
    """
    One reply, and the latest result of each way in which it is converted.

    Attributes:
        body: The reply's body, even if its status forbids one.
        fields_memo: The HTTP/2 form of the headers that `render` returned last, if a stream has stored it.
    """

    __slots__ = (
        "_date",
        "_edited",
        "_edited_lines",
        "_head",
        "_message",
        "_name",
        "_page",
        "_page_upstream",
        "_parsed_head",
        "_reply",
        "_with_page",
        "body",
        "fields_memo",
    )

    def __init__(self, reply: Reply) -> None:
        self._reply = reply  # While it is referenced, no other object can have its `id`.
        self.body = reply_body(reply)
        self.fields_memo: list[tuple[bytes, bytes]] | None = None
        self._name = self._date = self._head = self._message = b""
        self._parsed_head: ResponseHead | None = None
        self._with_page: Reply | None = None
        self._page = self._page_upstream = ""
        self._edited: Reply | None = None
        self._edited_lines = b""

    def render(self, name: bytes, date: bytes, method: bytes, *, close: bool) -> bytes:
        """Serialise the complete HTTP/1.1 response. `name` identifies this instance in Proxy-Status."""
        if not self._head or date != self._date or name != self._name:
            self._head = render_head(self._reply, len(self.body), name, date)
            self._name, self._date, self._message = name, date, b""
            self.fields_memo = None
        if close or method == b"HEAD":
            return finish_message(self._head, self.body_for(method), close=close)
        if not self._message:
            self._message = finish_message(self._head, self.body_for(method), close=False)
        return self._message

    def body_for(self, method: bytes) -> bytes:
        """Return the body that a request with this method receives."""
        return self.body if has_body(self._reply, method) else b""

    def parsed_head(self) -> ResponseHead:
        """Return the reply's own status and headers, as plugins see them. Do not change the result."""
        head = self._parsed_head
        if head is None:
            reply = self._reply
            head = self._parsed_head = head_from_pairs(reply.status, reply.headers, len(self.body))
        return head

    def with_header_lines(self, lines: bytes) -> Reply:
        """Return the reply with other headers. Each of `lines` is preceded by CRLF."""
        edited = self._edited
        if edited is None or lines != self._edited_lines:
            reply, headers = self._reply, tuple(header_pairs(lines))
            edited = make_reply(reply.status, reply.outcome, reply.detail, headers, reply.body)
            self._edited, self._edited_lines = edited, lines
        return edited

    def with_error_page(self, page: str, request_id: bytes, upstream: str) -> Reply:
        """Return the result of `render_error_page`."""
        if self._with_page is not None and page == self._page and upstream == self._page_upstream:
            return self._with_page
        reply = render_error_page(self._reply, page, request_id.decode("latin-1"), upstream)
        if not shows_request_id(page):
            self._with_page, self._page, self._page_upstream = reply, page, upstream
        return reply


class PreparedReplies:
    """The replies that a worker has sent recently."""

    __slots__ = ("_by_id",)

    def __init__(self) -> None:
        self._by_id: dict[int, PreparedReply] = {}

    def get(self, reply: Reply) -> PreparedReply:
        """Return the forms of `reply`, which are kept unless its body is large."""
        key = id(reply)
        prepared = self._by_id.get(key)
        if prepared is None:
            prepared = PreparedReply(reply)
            if len(prepared.body) <= PREPARED_BODY_BYTES_MAX:
                memoise(self._by_id, key, prepared, PREPARED_REPLIES_MAX)
        return prepared

    def clear(self) -> None:
        """Free the replies, many of which were meant for a single request."""
        self._by_id.clear()
