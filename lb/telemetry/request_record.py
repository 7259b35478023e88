"""The record of a completed request, for the access log and for later queries."""

from typing import Final, Literal

from lb.telemetry.request_timing import DELAY_MIN_S, Delays

RECORD_FIELDS: Final = (
    "backend_key", "body_out", "bytes_in", "bytes_out", "cache", "client_address", "connect_s",
    "end", "ended", "first_byte_s", "host", "listener_name", "method", "minor", "raw_headers", "plugin",
    "request_id", "response_headers", "reused", "route_name", "scheme", "seconds", "site_name",
    "status", "target", "tries", "upstream_name", "delays", "user", "tls_version", "backend_error",
    "failover", "grpc_status", "has_failed",
)  # fmt: skip
TCP_VERSION: Final = 4  # The `minor` of a TCP connection, which follows those of the HTTP versions.

# The values of `Record.end` and `Record.cache`, for docs/reference/access-log.md. A test compares
# them with the values that the proxy uses.
OUTCOME_DESCRIPTIONS: Final = {
    "ok": (
        "The response was sent in full, whatever its status. It came from a backend, the cache, a "
        "static file, a plugin or a route's `respond` setting. For a TCP connection, both sides closed "
        "normally."
    ),
    "client_closed": (
        "The client disconnected before the response was complete. The status is 499 if the "
        "response had not started."
    ),
    "client_timeout": (
        "The client stalled for longer than `timeouts.header` or `timeouts.stall` (408). This outcome also"
        " appears if the backend aborted the request because a deadline set by the client expired, as in"
        " gRPC."
    ),
    "client_slow": "The request body arrived more slowly than `limits.body_rate_min` (408).",
    "client_limited": "The client exceeded `connections_per_client` (429).",
    "client_error": (
        "The request was malformed or not supported (usually 400), or it was caught in a proxy loop (508)."
    ),
    "too_large": "The request body, request line or headers exceeded a size limit (413, 414 or 431).",
    "no_route": (
        "No route matches the request (404), the method is not allowed (405), or the request is for a TLS"
        " passthrough host but arrived on a connection that Accord decrypts (421)."
    ),
    "denied": (
        "Access was denied (usually 401 or 403). The cause is a blocked client, an `allow` list, a missing"
        " client certificate, a site's `deny` list, a plugin, or an unreadable static file. Status 444 means"
        " that Accord closed the connection without a response."
    ),
    "rate_limited": "A rate limit rejected the request (429).",
    "no_backend": "The upstream has no usable backend (503).",
    "maintenance": "The site is in maintenance mode (503).",
    "queue_timeout": (
        "The request timed out in the upstream's queue (503). Either all backends were at"
        " `limits.requests_per_backend`, or `limits.wait_for_backend` is set and no backend became"
        " available."
    ),
    "resource_limited": (
        "The instance ran out of a resource, such as connections, file descriptors, local ports "
        "or memory, or the upstream's queue was full (503)."
    ),
    "overloaded": "The worker was overloaded and rejected the request (load shedding, 503).",
    "backend_refused": "The connection to the backend failed (502).",
    "backend_connect_timeout": "Connecting to the backend timed out (504).",
    "backend_dns": "DNS did not confirm a container's address, so Accord opened no connection to it (503).",
    "backend_tls": "The TLS handshake with the backend failed (502).",
    "backend_reset": "The backend reset the connection before its response was complete (502).",
    "backend_closed": "The backend closed the connection before its response was complete (502).",
    "backend_reset_stream": "An HTTP/2 backend reset the request's stream (502).",
    "backend_unprocessed": "An HTTP/2 backend reported that it did not process the request.",
    "backend_timeout": (
        "The backend exceeded `timeouts.response_header`, `timeouts.stall`, or the route's "
        "`response_timeout` or `timeout` (504)."
    ),
    "backend_bad_response": "The backend's response was not valid HTTP (502). See `backend_error`.",
    "backend_stale": (
        "Only in `tries`: the backend closed an idle keep-alive connection instead of responding. "
        "If the request is not retried, its outcome is `backend_reset`."
    ),
    "backend_status": (
        "Only in `tries`: the backend returned a status to which `retries.statuses` or "
        "`retries.failing_backend` applies, so the "
        "request was retried."
    ),
    "tunnel_idle": (
        "A tunnel, such as a WebSocket or a TCP connection, was idle for `timeouts.tunnel`, or the client of"
        " a TCP connection stayed idle after the backend had closed."
    ),
    "websocket_age": "Accord closed a WebSocket that had reached `websocket_age_max`.",
    "stream_age": "Accord ended a TCP connection or a gRPC call that had reached `stream_age_max`.",
    "shutdown": (
        "Accord aborted the request because the instance was shutting down, or because the "
        "backend was being drained or removed (503)."
    ),
    "primary_changed": (
        "Accord reset a TCP connection because its backend is no longer the upstream's `primary`. With"
        ' `without_quorum = "stop"`, this outcome also appears when the instance loses its quorum.'
    ),
    "backend_unhealthy": (
        "Accord reset a TCP connection because its backend became unhealthy and `health.close` is set, or"
        " ended a stream because of `health.close_streams`."
    ),
    "plugin_error": "A plugin failed while handling the request (500).",
    "internal_error": (
        "Accord could not complete the request, for example because it could not read a file (500 or 503)."
    ),
}
CacheResult = Literal["hit", "collapsed", "revalidated", "stale", "miss", "pass"]
CACHE_DESCRIPTIONS: Final = {
    "hit": "The response was served from the cache.",
    "collapsed": (
        "The request waited for a concurrent request with the same cache key, and shared its response."
    ),
    "revalidated": (
        "The cached response had expired, and the backend confirmed with a 304 that it is still valid."
    ),
    "stale": (
        "An expired response was served, because it was being refreshed or because the backend failed."
    ),
    "miss": "The cache had no usable response, so the request was sent to a backend.",
    "pass": "The request or its response was not cacheable.",
}


class Record:
    """One request. An exchange is its own record, so logging costs the data path one `append`."""

    __slots__ = RECORD_FIELDS

    ended: float  # Unix time, in seconds
    seconds: float  # duration
    end: str  # the access log's `outcome`
    has_failed: bool  # whether it counts in `lb_failures_total`
    # The request and its client.
    request_id: bytes
    client_address: str
    user: bytes  # the name that a plugin has verified, in UTF-8, or b""
    scheme: bytes  # http or https
    tls_version: str  # "" without TLS
    method: bytes
    host: bytes
    target: bytes
    minor: int  # the HTTP version, as an index into VERSIONS
    raw_headers: bytes  # the raw request line and headers, or b""
    bytes_in: int
    # Routing.
    listener_name: str
    site_name: str  # "" if the route belongs to no site
    route_name: str
    upstream_name: str
    failover: str  # the later tier that took the request in place of that upstream, or ""
    backend_key: str
    # For each attempt: backend, seconds, outcome, and endpoint if it differs from the backend.
    tries: list[tuple[str, float, str, str]]
    backend_error: str  # why the last failed attempt failed, or ""
    reused: bool  # whether an existing backend connection was used
    connect_s: float | None
    first_byte_s: float | None
    delays: Delays | None
    # The response.
    status: int
    grpc_status: int  # 0 unless a gRPC call has failed
    response_headers: bytes  # the header lines, each after a line break, if the log needs them
    plugin: str  # the plugin that produced the response, if any
    cache: Literal[CacheResult, ""]  # "" if the cache has no result for the request
    bytes_out: int
    body_out: int  # the body's part of `bytes_out`

    def copy(self) -> Record:
        """Return a shallow copy that the caller may modify."""
        return self._copy_into(Record())

    def _copy_into(self, record: Record) -> Record:
        for name in RECORD_FIELDS:
            setattr(record, name, getattr(self, name))
        return record


def delays_of(record: Record) -> Delays:
    """Return the delays of a request, and create them at its first delay."""
    if record.delays is None:
        record.delays = Delays()
    return record.delays


def note_body_wait(record: Record, started: float, now: float) -> None:
    """Record that Accord has waited for the request body until `now`. Both times are monotonic."""
    failed_s = sum((each[1] for each in record.tries if each[2].startswith("backend_")), 0.0)
    seconds = now - started - failed_s - (record.connect_s or 0.0)
    if seconds >= DELAY_MIN_S and record.first_byte_s is None:
        delays = delays_of(record)
        delays.unblock(now)
        delays.add_body_wait(seconds)
        delays.body_ended_at = now


class TcpRecord(Record):
    """One relayed TCP connection. `host` is its server name (SNI), and it has no target."""

    __slots__ = ("closed_by",)

    def __init__(self, request_id: bytes, client: str, listener: str, route: str, upstream: str) -> None:
        self.request_id, self.client_address = request_id, client
        self.listener_name, self.route_name, self.upstream_name = listener, route, upstream
        self.method, self.scheme, self.minor = b"TCP", b"tcp", TCP_VERSION
        self.host = self.target = self.raw_headers = self.response_headers = self.user = b""
        self.site_name = self.backend_key = self.plugin = self.cache = self.end = self.tls_version = ""
        self.status = self.grpc_status = self.bytes_in = self.bytes_out = self.body_out = 0
        self.ended = self.seconds = 0.0
        self.connect_s = self.first_byte_s = None
        self.delays = None
        self.tries = []
        self.backend_error = self.failover = ""
        self.reused = self.has_failed = False
        self.closed_by = ""  # The side that closed first: `client`, `backend` or `proxy`.

    def copy(self) -> Record:
        record = TcpRecord(b"", "", "", "", "")
        record.closed_by = self.closed_by
        return self._copy_into(record)
