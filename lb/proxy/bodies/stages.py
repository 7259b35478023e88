"""
What a response passes on its way to the client: a row of stages, which is mostly empty.

They stand in this order: who keeps a copy for others, plugins, who holds it for a slow client. A
tunnel has the row to itself. What a backend tells the exchange goes to the first stage, which hands
it on to the one `after` it, changed or not, now or later; after the last stands the exchange, which
sends it.

Nobody else asks who wants to see a body. Where the row is empty the kernel may move it, so a stage
that has seen enough leaves: `RunningExchange.leave`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lb.balance.retry import Failure
from lb.http1.framing import BodyReader, Octets
from lb.http1.head import ResponseHead
from lb.http1.replies import Reply

if TYPE_CHECKING:
    from lb.proxy.running import RunningExchange


class ResponseStage:
    """One of the row; as it stands here, it passes everything on."""

    __slots__ = ("after",)

    after: (
        ResponseStage | RunningExchange
    )  # nearer to the client; said by `RunningExchange.arrange`

    # From the backend on.

    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        """Take a final response's head, and what came of its body with it."""
        self.after.send_head(head, body, payload, now)

    def send_data(self, payload: Octets) -> None:
        """Take more of the body."""
        self.after.send_data(payload)

    def send_end(self, now: float) -> None:
        """Learn that it is whole; the backend has been let go."""
        self.after.send_end(now)

    def send_reply(self, reply: Reply) -> None:
        """Take an answer of our own, which comes instead of a response."""
        self.after.send_reply(reply)

    def fail_try(self, failure: Failure, detail: str) -> None:
        """Learn that the backend has failed: another try may follow, if no head has passed."""
        self.after.fail_try(failure, detail)

    # From the client on: what it sends goes to the exchange's `inlet` first, if there is one.

    def request_data(self, payload: bytes, *, whole: bool) -> None:
        """Take octets of the request's body, or of a tunnel."""

    def client_ended(self) -> None:
        """Learn that the client says no more into a tunnel."""

    def say_goodbye(self) -> None:
        """Tell a backend that a tunnel is over."""

    # From the client back: the last stage is asked first.

    def pause(self) -> bool:
        """Learn that the client is slow; say whether what comes meanwhile finds room here."""
        return False

    def resume(self) -> bool:
        """Learn that the client has caught up; say whether the backend goes on by our word."""
        return False

    def close(self) -> None:
        """Learn that the exchange is over, whole or not: hold nothing any more."""
