"""
Requests that a plugin sends to an upstream of the config, instead of to a URL.

The worker treats them like any other request to that upstream, so load balancing, health checks,
retries, limits and TLS settings all apply. They never follow the upstream's `failover`, have no body,
and do not appear in the access log.
"""

# Compiled: it runs for plugins' requests.

from collections.abc import Callable
from typing import Protocol

from lb.http.client_info import ClientInfo
from lb.http.message import RequestHead

Fields = list[tuple[str, str]]  # Header names and values, in Latin-1.


class Subrequest:
    """
    A request for an upstream. This is not a dataclass, whose constructor would be interpreted.

    Attributes:
        listener: The listener whose metrics the request belongs to.
        host: The Host header, unless the upstream's `host_header` replaces it.
        headers: The headers other than those that every proxied request gets from `client`.
        via: The first entry of the Via header.
        original: The client's request, from which `hash_by` takes its key.
        body_max: The number of bytes of the response body after which the request is abandoned.
    """

    def __init__(  # noqa: PLR0913
        self,
        *,
        upstream: str,
        listener: str,
        method: str,
        target: str,
        host: str,
        headers: Fields,
        via: str,
        client: ClientInfo,
        request_id: str,
        original: RequestHead,
        body_max: int,
    ) -> None:
        self.upstream = upstream
        self.listener = listener
        self.method = method
        self.target = target
        self.host = host
        self.headers = headers
        self.via = via
        self.client = client
        self.request_id = request_id
        self.original = original
        self.body_max = body_max


class SubrequestResult:
    """
    The response to a `Subrequest`, or the reason why there is none.

    Attributes:
        status: The status code, or 0 if no response has arrived.
        body: The body, or None if it is incomplete or too large.
        detail: A description of the failure.
    """

    def __init__(self, status: int, headers: Fields, body: bytes | None, detail: str) -> None:
        self.status = status
        self.headers = headers
        self.body = body
        self.detail = detail


class Call(Protocol):
    """A request in progress. It has no timeout of its own. Neither method has an effect after its end."""

    def time_out(self, reason: str) -> None:
        """End the request now, and report its failure with this reason."""
        ...

    def cancel(self) -> None:
        """End the request now, and report nothing."""
        ...


ResultCallback = Callable[[SubrequestResult], None]
SendSubrequest = Callable[[Subrequest, ResultCallback], "Call | None"]
"""
Sends a request, and calls back once with its result, unless the request is cancelled.

If the request fails at once, the callback comes before the function returns, perhaps with None.
"""


def fail_subrequest(_request: Subrequest, on_result: ResultCallback) -> None:
    """The `SendSubrequest` of a test or a dry run."""
    on_result(SubrequestResult(0, [], None, "upstreams exist only in a worker"))
