"""Runs a plugin's request to an upstream as an exchange without a client. See `lb.plugin.subrequests`."""

from functools import lru_cache
from time import monotonic
from typing import Final

from lb.http.headers import header_pairs
from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.fast_parser import parse_request
from lb.http1.framing import BodyReader, BytesLike, as_bytes
from lb.http1.parser import with_headers
from lb.model import Listener
from lb.plugin.subrequests import Call, ResultCallback, Subrequest, SubrequestResult
from lb.proxy.backends.attempts import Attempts
from lb.proxy.clients.null_client import BackgroundClient
from lb.proxy.exchanges.balancer_keys import balancer_key
from lb.proxy.exchanges.exchange import BackgroundExchange
from lb.proxy.interfaces.filters import ResponseFilter
from lb.proxy.serving.live_config import LiveConfig
from lb.proxy.worker_state import WorkerState

LISTENERS_CACHED_MAX: Final = 64
HEADS_CACHED_MAX: Final = 32  # There are few, because a client can choose a long host.
_FIXED_FIELDS_MAX: Final = 3  # Host, Via and Content-Length
_INCOMPLETE: Final = Reply(502, "backend_bad_response", "the body is incomplete or too large")


def start_subrequest(
    worker: WorkerState,
    config: LiveConfig,
    request: Subrequest,
    on_result: ResultCallback,
) -> Call | None:
    """Send a request, as `SendSubrequest` describes."""
    upstream = config.upstreams.get(request.upstream)
    if upstream is None:
        on_result(SubrequestResult(0, [], None, "a reload has removed the upstream"))
        return None
    head, now = _head_of(request), monotonic()
    client = BackgroundClient(_listener_named(request.listener), {})
    context = config.route_context(request.listener, None, request.upstream)
    exchange = _SubrequestExchange(worker, context, upstream, client, request.client, head, now)
    exchange.stay_in_upstream()
    exchange.claimed, exchange.request_id = (), request.request_id.encode()
    collector = _ResponseCollector(exchange, client, request.body_max, on_result)
    exchange.set_filters(collector)
    original = request.original
    exchange.dispatch(balancer_key(upstream, request.client, original.target, original.fields), None, (), now)
    return collector


@lru_cache(maxsize=LISTENERS_CACHED_MAX)
def _listener_named(name: str) -> Listener:
    return Listener(name, ())


def _head_of(request: Subrequest) -> RequestHead:
    head = _fixed_head(request.method, request.target, request.host, request.via)
    # The parser would remove headers such as X-Forwarded-Uri, which clients must not send.
    pieces: list[str] = []
    has_authorization = False
    for name, value in request.headers:
        pieces += ["\r\n", name, ": ", value]
        has_authorization = has_authorization or name.lower() == "authorization"
    return with_headers(head, "".join(pieces).encode("latin-1"), same_authorization=not has_authorization)


@lru_cache(maxsize=HEADS_CACHED_MAX)
def _fixed_head(method: str, target: str, host: str, via: str) -> RequestHead:
    """Return the part that many requests have in common. The caller must not change it."""
    length = "Content-Length: 0\r\n" if method in ("POST", "PUT", "PATCH") else ""
    raw = f"{method} {target} HTTP/1.1\r\nHost: {host}\r\nVia: {via}\r\n{length}\r\n".encode("latin-1")
    return parse_request(raw, None, len(raw), _FIXED_FIELDS_MAX)


class _SubrequestExchange(BackgroundExchange):
    """The exchange of a plugin's request."""

    __slots__ = ()

    def stay_in_upstream(self) -> None:
        """Ignore `failover`. The response decides about access, and a sorry page would admit everyone."""
        self._attempts = Attempts(self.started)


class _ResponseCollector(ResponseFilter):
    """Collects the response in memory, and reports it when the exchange ends."""

    def __init__(
        self, exchange: BackgroundExchange, client: BackgroundClient, body_max: int, on_result: ResultCallback
    ) -> None:
        self._exchange: BackgroundExchange | None = exchange
        self._client = client
        self._on_result: ResultCallback | None = on_result
        self._loop = exchange.worker.loop
        self._bytes_left = body_max
        self._head: ResponseHead | None = None
        self._pieces: list[bytes] = []
        self._is_complete = False
        self._reply = _INCOMPLETE

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        self._head = head
        self.next_filter.send_head(head, body, b"", now)  # From now on, a failure causes no retry.
        self.send_data(payload)

    def send_data(self, payload: BytesLike) -> None:
        if self._bytes_left < 0:
            return
        self._bytes_left -= len(payload)
        if self._bytes_left < 0:
            self._loop.call_soon(self._abandon)  # The backend connection is still reading.
        else:
            self._pieces.append(as_bytes(payload))

    def send_end(self, now: float) -> None:
        self._is_complete = self._bytes_left >= 0
        self.next_filter.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        self._reply = reply
        self.next_filter.send_reply(reply)

    def close(self) -> None:
        exchange, self._exchange = self._exchange, None
        on_result, self._on_result = self._on_result, None
        if exchange is None:
            return
        if self._client.pinned is not None:  # No later request may use a connection with this user's login.
            self._client.pinned.close()
        if on_result is not None:
            on_result(self._build_result())

    def _build_result(self) -> SubrequestResult:
        head, reply = self._head, self._reply
        if head is None:
            return SubrequestResult(0, [], None, reply.detail or reply.outcome)
        headers = header_pairs(head.fields.forwarded)
        if self._is_complete:
            return SubrequestResult(head.status, headers, b"".join(self._pieces), "")
        return SubrequestResult(head.status, headers, None, reply.detail)

    def time_out(self, reason: str) -> None:
        exchange = self._exchange
        if exchange is not None:
            # The service is not to blame after time in the upstream's queue, which a client can cause.
            has_waited = exchange.delays is not None and exchange.delays.queued_at > 0
            outcome = "queue_timeout" if has_waited else "backend_timeout"
            exchange.end_early(Reply(504, outcome, reason), timed_out=not has_waited)

    def cancel(self) -> None:
        self._on_result = None
        self._abandon()

    def _abandon(self) -> None:
        if self._exchange is not None:
            self._exchange.on_client_disconnect()
