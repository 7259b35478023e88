"""
Local origins: sources of responses inside the proxy, such as static files and the cache.

After `Exchange.serve_locally`, a local origin is used through the same interface as a backend. Its
responses therefore get the same plugins, backpressure and client protocols. It has no endpoint, so
outlier detection and retries do not apply.
"""

from abc import abstractmethod

from lb.http.message import RequestHead
from lb.http1.framing import BytesLike
from lb.proxy.interfaces.backend import BackendExchange, ResponseSource
from lb.proxy.interfaces.request_body import RequestBody


class LocalOrigin(ResponseSource):
    """
    Base class for an object that produces the response to a request locally.

    `serve` must call `on_response_head`, then `on_response_data` for any further body data,
    and finally `on_response_end`, either immediately or later. Between `pause_reading` and
    `resume_reading`, it may deliver at most one more piece of the body. `close` is called if the
    request ends early. An origin reports its own failures with `end_early`.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.write_paused = False
        self.reuse_delay_s = 0.0

    @abstractmethod
    def serve(self, exchange: BackendExchange, head: RequestHead, now: float) -> None:
        """Start the response to `head`, which is the request as a backend would get it."""

    def pause_reading(self) -> None:
        """Stop delivering the body, because the client is slow."""

    def resume_reading(self) -> None:
        """Resume delivering the body."""

    def close(self) -> None:
        """Release resources without delivering the rest of the response."""

    # A local origin ignores the request body.

    def wait_time(self, now: float) -> float:
        return 0.0

    def send_body(self, payload: BytesLike, body: RequestBody) -> None: ...
