"""
What others know of an exchange: its two ends, and all that it may have to wait for.

`exchange.py` has what happens then. Nobody but the server, who begins one, looks there.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from lb.balance.retry import Failure
from lb.http1.client_info import ClientInfo
from lb.http1.framing import BodyReader, Octets
from lb.http1.head import RequestHead, ResponseHead
from lb.http1.replies import Reply
from lb.telemetry.record import Record

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.backends.backend import Backend
    from lb.proxy.backends.endpoint import LiveEndpoint
    from lb.proxy.bodies.stages import ResponseStage
    from lb.proxy.route_stats import WorkerState


class RunningExchange(Record, ABC):
    """An exchange as it is told what happens; who may tell it stands above each part."""

    __slots__ = (
        "barred", "client_info", "head", "left", "stages", "started", "upgrade", "waited_since",
        "waits", "worker",
    )  # fmt: skip
    __deletable__ = ("head",)  # For mypyc.

    head: RequestHead  # as it came
    client_info: ClientInfo
    worker: WorkerState  # whose room its body takes
    started: float
    left: bool  # the client has, probably, and the backend knows
    upgrade: bytes  # the protocol to ask for
    barred: Sequence[LiveEndpoint]  # who may not have it
    stages: tuple[ResponseStage, ...]  # that its response passes
    # Set on a cache miss only: when it first missed, and how many other fetches it has waited for.
    waited_since: float
    waits: int

    # The client's end: what comes of the request.

    @abstractmethod
    def request_data(self, payload: Octets, *, whole: bool) -> None:
        """Take octets of the request's body, decoded; `whole`: they are the last."""

    @abstractmethod
    def request_passed(self, octets: int, untaken: bytes, *, whole: bool) -> None:
        """Count what went past us, and send on what the backend did not take at once."""

    @abstractmethod
    def bare_backend(self) -> asyncio.Transport | None:
        """Return where more of the body may go past us, None where somebody here is to see it."""

    @property
    @abstractmethod
    def is_whole(self) -> bool:
        """Whether the request's end has come from the client."""

    @property
    @abstractmethod
    def body_held(self) -> int:
        """The bytes of memory that hold the request body for a backend or a retry."""

    @property
    @abstractmethod
    def body_unsent(self) -> int:
        """The bytes of the request body that wait for the backend to read them."""

    @property
    @abstractmethod
    def reads_ahead(self) -> bool:
        """Whether the backend may get a larger window than its first."""

    @property
    @abstractmethod
    def has_backend(self) -> bool:
        """Whether a backend takes it, or what follows of its body."""

    @property
    @abstractmethod
    def unanswered(self) -> bool:
        """Whether the client waits for the beginning of a final answer."""

    @property
    @abstractmethod
    def queued(self) -> bool:
        """Whether it waits for an endpoint that has room."""

    @abstractmethod
    def client_silent(self) -> None:
        """The client has sent nothing for a moment: it may be waiting for us."""

    @abstractmethod
    def client_stalled(self, end: str, detail: str) -> None:
        """The client has not sent more of its body in time, or not enough of it."""

    @abstractmethod
    def malformed(self, detail: str) -> None:
        """The client's body is none (RFC 9112 7.1)."""

    @abstractmethod
    def client_left(self) -> None:
        """The client has ended its side: it may still listen, but mostly it has gone."""

    @abstractmethod
    def client_lost(self, end: str = "client_closed") -> None:
        """Learn that nobody wants the response any more."""

    @abstractmethod
    def client_ended(self) -> None:
        """The client says no more into a tunnel; it may still listen."""

    @property
    @abstractmethod
    def tunnels(self) -> bool:
        """Whether it has become a tunnel."""

    @abstractmethod
    def say_goodbye(self) -> None:
        """Tell both ends of a WebSocket that it is over (RFC 6455 7.4.1)."""

    @abstractmethod
    def pause_response(self) -> None:
        """The client reads slower than the backend sends."""

    @abstractmethod
    def resume_response(self) -> None:
        """The client has caught up, or a plugin has that waited."""

    # A backend to come: its place, and its connection.

    @abstractmethod
    def admitted(self, endpoint: LiveEndpoint, now: float) -> None:
        """Leave the upstream's queue for an endpoint."""

    @abstractmethod
    def queue_timed_out(self) -> None:
        """Learn that no endpoint had room in time."""

    @abstractmethod
    def connected(self, connection: Backend, seconds: float) -> None:
        """Send the request on a connection just made."""

    @abstractmethod
    def connect_failed(self, failure: Failure, detail: str) -> None:
        """Learn that the endpoint cannot be connected to."""

    # The backend's end: what comes of the response.

    @abstractmethod
    def hold_request(self) -> None:
        """The backend reads slower than the client sends."""

    @abstractmethod
    def release_request(self) -> None:
        """The backend has caught up."""

    @property
    @abstractmethod
    def repeatable(self) -> bool:
        """Whether it may be sent again though a backend may have worked on it."""

    @property
    @abstractmethod
    def claimed(self) -> tuple[str, ...]:
        """Fields that plugins have written or taken out: no other way leads to a backend."""

    @property
    @abstractmethod
    def tunnel_s(self) -> float:
        """For how long a tunnel, or who waits for news, may be silent."""

    @abstractmethod
    def brought_page(self) -> None:
        """Learn that the upstream answers more than calls of gRPC's."""

    @abstractmethod
    def interim(self, head: ResponseHead) -> None:
        """Pass on a 1xx response (RFC 9110 15.2), not to an HTTP/1.0 client."""

    @abstractmethod
    def response_started(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        """Take a response's head, and what came of its body with it."""

    @abstractmethod
    def response_continued(self, payload: Octets) -> None:
        """Take more of a response's body."""

    @abstractmethod
    def bare_client(self) -> asyncio.Transport | None:
        """Return where more of the body may go past us, None where somebody here is to see it."""

    @abstractmethod
    def response_passed(self, octets: int) -> None:
        """Count what went past us."""

    @abstractmethod
    def trailed(self, trailers: bytes) -> None:
        """Take what follows a response's body: gRPC says there how a call went."""

    @abstractmethod
    def response_ended(self, now: float, *, reusable: bool) -> None:
        """Take the end of a response; `reusable`: its connection may carry another."""

    @abstractmethod
    def switched(self, head: ResponseHead, payload: bytes, now: float) -> None:
        """Take a 101 that was asked for: from here on, octets pass both ways."""

    @abstractmethod
    def backend_failed(self, failure: Failure, detail: str) -> None:
        """Learn that the try has failed: another one follows, or an answer of our own."""

    @abstractmethod
    def keep_alive(self) -> None:
        """Let TCP notice either end that vanished without a word: there may be none for long."""

    @abstractmethod
    def keep_login(self, connection: Backend, now: float) -> None:
        """Keep the connection over which the client has logged in for it alone."""

    # What answers in a backend's place: see `LocalOrigin`.

    @property
    @abstractmethod
    def over(self) -> bool:
        """Whether it has ended."""

    @property
    @abstractmethod
    def goes_out(self) -> bool:
        """Whether there is an upstream for it."""

    @abstractmethod
    def answer(self, reply: Reply) -> None:
        """Answer by ourselves; ends the exchange."""

    @abstractmethod
    def serve(self, origin: Backend) -> None:
        """Have an origin inside us answer, and no backend."""

    @abstractmethod
    def look_again(self, now: float) -> None:
        """Learn that the folder lacks it, or what became of a kept answer that it waited for."""

    @property
    @abstractmethod
    def logged_in(self) -> bool:
        """Whether the client has logged in with its connection, which says so from then on."""

    @property
    @abstractmethod
    def outgoing(self) -> RequestHead:
        """The head as it goes on."""

    @abstractmethod
    def forwarded_head(self) -> RequestHead:
        """Return `outgoing` with the headers that the upstream's settings add."""

    @abstractmethod
    def forwarded_host(self) -> bytes:
        """Return the Host that a backend would get, or b"" if it is the backend's own address."""

    @abstractmethod
    def forwarded_lines(self) -> bytes:
        """Return all header lines that a backend would get, except X-Request-ID."""

    @property
    @abstractmethod
    def has_content(self) -> bool:
        """Whether there is more to it than its head."""

    @abstractmethod
    def alter(self, head: RequestHead) -> None:
        """Have another head sent on; the body has not been sent on yet, and follows it."""

    # The stages that a response passes, and what stands after the last one: see `ResponseStage`.

    def arrange(self, *stages: ResponseStage) -> None:
        """Have the response pass these, in this order."""
        after: ResponseStage | RunningExchange = self
        for stage in reversed(stages):
            stage.after = after
            after = stage
        self.stages = stages

    def precede(self, stage: ResponseStage) -> None:
        """Have the response pass this one before all others."""
        stage.after = self.stages[0] if self.stages else self
        self.stages = (stage, *self.stages)

    def leave(self, stage: ResponseStage) -> None:
        """Have no more of the response pass there."""
        stages = self.stages
        if len(stages) == 1 and stages[0] is stage:  # As mostly.
            self.stages = ()
        else:
            self.arrange(*[each for each in stages if each is not stage])

    @abstractmethod
    def send_head(
        self, head: ResponseHead, body: BodyReader | None, payload: Octets, now: float
    ) -> None:
        """Send a response's head to the client, and what came of its body with it."""

    @abstractmethod
    def send_data(self, payload: Octets) -> None:
        """Send more of its body."""

    @abstractmethod
    def send_end(self, now: float) -> None:
        """End the response, and with it the exchange."""

    @abstractmethod
    def send_reply(self, reply: Reply) -> None:
        """Send an answer of our own, and end the exchange."""

    @abstractmethod
    def fail_try(self, failure: Failure, detail: str) -> None:
        """Try elsewhere, answer, or cut the response short."""

    @abstractmethod
    def pause_backend(self) -> None:
        """Read no more of the response."""

    @abstractmethod
    def resume_backend(self) -> None:
        """Read it on."""

    @abstractmethod
    def dismiss_backend(self, now: float) -> None:
        """Want no more of what the backend has begun to say; it is judged by that alone."""

    @abstractmethod
    def buffer_moved(self) -> None:
        """The disk has taken or given octets of the request's body."""

    # An edition, and whoever has it end early.

    @abstractmethod
    def uses(self, endpoints: Container[LiveEndpoint]) -> bool:
        """Whether it runs on one of these."""

    @abstractmethod
    def ask_to_end(self) -> None:
        """The backend has left, and `drain.soft` has passed: be the last on this connection."""

    @abstractmethod
    def overdue(self) -> None:
        """The backend has left, and `drain.force` has passed."""

    @abstractmethod
    def watches_in_vain(self) -> None:
        """
        Let a gRPC client watch the health of another backend: it asks again by itself.

        To that client we are one server. Once this backend says that it serves no more, all calls
        would fail there, whoever could take them.
        """

    @abstractmethod
    def end_early(self, reply: Reply, *, late: bool = False) -> None:
        """
        End now: by an answer if none has begun, else by cutting the response short.

        `late`: because the backend has kept us waiting.
        """
