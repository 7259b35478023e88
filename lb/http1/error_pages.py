"""An operator's own page in the place of the few words that an answer of ours has."""

from __future__ import annotations

from dataclasses import replace
from html import escape
from typing import Final

from lb.http1.replies import REASONS, Reply

CONTENT_TYPE: Final = ("Content-Type", "text/html; charset=utf-8")


def on_page(reply: Reply, page: str, request_id: str, upstream: str) -> Reply:
    """Return the answer with `page` for its body, where that names them: status, reason, ..."""
    for word, value in (
        ("{status}", str(reply.status)),
        ("{reason}", REASONS.get(reply.status, b"").decode()),
        ("{id}", request_id),
        ("{upstream}", upstream),
        ("{detail}", reply.detail),  # Last: it may hold what the client sent.
    ):
        if word in page:
            page = page.replace(word, escape(value))
    return replace(reply, headers=(*reply.headers, CONTENT_TYPE), body=page)
