"""
Reports the attempts of an `Exchange` to the balancer and to outlier detection.

`lb.balance.attempts` says which of them counts which attempts. Times are monotonic, in seconds.
A `status` is 0 if the attempt got no response.
"""

from lb.balance.attempts import Affinity
from lb.balance.failure_attribution import LOWEST_STATUS
from lb.balance.outlier import CONNECT_CAUSES
from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead
from lb.http1.client_timeout import client_timeout
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.outlier_probe import Suspicion
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.interfaces.backend import BackendExchange
from lb.proxy.sockets.deadlines import NEVER


def report_cancellation(
    endpoint: LiveEndpoint, head: RequestHead, status: int, started: float, now: float
) -> None:
    """Tell the balancer of an attempt that was nobody's fault, if either side has enforced its deadline."""
    if not 0 < status < LOWEST_STATUS and _is_call_with_deadline(head):
        endpoint.load.record_cancellation(started, now)


def report_failure(
    exchange: BackendExchange,
    upstream: LiveUpstream,
    endpoint: LiveEndpoint,
    cause: str,
    affinity: Affinity,
    started: float,
    now: float,
) -> Suspicion | None:
    """Report a failure to outlier detection, and return its request for a probe, if any."""
    if upstream.ejections and endpoint.ejection is None and cause not in CONNECT_CAUSES:
        upstream.outliers.note_failing_client(exchange.client_address, now)
    timeout_s = exchange.response_timeout or upstream.policy.timeouts.response_header
    return upstream.outliers.record_failure(
        upstream, endpoint, cause, started, now, is_pinned=affinity is not Affinity.NONE, timeout_s=timeout_s
    )


def _is_call_with_deadline(head: RequestHead) -> bool:
    """Whether a request could be a long poll, as any gRPC call can, but expects a response in time."""
    return client_timeout(head.fields.forwarded) != NEVER and is_long_poll(head)
