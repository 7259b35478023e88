"""
The life cycle of one proxied request and its response.

An `Exchange` moves through these states:

    CONNECTING  An endpoint is selected and connected to; the request body is held.
    SENT        The request headers have been sent; the response is awaited.
    RESPONDING  The response headers have been sent to the client; the body follows.
    ANSWERING   Instead of RESPONDING: plugins are processing a local reply.
    DONE        The request is counted and logged; connections are released or closed.

Before an endpoint is selected, a chunked request body may be buffered so that it can be forwarded
with Content-Length. A failed attempt returns from CONNECTING or SENT to CONNECTING if the retry
policy (`lb.balance.retry`) allows it. Otherwise the client gets a local reply, which is a response
that the proxy generates itself. Methods are in the order in which a request reaches them, and most
are documented in `RunningExchange`.

The client and backend connections handle the wire format. Components that inspect or buffer a
response form a filter chain (`bodies/stages.py`). Backend events enter its first stage, and the
last stage calls `send_head`, `send_data` and `send_end`.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.attribution import LOWEST_STATUS, Blame, whose
from lb.balance.missed_deadlines import is_missed
from lb.balance.outlier import STATUS
from lb.balance.retry import (
    ANSWERS,
    ERROR_KINDS,
    REPLAY_BYTES_MAX,
    SAME_BACKEND_DELAY_S,
    Failure,
    TryAgain,
    judge,
)
from lb.errors import OurError
from lb.http.client_info import ClientInfo
from lb.http.conditional import is_of_another, wanting_all
from lb.http.error_pages import on_page
from lb.http.local_reply import NO_BACKEND, Reply, body_of, ends_events, has_body
from lb.http.long_lived import may_be_late
from lb.http.message import RequestHead, ResponseHead, field_values
from lb.http1.client_timeout import client_timeout
from lb.http1.forwarding import (
    IDEMPOTENT,
    WITHOUT_CONTENT,
    host_for,
    request_block,
    request_trailers,
)
from lb.http1.framing import BodyReader, Octets
from lb.http1.parser import counted, status_of_call, with_fields
from lb.http2.grpc import converses
from lb.http2.translate import with_underscored
from lb.model import site_in
from lb.net.tls import HTTP2
from lb.proxy.access_log import FLUSH_LINES
from lb.proxy.backends.connection import ANY, Backend, Opening
from lb.proxy.backends.idle_estimator import REST_S
from lb.proxy.backends.pinned import Logins
from lb.proxy.bodies.buffer import BufferedResponse, buffered
from lb.proxy.bodies.request_body import RequestBody
from lb.proxy.bodies.tunnel import Tunnel
from lb.proxy.clients.client import Client
from lb.proxy.clients.null_client import GONE
from lb.proxy.exchange_interface import RunningExchange
from lb.proxy.recent_requests import FAILED_STATUS
from lb.proxy.route_context import RouteStats, WorkerState
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.model import Upstream
    from lb.proxy.backends.endpoint import LiveEndpoint
    from lb.proxy.backends.pool import Awaited
    from lb.proxy.backends.upstream import LiveUpstream, Waiting
    from lb.proxy.bodies.filters import ResponseStage
    from lb.proxy.plugins.hooks import PluginHooks

# How long one side must keep the other waiting to be blamed for its leaving. A client that
# disconnects after waiting this long counts as "abandoned" for the backend; a backend that closes
# after waiting this long for the request body is not penalised. Not Final: tests patch it.
ABANDONED_S = 3.0


class Step(Enum):
    """The state of an `Exchange`. The module docstring describes each state."""

    CONNECTING = 1
    SENT = 2
    RESPONDING = 3
    ANSWERING = 4
    DONE = 5


# Aliases avoid the cost of looking up an Enum member on the hot path.
_CONNECTING: Final = Step.CONNECTING
_SENT: Final = Step.SENT
_RESPONDING: Final = Step.RESPONDING
_ANSWERING: Final = Step.ANSWERING
_DONE: Final = Step.DONE
_SWITCHED: Final = 101
_NOBODY: Final = Blame.NOBODY
_WELL: Final = Blame.WELL


class Exchange(RunningExchange):
    """
    Proxies one request to a backend, relays the response, and records the outcome.

    The object is retained as its own access log record, so it drops its references to connections
    and buffers when it finishes.
    """

    # Set by `start`.
    _upstream: LiveUpstream  # fixed for the rest of the request
    _preferred: LiveEndpoint | None
    _key: bytes  # hash key, for hash load balancing
    _tried: Sequence[LiveEndpoint]
    verdict: int  # HTTP status, or its equivalent for a gRPC status: see `ResponseHead`

    __slots__ = (
        "_backend",
        "_body",
        "_client",
        "_connecting",
        "_counted",
        "_endpoint",
        "_invited",
        "_key",
        "_outgoing",
        "_preferred",
        "_retrying",
        "_route",
        "_step",
        "_tried",
        "_try_started",
        "_upstream",
        "_waiting",
        "_written",
        "deadline",
        "endpoint_name",
        "hooks",
        "inlet",
        "upstream",
        "verdict",
    )  # fmt: skip
    __deletable__ = ("_outgoing", "_route", "_upstream")  # For mypyc.

    def __init__(
        self,
        worker: WorkerState,
        route: RouteStats,
        upstream: LiveUpstream | None,
        client: Client,
        client_info: ClientInfo,
        head: RequestHead,
        started: float,
    ) -> None:
        fields = head.fields
        self.method = head.method
        self.target = head.target
        self.minor = head.minor
        self.host = fields.host or b""
        self.head = head
        self.client_info = client_info
        self.client_address = client_info.address
        self.scheme = client_info.proto
        self.request_id = client_info.request_id or worker.next_request_id()
        self.listener_name = client.listener.name
        self.route_name = route.name
        self.upstream_name = route.upstream
        self.upstream = upstream
        asks = fields.upgrade and fields.upgrade in route.upgrade and head.minor
        self.upgrade = fields.upgrade if asks else b""
        self.hooks: PluginHooks | None = None
        self.inlet: ResponseStage | None = None  # first recipient of data from the client
        self.stages = ()
        self.worker = worker
        self._route = route
        self._client = client
        self._outgoing = head  # the request headers to forward
        sends = fields.chunked or fields.length > 0
        self._body = RequestBody(fields, worker) if sends else None
        self._step = _CONNECTING
        self._counted = False  # included in `LiveUpstream.active`
        self._invited = False  # 100 Continue has been sent
        self.left = False
        self.deadline = NEVER
        # State across attempts.
        self.tries = []
        self._retrying = False
        # State of the current attempt.
        self._endpoint: LiveEndpoint | None = None
        self._waiting: Waiting | None = None
        self._connecting: Awaited | None = None
        self._backend: Backend | None = None
        self._written = False
        self.reused = False
        self.started = self._try_started = started
        self.status = 0
        self.bytes_in = 0
        self.bytes_out = 0
        self.body_out = 0
        self.backend_key = self.endpoint_name = ""
        self.connect_s = None
        self.first_byte_s = None
        self.cache = ""

    # 1. Entry points: `look` and `start`, `serve` for a local origin, `answer` for a local reply.

    def look(
        self,
        key: bytes,
        preferred: LiveEndpoint | None = None,
        barred: Sequence[LiveEndpoint] = (),
        now: float = 0.0,
    ) -> None:
        """Try the route's static files, then its cache, and otherwise call `start`."""
        if not self._route.looks:
            self.start(key, preferred, barred, now)
            return
        self._key = key
        self._preferred = preferred
        self.barred = barred
        if self._route.timeout:
            self.deadline = self.started + self._route.timeout
            self.worker.deadlines.watch(self)
        files = self._route.files
        if files is None or not files(self, self._outgoing.target):
            self.look_again(now or self.started)

    def look_again(self, now: float) -> None:
        self._backend = None
        self._step = _CONNECTING
        cache = self._route.cache
        if cache is None or not cache(self, now):
            self.start(self._key, self._preferred, self.barred, now)

    def start(
        self,
        key: bytes,
        preferred: LiveEndpoint | None = None,
        barred: Sequence[LiveEndpoint] = (),
        now: float = 0.0,
    ) -> None:
        """
        Begin to proxy the request to the upstream.

        Args:
            key: The hash key, for hash load balancing.
            preferred: The endpoint to use for the first attempt.
            barred: Endpoints that must not receive the request.
            now: Monotonic time, or 0 for the request's arrival time. Pass it if the request has
                been delayed, so that the delay is not attributed to a backend.
        """
        assert self.upstream is not None, "internal error: the route has no upstream"
        upstream = self._upstream = self.upstream
        upstream.active += 1
        self._counted = True
        self._key = key
        self._preferred = preferred
        self.barred = self._tried = barred
        if self._route.timeout:
            self.deadline = self.started + self._route.timeout
            self.worker.deadlines.watch(self)
        limits = upstream.policy.buffer
        if limits is not None and limits.response:
            self.arrange(*self.stages, BufferedResponse(self, self._client, limits))
        if self._body is None:
            self._pick(now or self.started)
        else:
            self._start_with_body(self._body, now or self.started)

    def serve(self, origin: Backend) -> None:
        if self._body is not None:
            self._body.gathering = False
        self._backend = origin
        self._step = _SENT
        origin.begin(self, self._outgoing, b"", b"", None, monotonic())

    def _start_with_body(self, body: RequestBody, now: float) -> None:
        limit, fields = self._route.body_max, self._outgoing.fields
        if limit is not None and fields.length > limit:
            self._refuse_body(limit)
            return
        if self._upstream.policy.protocol == HTTP2:
            body.gathering = False  # HTTP/2 needs no length, and gRPC may stream both ways.
        if self._upstream.policy.buffer is not None:
            body = self._body = buffered(self, body, self._outgoing, self._upstream.policy.buffer)
        if body.gathering and not body.whole and fields.expects_continue and self.head.minor:
            self._invite()  # A buffered request is forwarded without Expect.
        if not body.gathering:
            if self.inlet is None and not fields.chunked:  # Otherwise early data could end it.
                self._client.give_early()
            self._pick(now)
        elif body.is_gathered(self.started):
            self._send_gathered(body)
        else:
            self._client.release()  # Reading may have been paused for an async plugin hook.
            if not body.until_whole:
                self._client.await_silence()

    # 2. The request body, which may arrive in any later state.

    def request_data(self, payload: Octets, *, whole: bool) -> None:
        self.bytes_in += len(payload)
        if self.inlet is None:
            self.forward_request_data(payload, whole=whole)
        else:
            data = payload if isinstance(payload, bytes) else bytes(payload)
            self.inlet.request_data(data, whole=whole)

    def forward_request_data(self, payload: Octets, *, whole: bool) -> None:
        """Forward request body data, or buffer it until a backend connection is available."""
        body, limit = self._body, self._route.body_max
        assert body is not None, "internal error: unexpected request body"
        if limit is not None and self.bytes_in > limit:
            self._refuse_body(limit)
            return
        body.add(payload, whole=whole)
        if whole and self._outgoing.fields.trailer and (trailers := self._client.trailers):
            body.trailers = request_trailers(trailers, self.claimed)
        if body.gathering:
            if self._counted and body.is_gathered(self.started):
                self._send_gathered(body)
        elif self._backend is not None:
            body.send_on(payload, self._backend)
        elif body.is_much:
            self._client.hold()  # Pause reading until a backend is connected.
        if whole and self.tunnels:
            self._open_tunnel()

    def bare_backend(self) -> asyncio.Transport | None:
        backend, body = self._backend, self._body
        if backend is None or self.inlet is not None or body is None or body.until_whole:
            return None
        if self.tunnels:  # The tunnel opens once the request body is complete.
            return None
        return None if self._endpoint is None or self.repeatable else backend.bare_transport()

    def request_passed(self, octets: int, untaken: bytes, *, whole: bool) -> None:
        body, backend = self._body, self._backend
        assert body is not None, "internal error: unexpected request body"
        assert backend is not None, "internal error: the request has no backend connection"
        self.bytes_in += octets
        body.passed(octets, whole=whole)
        backend.send(untaken, body)

    def client_silent(self) -> None:
        body = self._body
        if body is None or not body.gathering:
            if not self.bytes_in:
                self._invite()
        elif self._invited and not self.bytes_in and not body.is_gathered(self.started):
            self._client.await_silence()  # The client has just been sent 100 Continue.
        else:
            self._send_gathered(body)

    def _send_gathered(self, body: RequestBody) -> None:
        body.gathering = False
        length = body.size if body.whole else self._outgoing.fields.length
        self._outgoing = counted(self._outgoing, length)
        self._pick(monotonic())

    def _invite(self) -> None:
        """Send 100 Continue, at most once and only before the final response."""
        if not self._invited and self._step in (_CONNECTING, _SENT):
            self._client.invite()  # Not counted in `bytes_out`, so a retry remains possible.
            self._body_is_due()

    def _body_is_due(self) -> None:
        self._invited = True
        self._client.invited()
        if self._backend is not None and not self.is_whole:
            self._backend.await_request()

    def _refuse_body(self, limit: int) -> None:
        self._client.met_limit("body_max")
        detail = f"the request body exceeds route.{self.route_name}.body_max ({limit} bytes)"
        self.end_early(Reply(413, "too_large", detail))

    @property
    def is_whole(self) -> bool:
        return self._body is None or self._body.whole

    @property
    def body_held(self) -> int:
        return 0 if self._body is None else self._body.held

    @property
    def body_unsent(self) -> int:
        return 0 if self._backend is None else self._backend.unsent

    @property
    def reads_ahead(self) -> bool:
        return self.worker.room > 0 and self._client.reads_ahead

    def hold_request(self) -> None:
        if not self.is_whole or self.tunnels:
            self._client.hold()

    def release_request(self) -> None:
        body, backend = self._body, self._backend
        if body is None or backend is None or body.go_on(backend):
            self._client.release()

    def buffer_moved(self) -> None:
        body = self._body
        if body is None or not body.gathering:
            if self._backend is not None:
                self.release_request()
        elif body.is_gathered(self.started):
            self._send_gathered(body)
        else:
            self._client.release()

    # 3. CONNECTING: select an endpoint and get a connection to it.

    def _pick(self, now: float) -> None:
        """Select the endpoint for the first attempt."""
        upstream, endpoint, logins = self._upstream, self._preferred, self._client.logins
        if logins is not None:
            own = logins.endpoint(upstream)
            if own is not None and own not in self.barred:  # A plugin may have excluded it.
                endpoint = own
        if upstream.trials and endpoint is None and not self.barred:
            safe = self.is_whole and self.repeatable
            endpoint = upstream.pick_trial(now, safe=safe)
        if endpoint is None:
            endpoint = upstream.pick(self.barred, self._key, now)
        if endpoint is None:
            self._wait(upstream, now)
        else:
            upstream.take(endpoint)
            self._use(endpoint, now)

    def _wait(self, upstream: LiveUpstream, now: float) -> None:
        """Queue the request if the endpoints are at their concurrency limit, or else return 503."""
        self._waiting = upstream.wait(self, self._key, now)
        if self._waiting is None:
            self.answer(NO_BACKEND)

    def admitted(self, endpoint: LiveEndpoint, now: float) -> None:
        self._leave_queue()
        self._use(endpoint, now)

    def queue_timed_out(self) -> None:
        self._leave_queue()
        self.answer(
            Reply(
                503,
                "queue_timeout",
                "timed out in the queue while waiting for an available backend",
            )
        )

    def _leave_queue(self) -> None:
        place, self._waiting = self._waiting, None
        if place is not None:
            self._upstream.leave_queue(place)

    def _use(self, endpoint: LiveEndpoint, now: float, *, fresh: bool = False) -> None:
        """Start an attempt on `endpoint`. If `fresh` is set, do not reuse an idle connection."""
        self._step = _CONNECTING
        self._endpoint = endpoint
        self.backend_key = endpoint.key
        self.endpoint_name = endpoint.name
        self._try_started = now
        pool, opening = endpoint.pool, ANY
        if pool.particular:
            opening = self._opening(endpoint)
        if not fresh:
            if pool.particular or now < pool.wary_until or self._client.logins is not None:
                connection = self._choose(endpoint, opening, now)
            else:
                connection = pool.take(now)
            if connection is not None:
                self.reused = True
                self._send(connection, now)
                return
        self.reused = False
        self._connecting = pool.connect(self, opening)
        if self._connecting is None:
            self._leave_endpoint(endpoint, "resource_limited", now, _NOBODY)
            self.answer(
                Reply(503, "resource_limited", "too many pending connections to the backend")
            )

    def _opening(self, endpoint: LiveEndpoint) -> Opening:
        """Return the PROXY header and SNI name that this request's connection must use."""
        pool, header, name = endpoint.pool, b"", ""
        if pool.send_proxy:
            header = self._client.proxy_header(pool.send_proxy, self.client_info.address)
        if pool.by_host:
            asked = self._outgoing.fields.host
            name = site_in(host_for(self._upstream.host_header, asked, endpoint.authority))
        return Opening(header, name)

    def _choose(self, endpoint: LiveEndpoint, opening: Opening, now: float) -> Backend | None:
        """Return a suitable idle connection, or None. This is the slow path of `Pool.take`."""
        pool, logins = endpoint.pool, self._client.logins
        if logins and (connection := logins.take(self._upstream, endpoint, opening, now)):
            return connection
        return pool.take_of(opening, now, calm=now < pool.wary_until and not self.repeatable)

    def connected(self, connection: Backend, seconds: float) -> None:
        self._connecting = None
        self.connect_s = seconds
        self.worker.meters.observe(self._route.connect_seconds, seconds)
        self._send(connection, monotonic())

    def connect_failed(self, failure: Failure, detail: str) -> None:
        self._connecting = None
        self.backend_failed(failure, detail)

    # 4. SENT: send the request and wait for the response.

    def _send(self, connection: Backend, now: float) -> None:
        upstream, endpoint = self._upstream, self._endpoint
        assert endpoint is not None, "internal error: no backend was selected"
        self._backend = connection
        self._step = _SENT
        self._written = True
        head, body = self._outgoing, self._body
        host = host_for(upstream.host_header, head.fields.host, endpoint.authority)
        via = self.worker.via
        if not upstream.plain:
            head, via = self._by_policy(upstream.policy, head, via)
        connection.begin(self, head, host, via, body, now)
        if self._client.clogged:
            self.pause_response()
        if body is not None and not body.last and not connection.clogged:
            self.release_request()
            if head.fields.expects_continue and head.minor:
                self._client.await_silence()  # Many backends never send 100 Continue.

    def _by_policy(
        self, policy: Upstream, head: RequestHead, via: bytes
    ) -> tuple[RequestHead, bytes]:
        """Return the headers and Via name after applying `underscores_in_headers` and `via`."""
        if policy.underscores_in_headers:
            head = with_underscored(head, self.claimed)
        return head, via if policy.via else b""

    @property
    def tunnel_s(self) -> float:
        return self._upstream.policy.timeouts.tunnel

    def brought_page(self) -> None:
        self._upstream.has_pages = True

    def interim(self, head: ResponseHead) -> None:
        invites = head.status == 100
        if invites and self._invited:
            return
        if self.head.minor:
            self.bytes_out += self._client.send_interim(head)
            if self._client.clogged:
                # `pause_response` lets a cache fetch continue, but 1xx responses must not pile up.
                self.pause_backend()
                for stage in self.stages:
                    stage.fetch_paused()
        if invites:
            self._body_is_due()

    # 5. RESPONDING: once the response headers are accepted, the request cannot be retried.

    def response_started(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        self.verdict = head.verdict
        if self.verdict != 200 and self._endpoint is not None and self._asks_again(head, now):
            return
        self.first_byte_s = now - self._try_started
        if self._body is not None:
            self._body.forget()
        if self.stages:
            self.stages[0].send_head(head, body, payload, now)
        else:
            self.send_head(head, body, payload, now)

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        self._step = _RESPONDING
        self.status = head.status
        self.bytes_out += self._client.send_head(self.head, head, body, payload)
        self.body_out = len(payload)
        if self._client.clogged:
            self.pause_response()

    def response_continued(self, payload: Octets) -> None:
        if self.stages:
            self.stages[0].send_data(payload)
        else:
            self.send_data(payload)

    def send_data(self, payload: Octets) -> None:
        self.bytes_out += self._client.send_data(payload)
        self.body_out += len(payload)

    def bare_client(self) -> asyncio.Transport | None:
        return None if self.stages else self._client.bare_transport()

    def response_passed(self, octets: int) -> None:
        self.bytes_out += octets
        self.body_out += octets

    def pause_response(self) -> None:
        if self.unanswered:  # The stages have no body yet; `send_head` pauses them.
            if self._route.cache is None:  # Else other clients may be waiting for this response.
                self.pause_backend()
        elif not any(stage.pause() for stage in reversed(self.stages)):
            self.pause_backend()

    def resume_response(self) -> None:
        if self.unanswered:
            resumed = self.hooks is not None and self.hooks.holds_response
        else:
            resumed = any(stage.resume() for stage in reversed(self.stages))
        if not resumed and not self._client.clogged:
            self.resume_backend()

    def pause_backend(self) -> None:
        if self._backend is not None:
            self._backend.pause_reading()

    def resume_backend(self) -> None:
        if self._backend is not None:
            self._backend.resume_reading()

    def trailed(self, trailers: bytes) -> None:
        for status in field_values(b"\r\n" + trailers, b"grpc-status"):
            self.verdict = status_of_call(status)

    def response_ended(self, now: float, *, reusable: bool) -> None:
        if self._step is _DONE:
            return  # A plugin failed on a response that a local origin served synchronously.
        endpoint = self._endpoint
        blame = _NOBODY if self.left else _WELL
        if endpoint is not None:
            if endpoint.in_a_row or self.verdict >= LOWEST_STATUS:
                blame = self._judge_response(endpoint, now)
            if now < self._upstream.missed.watching_until and self.verdict < 400:
                self._note_deadline_met(endpoint, now)
            reusable = reusable and self._leaves_clean(endpoint, now)
        self._drop_backend("ok", now, reusable, blame)
        if self.stages:
            self.stages[0].send_end(now)
        else:
            self.send_end(now)

    def _judge_response(self, endpoint: LiveEndpoint, now: float) -> Blame:
        """Classify the response status, and report it to outlier detection."""
        blame = whose(self.verdict)
        if self.verdict >= 500 and self._is_excused(endpoint, self.verdict, now):
            blame = _NOBODY
        self._upstream.judge(endpoint, blame, STATUS, now)
        return blame

    def _is_excused(self, endpoint: LiveEndpoint, end: Failure | int, now: float) -> bool:
        """Whether an attempt failed only because of the deadline that its client had set."""
        timeout = client_timeout(self.head.fields.kept)
        if not is_missed(end, now - self._try_started, timeout):
            return False
        path = self.target.partition(b"?")[0]
        return self._upstream.missed.excuses(endpoint.id, path, timeout, now, end=end)

    def _note_deadline_met(self, endpoint: LiveEndpoint, now: float) -> None:
        timeout = client_timeout(self.head.fields.kept)
        if timeout != NEVER:
            self._upstream.missed.met(endpoint.id, self.target.partition(b"?")[0], timeout, now)

    def _leaves_clean(self, endpoint: LiveEndpoint, now: float) -> bool:
        """Whether the connection can be reused without risk of leftover request body bytes."""
        if self.bytes_in:
            if self.method.upper() in WITHOUT_CONTENT:  # Many servers ignore the method's case.
                return False  # A backend that ignores the body would parse it as a request.
            if self.bytes_in > REPLAY_BYTES_MAX and self._backend is not None:
                # A backend that has not read the whole body closes the connection now or, if it is
                # busy, a little later. Delay reuse.
                self._backend.rests_for = REST_S
                if now < endpoint.pool.wary_until:
                    return False
        return self._body is None or self._body.last

    def send_end(self, now: float) -> None:
        self.bytes_out += self._client.send_end()
        self._finish("ok", now)

    def keep_alive(self) -> None:
        self._client.keep_alive()
        if self._backend is not None:
            self._backend.keep_alive()

    # Protocol upgrade: after a requested 101 response, bytes are tunnelled in both directions.

    def switched(self, head: ResponseHead, payload: bytes, now: float) -> None:
        assert self._backend is not None, "internal error: no response was received"
        self._step = _RESPONDING
        self.status = self.verdict = head.status
        self.first_byte_s = now - self._try_started
        self._backend.keep_alive()
        self.deadline = NEVER  # The tunnel has its own idle timeout.
        self.arrange(Tunnel(self, self._backend, now))
        if self.is_whole:  # Otherwise the request body must finish first (RFC 9110 7.8).
            self._open_tunnel()
        self.bytes_out += self._client.send_switch(head)
        if payload:
            self.response_continued(payload)

    def _open_tunnel(self) -> None:
        """Start passing the client's bytes to the tunnel."""
        self.inlet = self.stages[0]
        self._client.switch()

    @property
    def tunnels(self) -> bool:
        return self.status == _SWITCHED

    def client_ended(self) -> None:
        for stage in self.stages:
            stage.client_ended()

    def say_goodbye(self) -> None:
        for stage in self.stages:
            stage.say_goodbye()

    # Failed attempts: retry, or send a local reply.

    def backend_failed(self, failure: Failure, detail: str) -> None:
        if self.stages:
            self.stages[0].fail_try(failure, detail)
        else:
            self.fail_try(failure, detail)

    def fail_try(self, failure: Failure, detail: str) -> None:
        endpoint = self._endpoint
        assert endpoint is not None, "internal error: no backend was selected"
        now = monotonic()
        if self.left:  # The client's half-close caused this, so the backend is not at fault.
            self.status = self.status or 499
            self._drop_backend("client_closed", now, reusable=False, blame=_NOBODY)
            self._finish("client_closed", now, cut=True)
            return
        if self._is_excused(endpoint, failure, now):
            failure = Failure.DEADLINE
        blame = self._judge_failure(endpoint, failure, now)
        self._backend = None
        self._leave_endpoint(endpoint, failure.value, now, blame)
        end = "backend_reset" if failure is Failure.STALE else failure.value
        if self._step is _RESPONDING:
            self._finish(end, now, cut=True)
        elif not self._retry(failure, endpoint, now):
            self.answer(Reply(ANSWERS.get(failure, 502), end, detail))

    def _judge_failure(self, endpoint: LiveEndpoint, failure: Failure, now: float) -> Blame:
        """Decide who is at fault for a failure, and count it unless the backend is excused."""
        if failure is Failure.STATUS:  # A retriable status is counted as a response.
            return self._judge_response(endpoint, now)
        backend, dialogue = self._backend, converses(self.head.fields.kept)
        if failure is Failure.TLS:
            strange = endpoint.pool.by_host  # The client chose the SNI name, which may be bogus.
        else:
            strange = not dialogue and not self._upstream.has_pages
        stalled = not dialogue and backend is not None and backend.waited(now) < -ABANDONED_S
        kind = ERROR_KINDS.get(failure, "")
        parted = backend is not None and backend.has_parted
        blame = whose(failure, stalled=stalled, strange=strange, parted=parted)
        if blame is not _NOBODY:
            self.worker.view[endpoint.errors[kind]] += 1
            self._upstream.judge(endpoint, blame, kind, now)
        return blame

    def _retry(self, failure: Failure, endpoint: LiveEndpoint, now: float) -> bool:
        """Start or schedule a retry. Return False if the request cannot be retried."""
        upstream = self._upstream
        answer = self._judge(failure, [each[2] for each in self.tries], now)
        if answer is TryAgain.NO:
            return False
        if answer is TryAgain.YES and self._written and not self._retrying:
            self._retrying = True
            upstream.budget.take()
        tried = [*self._tried, endpoint]
        other = upstream.pick(tried, self._key, now)
        if other is None and failure is Failure.REFUSED:
            other = upstream.pick_ejected(tried)
        if other is None and answer is TryAgain.ELSEWHERE:
            return False
        if failure is not Failure.STALE:
            self._tried = tried  # A stale connection is no reason to avoid its backend.
        self.worker.view[endpoint.retries[ERROR_KINDS[failure]]] += 1
        self._written = False
        if other is not None or failure is Failure.STALE:
            upstream.take(other or endpoint)
            self._use(other or endpoint, now, fresh=failure is Failure.STALE)
        else:
            self._step = _CONNECTING
            delay = self.worker.rng.uniform(*SAME_BACKEND_DELAY_S)
            self.worker.loop.call_later(delay, self._try_again)
        return True

    def _judge(self, failure: Failure, ends: list[str], now: float) -> TryAgain:
        """Apply the retry policy and budget. `ends` holds the outcome of each attempt so far."""
        upstream = self._upstream
        retries = upstream.policy.retries
        answer = judge(
            failure,
            ends,
            retries.attempts,
            wrote=self._written,
            idempotent=retries.non_idempotent or self.method in IDEMPOTENT,
            replayable=self._body is None or self._body.replayable,
            begun=self.bytes_out > 0,
        )
        # The retry budget limits duplicated work, so it does not apply to unsent requests.
        if answer is TryAgain.YES and self._written and not self._retrying:
            return TryAgain.YES if upstream.budget.allows(upstream.active, now) else TryAgain.NO
        return answer

    def _try_again(self) -> None:
        """Retry after the backoff delay. Endpoints that were already tried are eligible again."""
        if self._step is not _CONNECTING or self._endpoint is not None:
            return
        upstream = self._upstream
        now = monotonic()
        endpoint = upstream.pick(self.barred, self._key, now)
        if endpoint is None:
            self._wait(upstream, now)
        else:
            upstream.take(endpoint)
            self._use(endpoint, now)

    def _asks_again(self, head: ResponseHead, now: float) -> bool:
        """
        Discard the response and retry if necessary. Return True if it was discarded.

        This applies to a status in `retries.statuses`, and to a 206 response that does not match
        the request's If-Range. The latter is retried as a request for the whole resource.
        """
        upstream, endpoint, backend = self._upstream, self._endpoint, self._backend
        assert endpoint is not None, "internal error: no response was received"
        assert backend is not None, "internal error: no response was received"
        outgoing = self._outgoing
        parts = self.verdict == 206 and is_of_another(outgoing.fields.kept, head.fields.kept)
        if not parts and self.verdict not in upstream.passed_over:
            return False
        ends = [*(each[2] for each in self.tries), Failure.STATUS.value]
        timeout = client_timeout(self.head.fields.kept)
        if (
            not self.is_whole
            or self.left  # Do not retry for a client that has left.
            or is_missed(self.verdict, now - self._try_started, timeout)
            or self._judge(Failure.STATUS, ends, now) is TryAgain.NO
        ):
            return False
        if parts:
            self._outgoing = with_fields(outgoing, wanting_all(outgoing.fields.kept))
        elif upstream.pick([*self._tried, endpoint], self._key, now) is None:
            return False
        backend.close()
        self.worker.view[endpoint.answers.slots[self.verdict // 100]] += 1
        self.fail_try(Failure.STATUS, "the backend returned a retryable status")
        return True

    @property
    def repeatable(self) -> bool:
        retries, body = self._upstream.policy.retries, self._body
        return (retries.non_idempotent or self.method in IDEMPOTENT) and (
            body is None
            or (
                body.stays and (body.whole or 0 <= self._outgoing.fields.length <= REPLAY_BYTES_MAX)
            )
        )

    # Early termination.

    def client_left(self) -> None:
        if self._backend is not None and not self.left:
            self._count_abandoned(monotonic())
            self.left = True
            self._backend.end_writing()

    def client_lost(self, end: str = "client_closed") -> None:
        if self._step is _DONE:
            return
        if not self.status:
            self.status = 499
        now = monotonic()
        if not self.left:
            self._count_abandoned(now)
        self._drop_backend(end, now, reusable=False, blame=_NOBODY)
        self._finish(end, now)

    def _count_abandoned(self, now: float) -> None:
        """Count an "abandoned" error if the client left after a long wait for the backend."""
        if self._waited(now) > ABANDONED_S and self._endpoint is not None:
            self.worker.view[self._endpoint.errors["abandoned"]] += 1

    def _waited(self, now: float) -> float:
        """Return the seconds spent waiting for the backend, or 0 if the wait is not its fault."""
        if self._endpoint is None or not self.unanswered or may_be_late(self.head):
            return 0.0  # Long polls and streams routinely end when the client leaves or times out.
        if self._client.clogged:
            return 0.0  # The response may be there already: we are not reading it.
        return now - self._try_started if self._backend is None else self._backend.waited(now)

    def client_stalled(self, end: str, detail: str) -> None:
        self.end_early(Reply(408, end, detail))

    def malformed(self, detail: str) -> None:
        self.end_early(Reply(400, "client_error", detail))

    def on_deadline(self, now: float) -> None:
        """Handle expiry of the route's `timeout`, which covers the whole request."""
        self.deadline = NEVER
        if self._step is _DONE:  # Another timeout in the same tick has already ended the request.
            return
        # Blame the backend only if it used at least half of the timeout itself.
        late = self._waited(now) >= self._route.timeout / 2
        detail = f"route.{self.route_name}.timeout expired"
        self.end_early(Reply(504, "backend_timeout", detail), late=late)

    def uses(self, endpoints: Container[LiveEndpoint]) -> bool:
        return self._endpoint in endpoints

    def ask_to_end(self) -> None:
        self._client.end_after_this()

    def overdue(self) -> None:
        self.end_early(Reply(503, "shutdown", "the upstream's drain.force expired"))

    def watches_in_vain(self) -> None:
        self.end_early(Reply(503, "shutdown", "the backend is not accepting new requests"))

    def end_early(self, reply: Reply, *, late: bool = False) -> None:
        if self._step is _DONE:
            return
        now = monotonic()
        begun = self._step is _RESPONDING  # A 1xx response does not count.
        self.say_goodbye()
        blame = _NOBODY
        if late and self._endpoint is not None:
            blame = self._judge_failure(self._endpoint, Failure.TIMEOUT, now)
        self._drop_backend(reply.outcome, now, reusable=False, blame=blame)
        if begun:
            self._finish(reply.outcome, now, cut=not self.tunnels)
        else:
            self._client.end_after_this()
            self.answer(reply)

    def answer(self, reply: Reply) -> None:
        page = self.worker.error_pages.get((self.listener_name, reply.status))
        if page is not None and reply.body is None:
            reply = on_page(reply, page, self.request_id.decode("latin-1"), self.upstream_name)
        if not self.stages:
            self.send_reply(reply)
            return
        self._step = _ANSWERING
        self._leave_queue()  # The request must no longer reach a backend.
        if self._body is not None:
            self._body.gathering = False
        self.stages[0].send_reply(reply)

    def send_reply(self, reply: Reply) -> None:
        self.status = reply.status
        if ends_events(reply, self.head):
            self._finish(reply.outcome, monotonic(), cut=True)
            return
        self.bytes_out += self._client.send_reply(reply, self.method)
        self.body_out = len(body_of(reply)) if has_body(reply, self.method) else 0
        self._finish(reply.outcome, monotonic())

    # 6. DONE: release resources, update metrics, and log.

    def _drop_backend(self, end: str, now: float, reusable: bool, blame: Blame) -> None:
        """Release the backend connection to its pool or close it, and end the current attempt."""
        connecting, self._connecting = self._connecting, None
        if connecting is not None:
            connecting.exchange = None
        backend, self._backend = self._backend, None
        if backend is not None:
            if reusable:
                backend.release(self, now)
            else:
                backend.close()
        endpoint = self._endpoint
        if endpoint is None:
            return
        if self.first_byte_s is not None:
            endpoint.answers.add(self.verdict // 100, self.first_byte_s)
        self._leave_endpoint(endpoint, end, now, blame)

    def keep_login(self, connection: Backend, now: float) -> None:
        upstream, endpoint, client = self._upstream, self._endpoint, self._client
        assert endpoint is not None, "internal error: no backend was selected"
        if client.logins is None:
            client.logins = Logins()
        client.logins.keep(upstream, endpoint, connection, now)

    def _leave_endpoint(self, endpoint: LiveEndpoint, end: str, now: float, blame: Blame) -> None:
        """Record the end of an attempt. `end` is its outcome, as written to the access log."""
        self.tries.append((endpoint.key, now - self._try_started, end, endpoint.place))
        if self.hooks is not None:
            self.hooks.tried(endpoint.key, end, self._try_started, now)
        self._endpoint = None
        seconds = self.first_byte_s
        if blame is _WELL:
            self._upstream.give_back(endpoint, seconds or 0.0, now)
        elif blame is _NOBODY:
            self._upstream.give_back(endpoint, 0.0, now)
        else:
            self._upstream.keep_place(endpoint, seconds or now - self._try_started, now)

    def _finish(self, end: str, now: float, *, cut: bool = False) -> None:
        """Count and log the request, and notify the client side. `cut` aborts the response."""
        if self._step is _DONE:
            raise OurError("internal error: the request was finished twice")
        hooks = self.hooks
        if hooks is not None:
            hooks.ending()
        self._step = _DONE
        if self._waiting is not None:
            self._leave_queue()
        if self._route.timeout:
            self.worker.deadlines.forget(self)
        if self._counted:
            self._upstream.active -= 1
            if self._retrying:
                self._upstream.budget.retrying -= 1
            del self._upstream
        self._drop_body()
        if self.stages:
            self._close_stages()
        self._record(end, now)
        if cut:
            self._client.cut()
        else:
            self._client.finished(now)
        if hooks is not None:
            # Break the reference cycle, so that freeing does not need the garbage collector.
            self.hooks = self.inlet = None
            hooks.ended(end, now)
        self._client = GONE
        del self._route, self.head, self._outgoing
        self.upstream = self._preferred = None
        self._tried = self.barred = ()
        self._key = b""

    def _close_stages(self) -> None:
        for stage in self.stages:
            stage.close()
        self.stages = ()
        self.inlet = None

    def _drop_body(self) -> None:
        body, self._body = self._body, None
        if body is not None:
            body.close()

    def _record(self, end: str, now: float) -> None:
        """Update the metrics and append the request to the access log."""
        worker, route = self.worker, self._route
        seconds = self.seconds = now - self.started
        route.add((self.method, self.status), seconds)
        route.bytes_in += self.bytes_in
        route.bytes_out += self.bytes_out
        log, failed = worker.log, end != "ok" or self.status >= FAILED_STATUS
        if log is None and not failed:
            return
        self.ended = worker.wall_offset + now
        self.end = end
        self.octets = self.head.octets if worker.log_wants_head else b""
        self.plugin = "" if self.hooks is None else self.hooks.plugin
        if failed:
            worker.failed.append(self)
            if self.status >= FAILED_STATUS or (end.startswith("backend_") and not self.tunnels):
                worker.count_failure(self)
        if log is not None:
            log.append(self)
            if len(log.records) >= FLUSH_LINES:
                log.flush()

    # Accessors and mutators for plugins and the cache.

    @property
    def claimed(self) -> tuple[str, ...]:
        return () if self.hooks is None else self.hooks.claimed

    @property
    def logged_in(self) -> bool:
        return self._client.logins is not None

    @property
    def outgoing(self) -> RequestHead:
        return self._outgoing

    def forwarded_head(self) -> RequestHead:
        upstream = self.upstream
        if upstream is None or upstream.plain:
            return self._outgoing
        return self._by_policy(upstream.policy, self._outgoing, b"")[0]

    def forwarded_host(self) -> bytes:
        upstream = self.upstream
        return host_for(
            "keep" if upstream is None else upstream.host_header, self._outgoing.fields.host, ""
        )

    def forwarded_lines(self) -> bytes:
        upstream, head, via = self.upstream, self._outgoing, self.worker.via
        if upstream is not None and not upstream.plain:
            head, via = self._by_policy(upstream.policy, head, via)
        return request_block(head, self.forwarded_host(), self.client_info, via)

    @property
    def has_content(self) -> bool:
        return self._body is not None or bool(self.upgrade)

    @property
    def place(self) -> tuple[str, str, str]:
        """The names of the listener, route and upstream."""
        return self.listener_name, self.route_name, self.upstream_name

    def backend_keys(self) -> tuple[str, ...]:
        """Return the keys of the backends that can currently take the request."""
        return () if self.upstream is None else self.upstream.usable_keys()

    def endpoint_names(self) -> tuple[str, ...]:
        """Return the names of the endpoints that can currently take the request."""
        return () if self.upstream is None else self.upstream.usable_names()

    @property
    def queued(self) -> bool:
        return self._waiting is not None

    @property
    def has_backend(self) -> bool:
        return self._backend is not None

    @property
    def unanswered(self) -> bool:
        return self._step in (_CONNECTING, _SENT)

    @property
    def goes_out(self) -> bool:
        return self.upstream is not None

    @property
    def over(self) -> bool:
        return self._step is _DONE

    def alter(self, head: RequestHead) -> None:
        self._outgoing = head
        if self._body is not None:
            self._drop_body()
            self._body = RequestBody(head.fields, self.worker)
        asked = self.head.fields.host
        if self.client_info.host is None and head.fields.host != asked:
            self.client_info = self.client_info.who_asked(asked)

    def replace_body(self, data: bytes) -> None:
        """Replace the entire request body with `data`."""
        self._drop_body()
        self._body = RequestBody(self._outgoing.fields, self.worker)
        self._body.add(data, whole=True)

    def replace_response(self, reply: Reply, now: float) -> None:
        """Discard the backend's response and send `reply` instead."""
        self.dismiss_backend(now)
        self.answer(reply)

    def dismiss_backend(self, now: float) -> None:
        blame = _NOBODY
        if self._endpoint is not None:  # None for a local origin, or after a complete response.
            blame = self._judge_response(self._endpoint, now)
        self._drop_backend("ok", now, reusable=False, blame=blame)
