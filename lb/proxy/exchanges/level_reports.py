"""
Reports the attempts of an `Exchange` to the `LevelWatch` of an upstream that has a standby.

It also decides what a probe of that watch asks for. Times are monotonic,
in seconds.
"""

from lb.balance.failure_attribution import LOWEST_STATUS
from lb.balance.outlier import CONNECT_CAUSES, STATUS
from lb.http.message import RequestHead, ResponseHead, header_values
from lb.http2 import grpc
from lb.model import Upstream
from lb.net.tls import HTTP2
from lb.proxy.backends.attempts import Attempts
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.level_watch import WatchedRequest
from lb.proxy.backends.upstream import LiveUpstream


def report_response(
    request: WatchedRequest,
    upstream: LiveUpstream,
    attempts: Attempts,
    status: int,
    first_byte_s: float,
    now: float,
) -> None:
    """Report a response to the attempt in progress that is no failure."""
    watch, endpoint, is_served = upstream.watch, attempts.endpoint, status < LOWEST_STATUS
    if watch is None or endpoint is None or not watch.concerns(endpoint):
        return
    watch.record_answer(
        upstream, attempts.started, now, is_served=is_served, is_stream=attempts.is_stream_open
    )
    if is_served:
        watch.record_page(request, first_byte_s, now)
        if endpoint.ejection is not None and attempts.started >= endpoint.ejection.since:
            watch.record_passed_trial()


def report_error_status(
    request: WatchedRequest, upstream: LiveUpstream, attempts: Attempts, head: ResponseHead, now: float
) -> None:
    """Report a response to the attempt in progress whose status is in `outlier.statuses`."""
    watch, endpoint = upstream.watch, attempts.endpoint
    if watch is None or endpoint is None:
        return
    if is_deliberate(head):
        report_response(request, upstream, attempts, head.status, 0.0, now)
    elif head.status == 503 and watch.concerns(endpoint) and endpoint.ejection is None:
        watch.record_unavailable(upstream, request, endpoint, now)
    else:
        report_level_failure(request, upstream, endpoint, STATUS, now)


def report_level_failure(
    request: WatchedRequest, upstream: LiveUpstream, endpoint: LiveEndpoint, cause: str, now: float
) -> None:
    """Report an attempt that has failed through the fault of its backend."""
    watch = upstream.watch
    if watch is None:
        return
    if cause in CONNECT_CAUSES:
        watch.record_connect_failure(request)
    elif watch.concerns(endpoint) and endpoint.ejection is None:
        watch.record_failure(upstream, request, now)


def home_path(head: RequestHead, policy: Upstream) -> bytes:
    """Return the path that a probe asks for in place of this request. A gRPC server has no `/`."""
    is_call = policy.protocol == HTTP2 and head.fields.te == b"trailers" and grpc.is_grpc(head)
    return grpc.HEALTH_CHECK if is_call else b"/"


def is_document(head: ResponseHead | None) -> bool:
    """Whether a response is one that crawlers and link previews fetch too, and not that of an API."""
    types = [] if head is None else header_values(head.fields.forwarded, b"content-type")
    return all(each.lower().startswith(b"text/html") for each in types)


def is_deliberate(head: ResponseHead) -> bool:
    """Whether an error announces maintenance, during which writes must not reach a stale copy."""
    return head.status == 503 and bool(header_values(head.fields.forwarded, b"retry-after"))
