"""
Decides whether a backend is to blame for an error response, a failed attempt or a client that has left.

`lb.balance.failure_attribution` has the rules, and this module gathers the facts that they need.
A request that succeeds never gets here. Times are monotonic, in seconds.
"""

from collections.abc import Callable
from typing import Final

from lb.balance.failure_attribution import Fault, classify_outcome
from lb.balance.outlier import ABANDONED
from lb.balance.retry import Failure
from lb.http.long_lived import is_long_poll
from lb.http1.client_timeout import client_timeout
from lb.http2.grpc import may_be_streaming_rpc
from lb.proxy.backends.attempts import Attempts
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.clients.client import Client
from lb.proxy.exchanges.attempt_rules import is_excused_by_client_deadline
from lb.proxy.interfaces.backend import BackendExchange, ResponseSource
from lb.proxy.records.result_sampler import has_waited_in_vain
from lb.proxy.sockets.deadlines import NEVER

# How long one side must keep the other waiting to be blamed for its leaving. A client that
# disconnects after waiting this long counts as "abandoned" for the backend; a backend that closes
# after waiting this long for the request body is not penalised. Not Final: tests patch it.
ABANDONED_S = 3.0
# Outlier detection also counts shorter waits, because it compares backends before it blames one.
UNANSWERED_S: Final = 0.25

RecordOutcome = Callable[[LiveEndpoint, Fault, str, float], None]
"""Reports the current attempt to outlier detection, given its endpoint, fault, cause and time."""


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
        # While the client is paused, the response may be there already: we are not reading it.
        if attempts.endpoint is None or not exchange.awaiting_response or client.write_paused:
            return
        # Long polls and streams routinely end when the client leaves or times out.
        if not is_long_poll(exchange.head):
            self.backend_s = now - attempts.started if backend is None else backend.wait_time(now)
            self.unanswered_s = self.backend_s
        elif backend is not None and client_timeout(exchange.head.fields.forwarded) != NEVER:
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
    def is_in_vain(self) -> bool:
        """Whether the request has failed if its client leaves now."""
        return has_waited_in_vain(self._exchange.head, self.total_s)

    @property
    def is_abandoned(self) -> bool:
        """Whether the attempt counts as an error of its backend if the client leaves now."""
        return self.backend_s > ABANDONED_S

    def sample_if_unanswered(self) -> None:
        """Tell the alarms of a complete request whose client leaves before the response."""
        exchange = self._exchange
        is_queued = self._attempts.queued is not None
        exchange.worker.results.add_abandoned(exchange, exchange.head, self.total_s, is_queued=is_queued)

    def report_departure(self, record_outcome: RecordOutcome, *, is_open_stream: bool) -> None:
        """Count the client's departure against the backend if it came after a long wait."""
        exchange, attempts, waited_s, now = self._exchange, self._attempts, self.backend_s, self._now
        # A deploy judges a whole version, so the wait for a place on it counts too.
        if attempts.queued is not None and now - attempts.queued.queued_at > ABANDONED_S:
            attempts.report_unserved(attempts.queued)
        attempts.record_give_up(self.unanswered_s, now)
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
        queue_s = 0.0 if exchange.delays is None else exchange.delays.queue_s
        if waited_s > 0 and queue_s + waited_s > ABANDONED_S:
            attempts.report_to_deploy(Fault.REQUEST, 0, 0.0, now)
