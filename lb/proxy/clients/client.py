"""The client's end of an exchange: what each protocol that clients speak has to offer."""

from __future__ import annotations

from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING

from lb.errors import ClientError
from lb.http1.client_info import ClientInfo
from lb.http1.framing import BodyReader, Octets
from lb.http1.head import RequestHead, ResponseHead
from lb.http1.replies import Reply
from lb.model import Listener
from lb.proxy.backends.logins import Logins
from lb.proxy.sockets.deadlines import NEVER

if TYPE_CHECKING:
    import asyncio

    from lb.proxy.clients.client_http1 import ClientConnection
    from lb.proxy.clients.client_http2 import Http2Connection
    from lb.proxy.clients.proxies_in_front import ProxiesInFront
    from lb.proxy.route_stats import WorkerState
    from lb.proxy.running import RunningExchange
    from lb.proxy.sockets.tls_contexts import ServerTls

SILENCE_S = 0.2  # of a client that may be waiting for us, within a body
RATE_GRACE_S = 5.0  # of `limits.body_rate` that a client may be behind with


class Server(ABC):
    """What clients know of who serves them."""

    worker: WorkerState
    in_front: ProxiesInFront

    @abstractmethod
    def is_unwanted(self, client: ClientConnection) -> bool:
        """
        Whether a client is blocked, and may not even be told so, as it takes others' room.

        With plenty of that it has an answer to each request.
        """

    @abstractmethod
    def tls_of(self, listener: Listener) -> ServerTls | None:
        """Return how a listener speaks TLS, None if it does not."""

    @abstractmethod
    def speak_http2(
        self, client: ClientConnection, transport: asyncio.Transport, octets: bytes = b""
    ) -> None:
        """Have a client's connection go on in HTTP/2; `octets` are what came of it."""

    @abstractmethod
    def open_exchange(self, client: Client, head: RequestHead, started: float) -> None:
        """Find where a request goes, and begin. ClientError where it can go nowhere."""

    @abstractmethod
    def answer(
        self,
        client: Client,
        head: RequestHead,
        started: float,
        reply: Reply,
        info: ClientInfo | None = None,
    ) -> None:
        """Answer a request that needs no route; `info`: whose it is, if not the connection's."""

    @abstractmethod
    def refuse(self, client: Client, reply: Reply, octets: bytes) -> None:
        """Answer what is no request."""

    @abstractmethod
    def closed(self, client: ClientConnection | Http2Connection) -> None:
        """Learn that a client has gone."""


class Client(ABC):
    """
    The client's end of an exchange: an HTTP/1.1 connection, or a stream of another protocol.

    Each method that sends something returns how many octets that took.
    """

    __slots__ = (
        "_awaits_silence", "_due", "clogged", "deadline", "exchange", "info", "listener", "logins",
    )  # fmt: skip

    listener: Listener  # It may be replaced between two exchanges.
    info: ClientInfo  # whom the connection itself comes from
    exchange: RunningExchange | None
    clogged: bool  # It reads slower than we send.
    logins: Logins | None  # Backend connections over which it has logged in.
    deadline: float
    _awaits_silence: bool  # the exchange is to be told of one
    _due: float  # when a body is too slow for `limits.body_rate`

    @property
    @abstractmethod
    def trailers(self) -> bytes:
        """What came after the request's body: lines, each with its CRLF."""

    # The response.

    @abstractmethod
    def send_interim(self, head: ResponseHead) -> int:
        """Send a 1xx response of the backend's."""

    @abstractmethod
    def send_head(
        self, request: RequestHead, head: ResponseHead, body: BodyReader | None, payload: Octets
    ) -> int:
        """Send a final response's head, and what is there of its body."""

    @abstractmethod
    def send_data(self, payload: Octets) -> int:
        """Send more of the body, or octets of a tunnel."""

    @abstractmethod
    def send_end(self) -> int:
        """Send what the body's end needs, its trailers included."""

    @abstractmethod
    def send_reply(self, reply: Reply, method: bytes) -> int:
        """Send an answer of our own."""

    @abstractmethod
    def send_switch(self, head: ResponseHead) -> int:
        """Send a 101: what is sent from here on are octets of a tunnel."""

    @property
    def reads_ahead(self) -> bool:
        """Whether there is memory for much more of the response than the client has read."""
        return True

    def bare_transport(self) -> asyncio.Transport | None:
        """Return where more of a body may go as it is, past us; None where it may not now."""
        return None

    @abstractmethod
    def keep_alive(self) -> None:
        """Let TCP notice a client that vanished without a word."""

    @abstractmethod
    def end_after_this(self) -> None:
        """Have the connection carry no request after this one."""

    @abstractmethod
    def finished(self, now: float) -> None:
        """Learn that the exchange has ended: next request, or close."""

    @abstractmethod
    def cut(self) -> None:
        """Close at once, so that nobody takes a part of the response for the whole."""

    # The request's body.

    @abstractmethod
    def give_early(self) -> None:
        """Hand on now what came of it with its head, so that both leave together."""

    @abstractmethod
    def hold(self) -> None:
        """Read no more of it."""

    @abstractmethod
    def release(self) -> None:
        """Read on."""

    @abstractmethod
    def invite(self) -> None:
        """Send a 100 of our own: the client may hold its body back until somebody asks for it."""

    @abstractmethod
    def invited(self) -> None:
        """Learn that the client has been asked for its body, which is due from now on."""

    @abstractmethod
    def await_silence(self) -> None:
        """Call `client_silent` once nothing more of it comes for a moment."""

    @abstractmethod
    def switch(self) -> None:
        """Take what comes from here on for octets of a tunnel."""

    # Whom a backend is told of, and who is counted.

    @abstractmethod
    def proxy_header(self, version: str, address: str) -> bytes:
        """Return the PROXY header that tells a backend of whom this is: of `address`."""

    @abstractmethod
    def met_limit(self, limit: str) -> None:
        """Count that the client met a limit, by its key."""

    def reply_to(self, error: ClientError) -> Reply:
        """Return the answer to what cannot be passed on, and count the limit that it met."""
        end = "too_large" if error.status in (413, 414, 431) else "client_error"
        hint = f" ({error.hint})" if error.hint else ""
        if error.hint.startswith("limits."):
            hint = f" ({self.setting(error.hint)})"
            self.met_limit(error.hint.removeprefix("limits."))
        return Reply(error.status, end, error.message + hint)

    @abstractmethod
    def _may_stall(self) -> float:
        """Return for how many seconds it may send nothing of a body."""

    def _stall_deadline(self) -> float:
        return monotonic() + (SILENCE_S if self._awaits_silence else self._may_stall())

    def _await_body(self) -> None:
        """Set the clocks of a body that is due from now on."""
        self.deadline = self._stall_deadline()
        if self.listener.limits.body_rate and self.deadline != NEVER:
            self._due = monotonic() + RATE_GRACE_S
            self.deadline = min(self.deadline, self._due)
        else:
            self._due = NEVER

    def _keep_pace(self, octets: int) -> None:
        """Give time for what came: so much as it should have taken, and no credit beyond."""
        earned = self._due + octets / self.listener.limits.body_rate
        self._due = min(earned, monotonic() + RATE_GRACE_S)
        self.deadline = min(self.deadline, self._due)

    def give_up_body(self, exchange: RunningExchange, now: float) -> None:
        """End an exchange whose client is behind with its body: too slow, or silent."""
        if now >= self._due:
            self.met_limit("body_rate")
            detail = (
                f"the request body is arriving more slowly than {self.setting('limits.body_rate')}"
            )
            exchange.client_stalled("client_slow", detail)
        else:
            detail = f"{self.setting('timeouts.stall')} expired while waiting for the request body"
            exchange.client_stalled("client_timeout", detail)

    def setting(self, key: str) -> str:
        """Return a key of the client's listener, as the config has it."""
        return f"listener.{self.listener.name}.{key}"
