"""Custom error pages, which replace the plain-text body of a response that the proxy generates."""

from typing import Final

from lb.http.local_reply import REASONS
from lb.http.reply import Reply, make_reply

CONTENT_TYPE: Final = ("Content-Type", "text/html; charset=utf-8")
_REQUEST_ID: Final = "{id}"
# The escapes of `html.escape`. Importing that module costs each worker 0.5 MiB, for its table of entities.
_ESCAPES: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#x27;"})


def render_error_page(reply: Reply, page: str, request_id: str, upstream: str) -> Reply:
    """Return `reply` with the template `page` as its body. Substituted values are HTML-escaped."""
    for placeholder, value in (
        ("{status}", str(reply.status)),
        ("{reason}", REASONS.get(reply.status, b"").decode()),
        (_REQUEST_ID, request_id),
        ("{upstream}", upstream),
        ("{detail}", reply.detail),  # Last, because it may contain client input.
    ):
        if placeholder in page:
            page = page.replace(placeholder, value.translate(_ESCAPES))
    return make_reply(reply.status, reply.outcome, reply.detail, (*reply.headers, CONTENT_TYPE), page)


def shows_request_id(page: str) -> bool:
    """Whether the template `page` gives each request another body."""
    return _REQUEST_ID in page
