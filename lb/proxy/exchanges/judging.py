"""
Judges an error response, a failed attempt or a client that has left, and whether a backend is to blame.

`lb.balance.verdict` and `lb.balance.failure_attribution` have the rules, and this module gathers the facts
that they need. Times are monotonic, in seconds.
"""

from collections.abc import Callable
from typing import Final

from lb.balance.client_deadline_failures import has_reached_deadline
from lb.balance.failure_attribution import LOWEST_STATUS, Fault, classify_outcome
from lb.balance.outlier import ABANDONED
from lb.balance.retry import Failure
from lb.balance.verdict import CLIENT_CLOSED, Verdict, fails_deploy, has_failed, judge
from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead
from lb.http1.client_timeout import client_timeout, expects_prompt_response
from lb.http2.grpc import may_be_streaming_rpc
from lb.proxy.backends.attempts import Attempts
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.clients.client import Client
from lb.proxy.exchanges.attempt_rules import is_excused_by_client_deadline
from lb.proxy.interfaces.backend import BackendExchange, ResponseSource
from lb.proxy.sockets.deadlines import NEVER

# How long one side must keep the other waiting to be blamed for its leaving. A client that
# disconnects after waiting this long counts as "abandoned" for the backend; a backend that closes
# after waiting this long for the request body is not penalised. Not Final: tests patch it.
ABANDONED_S = 3.0
# Outlier detection also counts shorter waits, because it compares backends before it blames one.
UNANSWERED_S: Final = 0.25

RecordOutcome = Callable[[LiveEndpoint, Fault, str, float], None]
"""Reports the current attempt to outlier detection, given its endpoint, fault, cause and time."""


def verdict_on(head: RequestHead, outcome: str, status: int, waited_s: float) -> Verdict:
    """Like `judge`, with the timeout in the request's headers."""
    has_succeeded = outcome == "ok" and status < LOWEST_STATUS
    return judge(outcome, status, waited_s, NEVER if has_succeeded else client_timeout(head.fields.forwarded))


def verdict_on_attempt(
    head: RequestHead, outcome: str, status: int, waited_s: float, fault: Fault
) -> Verdict:
    """Like `verdict_on`, for an attempt whose `fault` is known. `status` is 0 without a response."""
    verdict = verdict_on(head, outcome, status, waited_s if status else 0.0)
    if fault is Fault.BACKEND and verdict is Verdict.REJECTED:  # The status is in `outlier.statuses`.
        return Verdict.ERROR
    # A failure at the client's deadline is no reason to eject a backend, but it remains a failure.
    return Verdict.CANCELLED if fault is Fault.NEUTRAL and verdict is not Verdict.TIMED_OUT else verdict


def status_of_call(exchange: BackendExchange, status: int, now: float) -> int:
    """Return what the HTTP equivalent of a gRPC status means, given the client's deadline."""
    if status not in (499, 504):  # Servers end a call at its deadline with either.
        return status
    if not has_reached_deadline(now - exchange.started, client_timeout(exchange.head.fields.forwarded)):
        return status
    return 408 if exchange.body_out else 504  # A stream may well send messages until its deadline.


def judge_response(
    exchange: BackendExchange,
    upstream: LiveUpstream,
    endpoint: LiveEndpoint,
    status: int,
    started: float,
    now: float,
) -> Fault:
    """Decide who is at fault for a response to the attempt that began at `started`."""
    if status >= 500 and is_excused_by_client_deadline(
        upstream, endpoint, exchange.head, exchange.target, status, started, now
    ):
        return Fault.NEUTRAL
    return classify_outcome(status, statuses=upstream.policy.outlier.statuses)


def judge_failure(
    exchange: BackendExchange,
    upstream: LiveUpstream,
    endpoint: LiveEndpoint,
    backend: ResponseSource | None,
    failure: Failure,
    now: float,
) -> Fault:
    """Decide who is at fault for an attempt that has failed. `backend` is its connection, if it has one."""
    streaming_rpc = may_be_streaming_rpc(exchange.head.fields.forwarded)
    if failure is Failure.TLS:
        unexpected = endpoint.pool.sni_from_host  # The client chose the SNI name, which may be bogus.
    else:
        unexpected = not streaming_rpc and not upstream.serves_non_grpc
    stalled = not streaming_rpc and backend is not None and backend.wait_time(now) < -ABANDONED_S
    after_goaway = backend is not None and backend.got_goaway_after_response
    return classify_outcome(failure, stalled=stalled, unsupported=unexpected, crossed_goaway=after_goaway)


class ClientWait:
    """
    How long a client has waited for its backend, at the moment `now` at which it leaves or times out.

    Attributes:
        backend_s: The wait for the backend, or 0 if the wait is not its fault.
        unanswered_s: The same, but also for a call with a deadline. Unlike a long poll, that expects a
            response.
    """

    def __init__(
        self,
        exchange: BackendExchange,
        attempts: Attempts,
        backend: ResponseSource | None,
        client: Client,
        now: float,
    ) -> None:
        self._exchange = exchange
        self._attempts = attempts
        self._now = now
        self.backend_s = self.unanswered_s = 0.0
        self._timeout_s = client_timeout(exchange.head.fields.forwarded)
        # While the client is paused, the response may be there already: we are not reading it.
        if attempts.endpoint is None or not exchange.awaiting_response or client.write_paused:
            return
        # Long polls and streams routinely end when the client leaves or times out.
        if not is_long_poll(exchange.head):
            self.backend_s = now - attempts.started if backend is None else backend.wait_time(now)
            self.unanswered_s = self.backend_s
        elif backend is not None and self._timeout_s != NEVER:
            self.unanswered_s = backend.wait_time(now)

    @property
    def total_s(self) -> float:
        """The wait for the response to a complete request, including the queue and retries, or else 0."""
        exchange = self._exchange
        if not exchange.awaiting_response or not exchange.request_complete:
            return 0.0
        if self._attempts.endpoint is not None and (exchange.bytes_in or exchange.head.fields.chunked):
            return self.unanswered_s  # The time of the upload is the client's choice.
        return self._now - exchange.started

    @property
    def vain_s(self) -> float:
        """How long the client has waited for a response if the request ends now, as `judge` needs it."""
        exchange = self._exchange
        has_asked = exchange.request_complete or may_be_streaming_rpc(exchange.head.fields.forwarded)
        if self._timeout_s != NEVER and has_asked and not exchange.body_out:
            # Many gRPC servers send their headers at once, so the client waits until the first message.
            waited_s = self._now - exchange.started
            if has_reached_deadline(waited_s, self._timeout_s):
                return waited_s
        if self.is_abandoned:  # The backend may have stopped reading an upload.
            return max(self.backend_s, self.total_s)
        return self.total_s if expects_prompt_response(exchange.head) else 0.0

    def verdict(self, outcome: str = CLIENT_CLOSED) -> Verdict:
        """Return the verdict on a request that ends now with this `outcome`, before its response has."""
        return judge(outcome, 0, self.vain_s, self._timeout_s)

    @property
    def is_in_vain(self) -> bool:
        """Whether the request has failed if its client leaves now."""
        return has_failed(self.verdict(), self.vain_s)

    @property
    def is_abandoned(self) -> bool:
        """Whether the attempt counts as an error of its backend if the client leaves now."""
        return self.backend_s > ABANDONED_S

    def sample_if_unanswered(self) -> None:
        """Tell the alarms of a complete request whose client leaves before the response."""
        exchange, is_queued = self._exchange, self._attempts.is_failed_by_queue()
        if self.is_in_vain:
            exchange.worker.results.add_abandoned(exchange, exchange.head, self.vain_s, is_queued=is_queued)

    def report_departure(self, record_outcome: RecordOutcome, *, is_open_stream: bool) -> None:
        """Count the client's departure against the backend if it came after a long wait."""
        exchange, attempts, waited_s, now = self._exchange, self._attempts, self.backend_s, self._now
        verdict = self.verdict()
        # A deploy compares whole versions, so the wait for a place on one counts too.
        if fails_deploy(verdict, self.vain_s):
            attempts.report_unserved(attempts.queued)
        attempts.record_give_up(verdict, self.unanswered_s, now)
        endpoint = attempts.endpoint
        if endpoint is None:
            return
        if waited_s > 0 and not attempts.is_set_aside:
            endpoint.load.record_cancellation(now - waited_s, now, is_abandoned=self.is_abandoned)
        if self.unanswered_s > UNANSWERED_S:
            record_outcome(endpoint, Fault.BACKEND, ABANDONED, now)
        elif is_open_stream:  # A stream usually ends when its client leaves.
            record_outcome(endpoint, Fault.SUCCESS, ABANDONED, now)
        if self.is_abandoned:
            exchange.worker.view[endpoint.errors["abandoned"]] += 1
        # A quiet watch ends in this way too. As failures of the old version, those would hide real errors.
        if verdict is not Verdict.ABANDONED or not is_long_poll(exchange.head):
            attempts.report_to_deploy(verdict, self.vain_s, now)
