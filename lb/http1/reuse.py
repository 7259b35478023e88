"""
Decides whether and when an HTTP/1.1 connection may carry another request after a complete response.

The connections to backends and those of `builtin.http_client` both follow these rules.
"""

from math import inf

from lb.http.message import ResponseHead

# A close or stray data that follows a response arrives within this time. Not Final: tests patch it.
REUSE_DELAY_S = 0.02


def is_persistent(head: ResponseHead) -> bool:
    """Whether a response leaves its connection open (RFC 9112 9.3), and its framing is reliable (6.1)."""
    fields = head.fields
    return not fields.close and (head.minor > 0 or (fields.persistent and not fields.chunked))


def stray_body_delay_s(method: bytes, head: ResponseHead) -> float:
    """
    Return the seconds for which a connection must rest after a response that has no body, or infinity.

    Some servers send a body although the method or the status forbids one, and it would then be read as the
    next request's response. Polling before reuse is not enough, because it may arrive just after the poll.
    """
    if not head.fields.length:
        return 0.0
    return inf if method == b"HEAD" else REUSE_DELAY_S
