"""
Local origins: sources of responses inside the proxy, such as static files and the cache.

After `Exchange.serve_locally`, a local origin is used through the same interface as a backend. Its
responses therefore get the same plugins, backpressure and client protocols. It has no endpoint, so
outlier detection and retries do not apply.
"""

from __future__ import annotations

from lb.http1.framing import BytesLike
from lb.proxy.backends.connection import BackendExchange, BackendStream
from lb.proxy.bodies.request_body import RequestBody


class LocalOrigin(BackendStream):
    """
    Base class for an object that produces the response to a request locally.

    `send_request` must call `on_response_head`, then `on_response_data` for any further body data,
    and finally `on_response_end`, either immediately or later. Between `pause_reading` and
    `resume_reading`, it may deliver at most one more piece of the body. `close` is called if the
    request ends early. An origin reports its own failures with `end_early`.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self.write_paused = False
        self.reuse_delay_s = 0.0

    def pause_reading(self) -> None:
        """Stop delivering the body, because the client is slow."""

    def resume_reading(self) -> None:
        """Resume delivering the body."""

    def release(self, exchange: BackendExchange, now: float) -> None:
        """Release resources after the whole response has been delivered."""

    def close(self) -> None:
        """Release resources without delivering the rest of the response."""

    # A local origin ignores the request body.

    def wait_time(self, now: float) -> float:
        return 0.0

    def send_body(self, payload: BytesLike, body: RequestBody) -> None: ...
    def send_tunnel_data(self, data: bytes) -> None: ...
    def suspend_response_timeout(self) -> None: ...
    def half_close(self) -> None: ...
    def ensure_dead_peer_detection(self) -> None: ...
