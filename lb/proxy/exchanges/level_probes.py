"""The requests with which a `LevelWatch` probes a level and its standby, and what their responses mean."""

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final, cast

from lb.balance.failure_attribution import LOWEST_STATUS, Fault, classify_outcome
from lb.balance.outlier import INCONCLUSIVE, PASSED, REJECTED, RESET, STATUS, TIMEOUT
from lb.balance.retry import Failure
from lb.balance.standby.known_pages import Url
from lb.http.message import RequestHead, ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike, as_bytes
from lb.http2 import grpc
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.level_probe import PageProbe, WatchedUpstream
from lb.proxy.backends.outlier_probe import probe_request, probe_script
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.exchanges.exchange import ExchangeState, ProbeExchange
from lb.proxy.exchanges.level_reports import is_deliberate
from lb.proxy.exchanges.route_context import ProbeOrigin
from lb.proxy.sockets.deadlines import NEVER

HEALTH_BYTES_MAX: Final = 64  # The part of the response to gRPC's health call that is examined.
_NOT_IMPLEMENTED: Final = 501  # A gRPC server without the health service gives its equivalent.
_TIMED_OUT: Final = Reply(504, "backend_timeout", "the probe has timed out")


def make_level_probe(origin: ProbeOrigin, url: Url) -> PageProbe:
    """Return the probe for a home page, or for the page of the request that `origin` comes from."""
    host, path = url
    is_home = path in (b"/", grpc.HEALTH_CHECK)
    if is_home:
        origin = origin._replace(script=probe_script(origin.script, origin.route.probe_script))
    return PageProbe(url, partial(_send, origin, probe_request(host, path)), is_home=is_home)


def _send(
    origin: ProbeOrigin,
    head: RequestHead,
    tier: WatchedUpstream,
    endpoint: LiveEndpoint,
    timeout_s: float,
    on_result: Callable[[str], None],
) -> None:
    upstream = cast("LiveUpstream", tier)
    probe = LevelProbeExchange(
        origin.worker, origin.route, upstream, origin.client, origin.info, head, monotonic()
    )
    probe.script, probe.response_timeout = origin.script, timeout_s
    if head.target == grpc.HEALTH_CHECK:
        probe.replace_body(grpc.EMPTY_MESSAGE)
    probe.send_to(endpoint, on_result)


class LevelProbeExchange(ProbeExchange):
    """A probe that tells a refusal from a success, and maintenance from a failure."""

    __slots__ = ("_message",)

    _message: bytes  # The start of the response to gRPC's health call.

    def enforce_timeout(self) -> None:
        # `response_timeout` alone would not end a gRPC call, which may be a stream.
        self.deadline = self.started + self.response_timeout
        self.worker.deadlines.watch(self)

    def on_deadline(self, now: float) -> None:
        self.deadline = NEVER
        self._conclude(TIMEOUT)
        self.end_early(_TIMED_OUT)

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        self._state, self._message = ExchangeState.RESPONDING, b""
        if self.target == grpc.HEALTH_CHECK and self.effective_status == 200:
            self.send_data(payload)
        else:
            self._conclude(self._result_of(head))
            self.worker.loop.call_soon(self.on_client_disconnect)  # The body may be endless.

    def send_data(self, payload: BytesLike) -> None:
        self._message = (self._message + as_bytes(payload))[:HEALTH_BYTES_MAX]

    def on_response_end(self, now: float, *, reusable: bool) -> None:
        if self.target == grpc.HEALTH_CHECK and self._response_head is not None:
            result = self._result_of(self._response_head)  # The trailers may have changed the status.
            self._conclude(STATUS if result == PASSED and not grpc.says_serving(self._message) else result)
        super().on_response_end(now, reusable=reusable)

    def fail_attempt(self, failure: Failure, detail: str) -> None:
        # These are routine for a single request, but an HTTP/2 server can fail all requests in this way.
        if failure is Failure.UNPROCESSED or (failure is Failure.STALE and not self.reused):
            self._conclude(RESET)
        super().fail_attempt(failure, detail)

    def _result_of(self, head: ResponseHead) -> str:
        status = self.effective_status
        fault = classify_outcome(status, statuses=self._upstream.policy.outlier.statuses)
        if fault is Fault.BACKEND:
            return INCONCLUSIVE if is_deliberate(head) else STATUS
        if status < LOWEST_STATUS:
            return PASSED
        return REJECTED if fault is Fault.SUCCESS or status == _NOT_IMPLEMENTED else INCONCLUSIVE

    def _conclude(self, result: str) -> None:
        endpoint = self._attempts.endpoint
        if endpoint is not None and endpoint is self._attempts.preferred:
            self._result = result

    def _record_outcome(self, endpoint: LiveEndpoint, fault: Fault, cause: str, now: float) -> None:
        if self._state is not ExchangeState.RESPONDING:
            super()._record_outcome(endpoint, fault, cause, now)

    def _count_and_log(self, outcome: str, now: float) -> None:
        self.worker.deadlines.unwatch(self)
        super()._count_and_log(outcome, now)
