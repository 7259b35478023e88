"""
One request and its response, through us.

The life of an exchange, in the order of its steps:

    CONNECTING  an endpoint is picked; no connection yet, its body (if any) is held; before that,
                a body in chunks may be gathered, to go on with its length
    SENT        the head is on its way, and what of the body came; waiting for the response
    RESPONDING  the response's head went to the client; its body follows
    ANSWERING   or plugins look at an answer of our own, and may take their time
    DONE        counted and logged; connections went back, or were closed

A failed try leads from CONNECTING or SENT back to CONNECTING as long as `retry` allows it,
else to an answer of our own. Methods stand in the order in which a request meets them.

How messages look on the wire is the two connections' business. Whoever is to see a response, or to
hold it, stands in the row that it passes (`bodies/stages.py`): what a backend tells us goes to the
first of these, and comes out behind the last one at `send_head`, `send_data`, `send_end`.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import Enum
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.balance.blame import LOWEST_STATUS, Blame, whose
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
from lb.http1.client_info import ClientInfo
from lb.http1.client_timeout import client_timeout
from lb.http1.conditional import is_of_another, wanting_all
from lb.http1.error_pages import on_page
from lb.http1.forwarding import (
    IDEMPOTENT,
    WITHOUT_CONTENT,
    host_for,
    request_block,
    request_trailers,
)
from lb.http1.framing import BodyReader, Octets
from lb.http1.head import (
    RequestHead,
    ResponseHead,
    counted,
    field_values,
    status_of_call,
    with_fields,
)
from lb.http1.quiet import may_be_late
from lb.http1.replies import NO_BACKEND, Reply, body_of, ends_events, has_body
from lb.http2.grpc import converses
from lb.http2.heads import with_underscored
from lb.model import site_in
from lb.pem import HTTP2
from lb.proxy.accesslog import FLUSH_LINES
from lb.proxy.backends.backend import ANY, Backend, Opening
from lb.proxy.backends.idle_limit import REST_S
from lb.proxy.backends.logins import Logins
from lb.proxy.bodies.buffer import BufferedResponse, buffered
from lb.proxy.bodies.request_body import RequestBody
from lb.proxy.bodies.tunnel import Tunnel
from lb.proxy.clients.client import Client
from lb.proxy.clients.gone import GONE
from lb.proxy.recent import FAILED_STATUS
from lb.proxy.route_stats import RouteStats, WorkerState
from lb.proxy.running import RunningExchange
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.model import Upstream
    from lb.proxy.backends.endpoint import LiveEndpoint
    from lb.proxy.backends.pool import Awaited
    from lb.proxy.backends.upstream import LiveUpstream, Waiting
    from lb.proxy.bodies.stages import ResponseStage
    from lb.proxy.plugins.plugin_hooks import PluginHooks

# Who gives the other one up earlier has a reason of its own. Not Final, as tests set it.
ABANDONED_S = 3.0


class Step(Enum):
    """Where an exchange stands."""

    CONNECTING = 1
    SENT = 2
    RESPONDING = 3
    ANSWERING = 4
    DONE = 5


# Looked up once: see `backend_http1`.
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
    Carries one request to a backend, its response back, and says how it went.

    It is remembered as its own record, so at its end it lets go of all that it used.
    """

    # Said by `start`.
    _upstream: LiveUpstream  # where it goes, for good
    _preferred: LiveEndpoint | None
    _key: bytes  # what the hash policy balances by
    _tried: Sequence[LiveEndpoint]
    verdict: int  # by an answer: see `ResponseHead`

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
        self.inlet: ResponseStage | None = None  # who sees what the client sends first
        self.stages = ()
        self.worker = worker
        self._route = route
        self._client = client
        self._outgoing = head  # as it goes on
        sends = fields.chunked or fields.length > 0
        self._body = RequestBody(fields, worker) if sends else None
        self._step = _CONNECTING
        self._counted = False  # among its upstream's active ones
        self._invited = False  # the client knows that we want its body
        self.left = False
        self.deadline = NEVER
        # The tries so far.
        self.tries = []
        self._retrying = False
        # The present try.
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

    # 1. It begins: here with a backend to come, or in `serve`, or in `answer`.

    def look(
        self,
        key: bytes,
        preferred: LiveEndpoint | None = None,
        barred: Sequence[LiveEndpoint] = (),
        now: float = 0.0,
    ) -> None:
        """Look for an answer inside us, in the route's folder and cache; else `start`."""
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
        Go to a backend; `key` is what the hash policy balances by.

        `now` is said for who has waited since it came: no backend is to answer for that.
        """
        assert self.upstream is not None, "without an upstream there is only `answer`"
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
            body.gathering = False  # A frame says where it ends, and a call may be a dialogue.
        if self._upstream.policy.buffer is not None:
            body = self._body = buffered(self, body, self._outgoing, self._upstream.policy.buffer)
        if body.gathering and not body.whole and fields.expects_continue and self.head.minor:
            self._invite()  # What is gathered goes on without the question.
        if not body.gathering:
            if self.inlet is None and not fields.chunked:  # Else what came may end the exchange.
                self._client.give_early()
            self._pick(now)
        elif body.is_gathered(self.started):
            self._send_gathered(body)
        else:
            self._client.release()  # A plugin that waited may have had it held.
            if not body.until_whole:
                self._client.await_silence()

    # 2. The request's body: at any time from here to its end.

    def request_data(self, payload: Octets, *, whole: bool) -> None:
        self.bytes_in += len(payload)
        if self.inlet is None:
            self.forward_request_data(payload, whole=whole)
        else:
            data = payload if isinstance(payload, bytes) else bytes(payload)
            self.inlet.request_data(data, whole=whole)

    def forward_request_data(self, payload: Octets, *, whole: bool) -> None:
        """Send octets of the request's body, or hold them until there is a backend."""
        body, limit = self._body, self._route.body_max
        assert body is not None, "the request headers must announce it"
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
            self._client.hold()  # Until there is a backend that takes it.
        if whole and self.tunnels:
            self._open_tunnel()

    def bare_backend(self) -> asyncio.Transport | None:
        backend, body = self._backend, self._body
        if backend is None or self.inlet is not None or body is None or body.until_whole:
            return None
        if self.tunnels:  # It opens when the request is whole.
            return None
        return None if self._endpoint is None or self.repeatable else backend.bare_transport()

    def request_passed(self, octets: int, untaken: bytes, *, whole: bool) -> None:
        body, backend = self._body, self._backend
        assert body is not None, "it has a body"
        assert backend is not None, "see bare_backend"
        self.bytes_in += octets
        body.passed(octets, whole=whole)
        backend.send(untaken, body)

    def client_silent(self) -> None:
        body = self._body
        if body is None or not body.gathering:
            if not self.bytes_in:
                self._invite()
        elif self._invited and not self.bytes_in and not body.is_gathered(self.started):
            self._client.await_silence()  # Its body is on its way.
        else:
            self._send_gathered(body)

    def _send_gathered(self, body: RequestBody) -> None:
        body.gathering = False
        length = body.size if body.whole else self._outgoing.fields.length
        self._outgoing = counted(self._outgoing, length)
        self._pick(monotonic())

    def _invite(self) -> None:
        """Ask for the body that a client holds back until somebody does."""
        if not self._invited and self._step in (_CONNECTING, _SENT):
            self._client.invite()  # No octets of an answer: there may still be another try.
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

    # 3. CONNECTING: an endpoint, and a connection to it.

    def _pick(self, now: float) -> None:
        """Choose the first endpoint."""
        upstream, endpoint, logins = self._upstream, self._preferred, self._client.logins
        if logins is not None:
            own = logins.endpoint(upstream)
            if own is not None and own not in self.barred:  # A plugin may forbid it.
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
        """Wait for an endpoint, if they are all at their limit."""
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
        """Get a connection to the endpoint, a new one if it is to be `fresh`."""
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
        """Return how a connection has to begin for this request, where they are not all alike."""
        pool, header, name = endpoint.pool, b"", ""
        if pool.send_proxy:
            header = self._client.proxy_header(pool.send_proxy, self.client_info.address)
        if pool.by_host:
            asked = self._outgoing.fields.host
            name = site_in(host_for(self._upstream.host_header, asked, endpoint.authority))
        return Opening(header, name)

    def _choose(self, endpoint: LiveEndpoint, opening: Opening, now: float) -> Backend | None:
        """Return an idle connection, where not every one will do."""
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

    # 4. SENT: the request is on its way.

    def _send(self, connection: Backend, now: float) -> None:
        upstream, endpoint = self._upstream, self._endpoint
        assert endpoint is not None, "a connection leads to one"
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
                self._client.await_silence()  # Many a backend never says a word.

    def _by_policy(
        self, policy: Upstream, head: RequestHead, via: bytes
    ) -> tuple[RequestHead, bytes]:
        """Return head and Via as few upstreams want them."""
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
        if invites:
            self._body_is_due()

    # 5. RESPONDING: from here on there is no other try.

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
            return  # A plugin has failed at an answer that came at once, from inside us.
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
        """Return what the response's status says about its endpoint, and count it."""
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
        """Whether nothing of this request is left on its connection for the next one's."""
        if self.bytes_in:
            if self.method.upper() in WITHOUT_CONTENT:  # Many a server folds case.
                return False  # A backend that does not read it there takes it for a request.
            if self.bytes_in > REPLAY_BYTES_MAX and self._backend is not None:
                # Who has not read it all closes now; one that is busy, some time later.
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

    # Or a tunnel: a 101 that was asked for, and octets both ways.

    def switched(self, head: ResponseHead, payload: bytes, now: float) -> None:
        assert self._backend is not None, "somebody answered"
        self._step = _RESPONDING
        self.status = self.verdict = head.status
        self.first_byte_s = now - self._try_started
        self._backend.keep_alive()
        self.deadline = NEVER  # The tunnel has one of its own.
        self.arrange(Tunnel(self, self._backend, now))
        if self.is_whole:  # Else what comes is still the request's (RFC 9110 7.8).
            self._open_tunnel()
        self.bytes_out += self._client.send_switch(head)
        if payload:
            self.response_continued(payload)

    def _open_tunnel(self) -> None:
        """Have the client speak into it."""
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

    # Where a try fails: another one, or an answer of our own.

    def backend_failed(self, failure: Failure, detail: str) -> None:
        if self.stages:
            self.stages[0].fail_try(failure, detail)
        else:
            self.fail_try(failure, detail)

    def fail_try(self, failure: Failure, detail: str) -> None:
        endpoint = self._endpoint
        assert endpoint is not None, "a try has an endpoint"
        now = monotonic()
        if self.left:  # Then it ended for that, which is no fault of its.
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
        """Return whose failure it is, and count it if it is the endpoint's."""
        if failure is Failure.STATUS:  # That was an answer, and is counted as one.
            return self._judge_response(endpoint, now)
        backend, dialogue = self._backend, converses(self.head.fields.kept)
        if failure is Failure.TLS:
            strange = endpoint.pool.by_host  # Only this client may have thought of that name.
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
        """Try once more, if that is allowed; False if it is not."""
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
            self._tried = tried  # A stale connection says nothing of its backend.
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
        """Whether another try is allowed after those that ended so."""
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
        # The budget is for repeated work: what was never sent is none.
        if answer is TryAgain.YES and self._written and not self._retrying:
            return TryAgain.YES if upstream.budget.allows(upstream.active, now) else TryAgain.NO
        return answer

    def _try_again(self) -> None:
        """Go back to an endpoint that was tried, after a pause; it may be another by now."""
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
        """Ask once more where an answer is one that is to be tried again, or part of another."""
        upstream, endpoint, backend = self._upstream, self._endpoint, self._backend
        assert endpoint is not None, "somebody answered"
        assert backend is not None, "somebody answered"
        outgoing = self._outgoing
        parts = self.verdict == 206 and is_of_another(outgoing.fields.kept, head.fields.kept)
        if not parts and self.verdict not in upstream.passed_over:
            return False
        ends = [*(each[2] for each in self.tries), Failure.STATUS.value]
        timeout = client_timeout(self.head.fields.kept)
        if (
            not self.is_whole
            or self.left  # Then nobody else is asked.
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

    # What ends it early.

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
        """Count it where a client leaves that the backend has kept waiting."""
        if self._waited(now) > ABANDONED_S and self._endpoint is not None:
            self.worker.view[self._endpoint.errors["abandoned"]] += 1

    def _waited(self, now: float) -> float:
        """Return for how long the backend has owed an answer that it should not take long for."""
        if self._endpoint is None or not self.unanswered or may_be_late(self.head):
            return 0.0  # Those are left whenever their client goes, or its own deadline has come.
        if self._client.clogged:
            return 0.0  # The response may be there already: we are not reading it.
        return now - self._try_started if self._backend is None else self._backend.waited(now)

    def client_stalled(self, end: str, detail: str) -> None:
        self.end_early(Reply(408, end, detail))

    def malformed(self, detail: str) -> None:
        self.end_early(Reply(400, "client_error", detail))

    def on_deadline(self, now: float) -> None:
        """The route's `timeout` for the whole exchange has passed."""
        self.deadline = NEVER
        if self._step is _DONE:  # Another deadline of the same tick has ended it.
            return
        late = self._waited(now) >= self._route.timeout / 2  # Another may have had the rest of it.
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
        begun = self._step is _RESPONDING  # An interim response is no beginning.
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
        self._leave_queue()  # No backend is to get it now.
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

    # 6. DONE.

    def _drop_backend(self, end: str, now: float, reusable: bool, blame: Blame) -> None:
        """Give the connection back to its pool, or close it."""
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
        assert endpoint is not None, "a connection leads to one"
        if client.logins is None:
            client.logins = Logins()
        client.logins.keep(upstream, endpoint, connection, now)

    def _leave_endpoint(self, endpoint: LiveEndpoint, end: str, now: float, blame: Blame) -> None:
        """This try is over; `end` says how in the access log's words, `blame` by whose fault."""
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
        """Count it, log it, and let the client go on or go."""
        if self._step is _DONE:
            raise OurError("the request was finished twice")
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
            # They refer to each other: freed at once, not by the collector.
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
        """Count and log."""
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

    # What plugins read a request from, and what they may make of it.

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
        """Listener, route and upstream."""
        return self.listener_name, self.route_name, self.upstream_name

    def backend_keys(self) -> tuple[str, ...]:
        """The backends that may take it."""
        return () if self.upstream is None else self.upstream.usable_keys()

    def endpoint_names(self) -> tuple[str, ...]:
        """The endpoints that may take it."""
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
        """Have another body sent on, all of it."""
        self._drop_body()
        self._body = RequestBody(self._outgoing.fields, self.worker)
        self._body.add(data, whole=True)

    def replace_response(self, reply: Reply, now: float) -> None:
        """Give another answer than the backend did."""
        self.dismiss_backend(now)
        self.answer(reply)

    def dismiss_backend(self, now: float) -> None:
        blame = _NOBODY
        if self._endpoint is not None:  # Else it comes from inside us, or all of it has come.
            blame = self._judge_response(self._endpoint, now)
        self._drop_backend("ok", now, reusable=False, blame=blame)
