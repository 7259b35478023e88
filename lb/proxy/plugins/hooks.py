"""
Applies a plugin chain to one request: replies, header changes and body transforms.

A `PluginHooks` object is created only if plugins need more than to inspect the request. While an
async hook is pending, the request body is buffered as for a slow backend, and response events are
queued.

One class handles everything that plugins can do. Python's inline caches remember the last class
seen at each call site, so two classes that share methods would slow each other down (measured: 7.2
us with one class, and 10.9 us when a subclass is also in use).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import replace
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from lb.balance.retry import REPLAY_BYTES_MAX, Failure
from lb.http.error_pages import on_page
from lb.http.header_lists import without_cookies
from lb.http.local_reply import REASONS, Reply, body_of, has_body
from lb.http.message import RequestHead, ResponseHead, field_values, made_head
from lb.http1.framing import BodyReader, Octets
from lb.http1.parser import altered
from lb.http2.grpc import converses
from lb.plugin import Request, Response, Result, Transform, Try
from lb.plugin.loader import FAILURES, contained
from lb.plugin.message_state import RequestState, ResponseState
from lb.proxy.bodies.filters import ResponseStage
from lb.proxy.exchange import Exchange
from lb.proxy.plugins.chain import Chain, LivePlugin, Outcome

if TYPE_CHECKING:
    from lb.proxy.backends.endpoint import LiveEndpoint

HOOK_SECONDS_MAX = 30.0  # Timeout for an async hook. Not Final: tests patch it.
# Bytes of a discarded response to read so that its connection can be reused.
REPLACED_BYTES_MAX: Final = 64 * 1024
# Copied to custom error pages.
_KEPT_OF_ERRORS: Final = ("Allow", "Retry-After", "WWW-Authenticate")

Then = Callable[[Reply | None], None]


def open_with_plugins(
    exchange: Exchange, chain: Chain, key: bytes, otherwise: Reply | None = None
) -> None:
    """
    Run the `on_request` hooks, and then continue with the request.

    Most requests pass unchanged, and incur no further plugin overhead unless the chain has response
    or finish hooks.

    Args:
        exchange: The request.
        chain: The plugins of its listener and route.
        key: The hash key, for hash load balancing.
        otherwise: A local reply to send, instead of proxying, if no plugin replies.
    """
    req = Request(exchange)
    if chain.withheld:  # Strip them even from a trusted proxy, which forwards its clients' headers.
        for name in chain.withheld:
            req.headers.remove(name)
    if chain.cookies and any(name in exchange.head.fields.block for name in chain.cookies):
        _drop_cookies(req, chain.cookies)
    outcome = chain.ask(req)
    if outcome is not None or chain.tells or not _as_it_came(req, exchange):
        hooked = exchange.hooks = PluginHooks(exchange, chain, req)
        hooked.begin(outcome, key, otherwise)
    elif otherwise is not None:
        exchange.answer(otherwise)
    else:
        exchange.look(key)


def _drop_cookies(req: Request, names: Collection[bytes]) -> None:
    """Strip the private cookies of other plugins, which a backend could replay elsewhere."""
    kept = without_cookies(req.headers.all("cookie"), [name.decode() for name in names])
    if kept is not None:
        req.headers.set("Cookie", kept)
    else:
        req.headers.remove("cookie")


def _as_it_came(req: RequestState, exchange: Exchange) -> bool:
    headers = req._headers
    if req.touched or headers is None:
        return not req.touched
    if headers.changed:
        return False
    # The names of headers that plugins claimed are still needed if a client could smuggle them in
    # by another spelling or in trailers. See `metadata_of` and `request_trailers`.
    upstream = exchange.upstream
    passes = upstream is not None and upstream.policy.underscores_in_headers
    passes = passes or bool(exchange.head.fields.trailer)
    return not (headers.claimed and (passes or converses(headers.kept)))


class PluginHooks(ResponseStage):
    """
    Runs a chain's request, response and finish hooks for one request.

    It receives each event first, and passes the plugins' result on to the exchange, either
    immediately or after an async hook. It removes itself from the path of a body that no plugin
    transforms.
    """

    # Class-level defaults, so that requests that never use these do not pay to initialise them.
    plugin = ""  # The name of the plugin that replied.
    _aside: list[Callable[[], None]] | None = None  # Response events queued during an async hook.
    _early: list[tuple[bytes, bool]] | None = None  # Body data received during async `on_request`.
    _outward: tuple[Transform, ...] = ()
    _tries: tuple[Try, ...] = ()
    # A replacement reply, sent after the backend's response ends so that the connection is
    # reusable.
    _instead_of: Reply | None = None
    _unwanted = 0  # Bytes of the discarded response that have been read.
    _shown = False  # The `on_response` hooks have run or are running.
    _waited: asyncio.Future[Reply | None] | None = None
    _wait_ends: asyncio.TimerHandle | None = None

    def __init__(self, exchange: Exchange, chain: Chain, req: Request) -> None:
        self._exchange = exchange
        self._chain = chain
        self._req = req
        self._state: RequestState = req  # The same object, typed for faster attribute access.
        chain.running += 1
        if exchange.upstream is not None:
            exchange.upstream.expected += 1
        exchange.inlet = self
        if chain.responds:
            exchange.precede(self)

    # The request phase.

    def begin(self, outcome: Outcome, key: bytes, otherwise: Reply | None) -> None:
        """Continue from `outcome`, the result of the first pass over the `on_request` hooks."""
        self._instead = key, otherwise
        if outcome is None and otherwise is None and _as_it_came(self._req, self._exchange):
            self._exchange.inlet = None
            self._exchange.look(key)
        else:
            self._go_on_asking(outcome)

    def _go_on_asking(self, outcome: Outcome) -> None:
        if isinstance(outcome, Reply):
            self.plugin = self._chain.lives[self._req.asked].name
            self._exchange.answer(outcome)
        elif outcome is None:
            self._enter()
        else:
            self._wait("on_request", self._req.asked, outcome, self._asked_on)

    def _asked_on(self, reply: Reply | None) -> None:
        if reply is not None:
            self._go_on_asking(reply)
        else:
            self._go_on_asking(self._chain.ask(self._req, self._req.asked))

    def _enter(self) -> None:
        """Apply the plugins' changes to the request, and forward it."""
        key, otherwise = self._instead
        exchange, req = self._exchange, self._req
        upstream = exchange.upstream
        if otherwise is not None:
            exchange.answer(otherwise)
            return
        if req._id is not None:
            exchange.request_id = req._id.encode()
        exchange.alter(_altered_request(exchange.head, req))
        early = self._take_early()
        for payload, whole in early or ():
            # The transforms and the body framing were not known until now.
            self.request_data(payload, whole=whole)
            if exchange.over or self._shown:  # A local reply is already in progress.
                return
        if req.new_body is not None:
            exchange.replace_body(req.new_body)
        elif not req.transforms:
            exchange.inlet = None
        preferred, now = None, monotonic()
        barred: Sequence[LiveEndpoint] = ()
        if upstream is not None:
            barred = upstream.endpoints_of(req.forbidden) if req.forbidden else ()
            if req.preferred:
                preferred = upstream.usable(req.preferred, barred, key, now)
        exchange.look(key, preferred, barred, now)

    def _take_early(self) -> list[tuple[bytes, bool]] | None:
        """Stop buffering the request body, and return the data that was buffered."""
        early, self._early = self._early, None
        if early:
            self._exchange.worker.room += sum(len(payload) for payload, _ in early)
        return early

    # Called by `Exchange` and the previous response stage.

    @property
    def claimed(self) -> tuple[str, ...]:
        """Names of the request headers that plugins set or removed, even if they were absent."""
        headers = self._state._headers
        return () if headers is None else headers.claimed

    @property
    def holds_response(self) -> bool:
        """Whether the backend is paused until a hook has finished with the response headers."""
        return self._aside is not None

    def request_data(self, payload: bytes, *, whole: bool) -> None:
        """Pass request body data through the plugins' transforms, and forward it."""
        exchange, req = self._exchange, self._req
        if self._early is not None:
            self._early.append((payload, whole))
            exchange.worker.room -= len(payload)
            if exchange.bytes_in > REPLAY_BYTES_MAX or exchange.worker.room < 0:
                exchange.hold_request()  # Pause reading until a backend is connected.
            return
        if req.new_body is not None:
            return  # A plugin has replaced the body, so the original is discarded.
        if req.transforms:
            try:
                payload = (_through if whole else _passed)(req.transforms, payload)
            except FAILURES as error:
                self._transform_failed("on_request", error)
                return
            if not payload and not whole:
                return
        exchange.forward_request_data(payload, whole=whole)

    def send_reply(self, reply: Reply) -> None:
        """Run the `on_response` hooks on a local reply, and send the result."""
        if self._shown or not self._chain.responds or self._req.asked < 0:
            self.after.send_reply(reply)
            return
        self._shown = True
        head = made_head(reply.status, reply.headers, len(body_of(reply)))
        res = Response(head, "", has_body(reply, self._exchange.method))

        def then(other: Reply | None) -> None:
            self.after.send_reply(other or self._reworked(reply, res))

        self._show(res, self._chain.respond(self._req, res), then)

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        """Run the `on_response` hooks on the response headers."""
        chain, exchange = self._chain, self._exchange
        if not chain.responds or self._shown:
            self.after.send_head(head, body, payload, now)
            return
        if head.status in chain.replaced and (page := self._page_for(head)) is not None:
            self._replace(head, body, page, now)  # The hooks run on the error page instead.
            return
        self._shown = True
        res = Response(head, exchange.backend_key, body is not None, exchange.endpoint_name)
        outcome = chain.respond(self._req, res)
        if outcome is None:
            self._pass_on(head, body, payload, now, res)
            return

        def then(reply: Reply | None) -> None:
            if reply is not None:
                self.plugin = chain.lives[self._req.answering].name
                self._replace(head, body, reply, now)
            else:
                self._pass_on(head, body, payload, now, res)

        self._show(res, outcome, then)

    def _page_for(self, head: ResponseHead) -> Reply | None:
        """Return the custom page for a backend's error, or None if the listener was removed."""
        exchange = self._exchange
        listener, _, upstream = exchange.place
        page = exchange.worker.error_pages.get((listener, head.status))
        if page is None:
            return None
        fields = tuple(
            (name, value.decode("latin-1"))
            for name in _KEPT_OF_ERRORS
            for value in field_values(head.fields.kept, name.encode())
        )
        reply = Reply(head.status, "ok", headers=fields)
        return on_page(reply, page, exchange.request_id.decode("latin-1"), upstream)

    def _replace(
        self, head: ResponseHead, body: BodyReader | None, reply: Reply, now: float
    ) -> None:
        """Replace the response. A short one is read to its end first, to reuse the connection."""
        length = head.fields.length
        if length < 0:  # An error response is unlikely to be an endless stream.
            soon = head.status >= 400 and body is not None and not body.open_ended
        else:
            soon = length <= REPLACED_BYTES_MAX
        if soon or body is None or body.ends_in(b""):
            self._instead_of = reply
        else:
            self._exchange.replace_response(reply, now)

    def send_data(self, payload: Octets) -> None:
        """Pass response body data through the plugins' transforms, and forward it."""
        if self._aside is not None:
            data = bytes(payload)
            self._aside.append(lambda: self.send_data(data))
            return
        if self._instead_of is not None:
            self._unwanted += len(payload)
            if self._unwanted > REPLACED_BYTES_MAX:
                self._exchange.replace_response(self._instead_of, monotonic())
            return
        if self._outward:
            try:
                payload = _passed(self._outward, payload)
            except FAILURES as error:
                self._transform_failed("on_response", error)
                return
        if payload:
            self.after.send_data(payload)

    def send_end(self, now: float) -> None:
        """Flush the response transforms, and end the response."""
        if self._aside is not None:
            self._aside.append(lambda: self.send_end(now))
            return
        if self._instead_of is not None:
            self._exchange.replace_response(self._instead_of, now)
            return
        if self._outward:
            try:
                last = _through(self._outward, b"")
            except FAILURES as error:
                self._transform_failed("on_response", error)
                return
            if last:
                self.after.send_data(last)
        self.after.send_end(now)

    def fail_try(self, failure: Failure, detail: str) -> None:
        """Forward the failure of an attempt, after any response events that are queued."""
        if self._aside is not None:
            self._aside.append(lambda: self.fail_try(failure, detail))
        elif self._instead_of is not None:
            self._exchange.replace_response(self._instead_of, monotonic())
        else:
            self.after.fail_try(failure, detail)

    def tried(self, backend: str, cause: str, began: float, now: float) -> None:
        """Record an attempt for the `on_finish` hooks. `began` and `now` are monotonic times."""
        if self._chain.finishes:
            since = began - self._exchange.started
            self._tries += (Try(backend, cause, since, now - began),)

    def ending(self) -> None:
        """Cancel any pending hook, just before the request is counted and logged."""
        self._take_early()
        if self._wait_ends is not None:
            self._stop_waiting()
        own = self._state._id
        if own is not None:
            # Log it even if the request was not forwarded.
            self._exchange.request_id = own.encode()

    def ended(self, end: str, now: float) -> None:
        """Run the `on_finish` hooks. `end` is the request's outcome."""
        chain, exchange = self._chain, self._exchange
        chain.running -= 1
        if exchange.upstream is not None:
            exchange.upstream.expected -= 1
        if chain.finishes and self._state.asked >= 0:
            chain.finish(
                self._req,
                Result(
                    exchange.status,
                    end,
                    now - exchange.started,
                    exchange.bytes_in,
                    exchange.bytes_out,
                    exchange.backend_key,
                    exchange.place[2],
                    self._tries,
                ),
            )

    # Applying the plugins' changes to responses.

    def _reworked(self, reply: Reply, res: Response) -> Reply:
        """Return a local reply with the plugins' changes applied."""
        fields = tuple(res.headers) if res._headers is not None else reply.headers
        body: str | bytes | None = reply.body
        if res.transforms and res.has_body:
            try:
                body = _through(res.transforms, body_of(reply))
            except FAILURES as error:
                return self._blame("on_response", error) or reply
        elif res.status != reply.status:
            body = body_of(reply)
        return replace(reply, status=res.status, headers=fields, body=body)

    def _pass_on(
        self,
        head: ResponseHead,
        body: BodyReader | None,
        payload: Octets,
        now: float,
        res: ResponseState,
    ) -> None:
        """Forward a response with the plugins' changes applied."""
        if res.transforms and body is not None:
            try:
                payload = _passed(res.transforms, payload)
            except FAILURES as error:
                self._transform_failed("on_response", error)
                return
            self._outward = res.transforms
        changed = res._headers is not None and res._headers.changed
        if changed or res.new_status or res.resized:
            head = _altered_response(head, res, has_body=body is not None)
        self.after.send_head(head, body, payload, now)
        if not self._outward and self._aside is None:
            self._exchange.leave(self)

    # Async hooks.

    def _show(self, res: Response, outcome: Outcome, then: Then) -> None:
        """Call `then` once all `on_response` hooks have finished, or one of them has replied."""
        if outcome is None or isinstance(outcome, Reply):
            then(outcome)
            return

        def shown_on(reply: Reply | None) -> None:
            if reply is not None:
                then(reply)
            else:
                at = self._req.answering
                self._show(res, self._chain.respond(self._req, res, at), then)

        self._wait("on_response", self._req.answering, outcome, shown_on)

    def _wait(self, hook: str, at: int, work: Awaitable[Reply | None], then: Then) -> None:
        """Run an async hook as a task. `then` receives its reply, an error reply, or None."""
        if self._wait_ends is not None:
            self._stop_waiting()  # The pending hook is obsolete, because a local reply took over.
        loop = asyncio.get_running_loop()
        live = self._chain.lives[at]
        if hook == "on_request" and self._early is None:
            self._early = []
        if hook == "on_response":
            self._aside = [] if self._aside is None else self._aside
            self._exchange.pause_backend()
        future = loop.create_task(contained(work))
        if isinstance(work, Coroutine):
            # Avoid a "never awaited" warning if the task is cancelled before it starts.
            future.add_done_callback(lambda _: work.close())
        self._waited = future
        self._wait_ends = loop.call_later(HOOK_SECONDS_MAX, future.cancel)
        future.add_done_callback(lambda done: self._waited_for(done, hook, live, then))

    def _waited_for(
        self, done: asyncio.Future[Any], hook: str, live: LivePlugin, then: Then
    ) -> None:
        if self._waited is not done:
            if not done.cancelled():
                done.exception()  # The result is obsolete. Mark any exception as retrieved.
            return
        self._waited = None
        if self._wait_ends is not None:
            self._wait_ends.cancel()
            self._wait_ends = None
        error: BaseException | None
        if done.cancelled():
            error = TimeoutError(f"the hook did not return within {HOOK_SECONDS_MAX:g} s")
        else:
            error = done.exception()
        if error is not None:
            reply = live.failed(hook, error, self._req)
        else:
            result = done.result()
            if result is None or isinstance(result, Reply):
                live.well_at = monotonic()
            given = live.checked(hook, result, self._req)
            reply = given if isinstance(given, Reply) else None
        aside, self._aside = self._aside, None
        then(reply)
        for each in aside or ():
            if not self._exchange.over:
                each()
        if aside is not None and not self._exchange.over:
            self._resume()

    def _resume(self) -> None:
        """Resume the response unless another hook is pending, so that `_aside` stays bounded."""
        if self._aside is None:
            self._exchange.resume_response()

    # Failures and cancellation.

    def _blame(self, hook: str, error: BaseException) -> Reply | None:
        """Attribute a transform's failure to the last plugin that ran, as its owner is unknown."""
        at = self._req.answering if hook == "on_response" else self._req.asked
        live = self._chain.lives[min(max(at, 0), len(self._chain.lives) - 1)]
        return live.failed(hook, error, self._req)

    def _transform_failed(self, hook: str, error: BaseException) -> None:
        """End the request even if the plugin fails open, since the body is partly transformed."""
        reply = self._blame(hook, error)
        self._exchange.end_early(
            reply or Reply(500, "plugin_error", "a plugin failed while processing a body")
        )

    def _stop_waiting(self) -> None:
        waited, self._waited = self._waited, None
        if waited is not None:
            waited.cancel()
        if self._wait_ends is not None:
            self._wait_ends.cancel()
            self._wait_ends = None


def _altered_request(head: RequestHead, req: RequestState) -> RequestHead:
    fields, headers = head.fields, req._headers
    length, chunked = fields.length, fields.chunked
    if req.new_body is not None:
        length, chunked = len(req.new_body), False
    elif req.resized and (chunked or length > 0):
        length, chunked = -1, True
    changed = headers is not None and headers.changed
    if not (changed or req.new_target or req.new_host) and length == fields.length:
        return head
    return altered(
        head,
        target=req.new_target or head.target,
        kept=headers.kept if headers is not None else fields.kept,
        host=req.new_host or fields.host,
        length=length,
        chunked=chunked,
    )


def _altered_response(head: ResponseHead, res: ResponseState, *, has_body: bool) -> ResponseHead:
    fields = head.fields.copy()
    if res._headers is not None:
        fields.kept = res._headers.kept
        if "date" in res._headers.claimed:
            fields.dated = "date" in res._headers
    if res.resized:
        fields.length = -1
        fields.chunked = has_body
    status, text = head.status, head.text
    if res.new_status:
        status = res.new_status
        text = b"%d %b" % (status, REASONS.get(status, b""))
    return ResponseHead(head.octets, head.minor, status, text, fields)


# Typed as `Any` because a transform may return anything, and mypyc enforces declared types.
def _passed(transforms: tuple[Any, ...], payload: Octets) -> bytes:
    data = bytes(payload)
    for each in transforms:
        if not data:
            break
        data = _octets(each.chunk(data))
    return data


def _through(transforms: tuple[Any, ...], payload: Octets) -> bytes:
    """Pass the final data of a body through each transform in turn, and flush each one."""
    data = bytes(payload)
    for each in transforms:
        data = (_octets(each.chunk(data)) if data else b"") + _octets(each.end())
    return data


def _octets(given: object) -> bytes:
    if not isinstance(given, bytes | bytearray | memoryview):
        raise TypeError(f"a plugin's body transform returned {type(given).__name__}, not bytes")
    return bytes(given)
