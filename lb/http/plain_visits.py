"""Tells the requests that any crawler might send from those that belong to a user or a program."""

import re
from typing import Final

from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead, header_values

# Any other header might be an API key. Each line of a header block follows a line break.
_UNUSUAL_HEADER: Final = re.compile(
    rb"\r\n(?!(?:accept[\w-]*|user-agent|referer|cache-control|pragma|if-[\w-]+|sec-[\w-]+|dnt|priority"
    rb"|upgrade-insecure-requests):)",
    re.IGNORECASE,
)


def has_credentials(head: RequestHead) -> bool:
    """Whether a request may belong to a user who is logged in."""
    lines = head.fields.forwarded
    return bool(header_values(lines, b"cookie") or header_values(lines, b"authorization"))


def is_plain_visit(head: RequestHead) -> bool:
    """Whether a request is a GET for a page, with no query, and only the headers of an anonymous browser."""
    is_bare = b"?" not in head.target and _UNUSUAL_HEADER.search(head.fields.forwarded) is None
    return head.method == b"GET" and is_bare and not is_long_poll(head)
