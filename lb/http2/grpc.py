"""
What gRPC makes of an answer that no service gave.

Its clients look at `grpc-status` alone, and report an answer without it as an error of their own
kind, in which nobody recognises a busy upstream.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final
from urllib.parse import quote

from lb.http1.head import RequestHead, field_values
from lb.http1.replies import Reply, body_of
from lb.http2.heads import Fields

HEALTH_WATCH: Final = b"/grpc.health.v1.Health/Watch"
UNKNOWN: Final = 2
UNAVAILABLE: Final = 14
# As the protocol has clients read an HTTP status, and limits by their own word.
_STATUSES: Final = {
    400: 13,  # INTERNAL
    401: 16,  # UNAUTHENTICATED
    403: 7,  # PERMISSION_DENIED
    404: 12,  # UNIMPLEMENTED
    405: 12,
    408: 4,  # DEADLINE_EXCEEDED
    413: 8,  # RESOURCE_EXHAUSTED
    429: UNAVAILABLE,
    431: 8,
    502: UNAVAILABLE,
    503: UNAVAILABLE,
    504: UNAVAILABLE,
}


def converses(block: bytes) -> bool:
    """
    Whether a request may be a dialogue, by its fields: gRPC's, or Connect's, which has streams too.

    Then its client may wait for an answer before it says more, or say nothing for an hour.
    """
    return b"application/grpc" in block or b"application/connect+" in block


def is_call(head: RequestHead | None) -> bool:
    """Whether a request is a call of gRPC's."""
    return head is not None and any(
        value.lower().startswith(b"application/grpc")
        for value in field_values(head.fields.block, b"content-type")
    )


def status_fields(reply: Reply) -> Fields:
    """Return what says in gRPC's terms what an answer of ours says by its status."""
    message = quote(
        body_of(replace(reply, body=None)).strip(), safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~"
    )
    return [
        (b"grpc-status", b"%d" % _STATUSES.get(reply.status, UNKNOWN)),
        (b"grpc-message", message.encode()),
    ]
