"""
Lets a backend respond to an ACME HTTP-01 challenge for a name that Accord manages too.

A worker does not know the tokens of Accord's orders, which any member may have placed. It therefore
treats a token as Accord's unless the backend has a response for it.
"""

from asyncio import TimerHandle
from time import monotonic
from typing import Final

from lb.balance.retry import Failure
from lb.http.access.acme_challenges import RESPONSE_BYTES_MAX, parse_challenge_response
from lb.http.decision import Challenge
from lb.http.local_reply import reply_body
from lb.http.message import ResponseHead
from lb.http.reply import Reply
from lb.http1.framing import BodyReader, BytesLike, as_bytes
from lb.proxy.interfaces.filters import FilterExchange, ResponseFilter

BACKEND_WAIT_S_MAX: Final = 3.0  # This leaves time for Accord's response before the CA gives up.


class ChallengeFilter(ResponseFilter):
    """Replaces the route's response with its key authorization, or with Accord's if it has none."""

    def __init__(self, exchange: FilterExchange, challenge: Challenge) -> None:
        self._exchange = exchange
        self._challenge = challenge
        self._status = 0
        self._body = b""
        self._timer: TimerHandle | None = exchange.worker.loop.call_later(BACKEND_WAIT_S_MAX, self._give_up)

    def send_head(self, head: ResponseHead, body: BodyReader | None, payload: BytesLike, now: float) -> None:
        self._status = head.status
        self.send_data(payload)

    def send_data(self, payload: BytesLike) -> None:
        if len(self._body) <= RESPONSE_BYTES_MAX:
            self._body += as_bytes(payload)
            if len(self._body) > RESPONSE_BYTES_MAX:
                self._exchange.worker.loop.call_soon(self._give_up)  # The backend is still being read.

    def send_end(self, now: float) -> None:
        self._respond(self._status, self._body)

    def send_reply(self, reply: Reply) -> None:
        self._respond(reply.status, reply_body(reply))

    def fail_attempt(self, failure: Failure, detail: str) -> None:
        if self._status:  # Earlier filters have seen the headers, so no retry is possible.
            self._exchange.discard_response(monotonic())
            self.next_filter.send_reply(self._challenge.own_reply)
        else:
            self.next_filter.fail_attempt(failure, detail)

    def hides_interim_responses(self) -> bool:
        return True

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _give_up(self) -> None:
        self._exchange.end_early(self._challenge.own_reply)

    def _respond(self, status: int, body: bytes) -> None:
        text = parse_challenge_response(body, self._challenge.token) if status == 200 else ""
        self.next_filter.send_reply(Reply(200, "ok", body=text) if text else self._challenge.own_reply)
