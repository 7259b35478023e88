"""Custom error pages, which replace the plain-text body of a response that the proxy generates."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from lb.http.local_reply import REASONS
from lb.http.reply import Reply

CONTENT_TYPE: Final = ("Content-Type", "text/html; charset=utf-8")
# The escapes of `html.escape`. Importing that module costs each worker 0.5 MiB, for its table of entities.
_ESCAPES: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;", "'": "&#x27;"})


def render_error_page(reply: Reply, page: str, request_id: str, upstream: str) -> Reply:
    """Return `reply` with the template `page` as its body. Substituted values are HTML-escaped."""
    for placeholder, value in (
        ("{status}", str(reply.status)),
        ("{reason}", REASONS.get(reply.status, b"").decode()),
        ("{id}", request_id),
        ("{upstream}", upstream),
        ("{detail}", reply.detail),  # Last, because it may contain client input.
    ):
        if placeholder in page:
            page = page.replace(placeholder, value.translate(_ESCAPES))
    return replace(reply, headers=(*reply.headers, CONTENT_TYPE), body=page)
