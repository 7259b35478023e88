"""
One peer connection: the handshake, followed by consensus messages, RPCs and pings.

After the handshake, both ends behave identically. Each sends a ping twice a second regardless of
other traffic, and replies to the pings that it receives, so silence means that the link or the peer
is dead. Outgoing frames are written in the same event loop iteration. All frames from one read are
dispatched during that read, in order.

`Peers` owns the policy: admission, RPC dispatch and timeouts.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, cast

import orjson

from lb.cluster.transport.frames import (
    BODY_BYTES_MAX,
    BadFrameError,
    FrameKind,
    FrameReader,
    frame_of,
)
from lb.cluster.transport.handshake import (
    Answerer,
    Claim,
    Dialer,
    Mode,
    Purpose,
    Refusal,
    read_refusal,
)
from lb.cluster.transport.security import fingerprint_of, names_of, told_of_tls
from lb.errors import AccordError, OurError

if TYPE_CHECKING:
    from lb.cluster.transport.peers import Peers

Plain = dict[str, Any]

QUEUE_BYTES_MAX: Final = 8 << 20  # Maximum bytes buffered for a peer that reads slowly.
CALLS_MAX: Final = 256  # Maximum outstanding outgoing calls per connection.
METHOD_CHARS_MAX: Final = 64

_CALL: Final = struct.Struct("<IB")  # number, length of the method's name
_NUMBER: Final = struct.Struct("<I")
_NUMBERS: Final = 1 << 32


class CallRefused(AccordError):  # noqa: N818  # A normal RPC response, not a fault.
    """Raised by an RPC handler to reject a call. `code` is a machine-readable word."""

    def __init__(self, code: str, detail: str, hint: str = "") -> None:
        super().__init__(detail, hint)
        self.code = code


class PeerRefused(CallRefused):
    """The handshake or the call was rejected."""


class PeerUnreachable(AccordError):  # noqa: N818  # Named after the state.
    """
    A peer cannot be reached.

    Attributes:
        sent: The call was already sent, so it may have been executed.
        there: A process is listening, but one side does not trust the other's certificate.
        nameless: DNS failed temporarily, so the peer's address is unknown.
    """

    def __init__(
        self, message: str, *, sent: bool = False, there: bool = False, nameless: bool = False
    ) -> None:
        super().__init__(message)
        self.sent = sent
        self.there = there
        self.nameless = nameless


class PeerTimeout(AccordError):  # noqa: N818
    """No response arrived in time. The call may have been executed."""


@dataclass(frozen=True, slots=True)
class PeerStanding:
    """A connected member."""

    name: str
    last_heard_at: float  # On the loop's clock, which is monotonic.


class State(Enum):
    """The lifecycle state of a connection. `GREETING` is the handshake."""

    GREETING = "greeting"
    OPEN = "open"
    CLOSED = "closed"


class PeerConnection(asyncio.Protocol):
    """
    One end of a peer connection.

    Three futures track its progress, and none of them ever holds an exception. `opening` resolves
    when the handshake completes or fails, `finished` when the connection ends, and `over` when the
    socket is closed as well.
    """

    def __init__(self, peers: Peers, side: Dialer | Answerer, purpose: Purpose, where: str) -> None:
        self._peers = peers
        self._side = side
        self._loop = asyncio.get_running_loop()
        self._reader = FrameReader()
        self._transport: asyncio.Transport | None = None
        self._calls: dict[int, asyncio.Future[Plain]] = {}
        self._call_number = 0
        self._held: list[bytes] | None = None  # Frames buffered after the first of this iteration.
        self._held_bytes = 0
        self._written = 0  # Total bytes of all frames written.
        self._left = 0  # How many of those bytes had been flushed at the last check.
        self._moved_at = self._loop.time()  # When flushing last made progress.
        self._purpose = purpose
        self._acts = self._greeting_acts()
        self.state = State.GREETING
        self.reason: Refusal | None = None
        self.proved = False  # The peer has authenticated, so its messages can be trusted.
        self.where = where
        # The names in the peer's certificate, if a CA verified it.
        self.names: tuple[str, ...] = ()
        self.opening: asyncio.Future[None] = self._loop.create_future()
        self.finished: asyncio.Future[None] = self._loop.create_future()
        self.over: asyncio.Future[None] = self._loop.create_future()
        self.born = self._loop.time()
        self.last_byte = self.born
        self.last_heard_at = self.born
        self.ended_at = 0.0

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake."""
        # uvloop's transports have the methods of asyncio's and none of their base classes.
        self._transport = cast("asyncio.Transport", transport)
        if self.is_closed():
            self._transport.abort()  # The connection attempt was abandoned in the meantime.
            return
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tls: ssl.SSLObject = transport.get_extra_info("ssl_object")
        self.names = names_of(tls.getpeercert() or {})
        self._peers.made(self)
        if isinstance(self._side, Dialer):
            shown = fingerprint_of(tls.getpeercert(binary_form=True) or b"")
            self._write(FrameKind.HELLO, self._side.hello(self._purpose, shown))

    def data_received(self, data: bytes) -> None:
        """Dispatch every complete frame."""
        if self.is_closed():
            return
        self.last_byte = self._loop.time()
        try:
            for kind, body in self._reader.feed(data):
                act = self._acts.get(kind)
                if act is None:
                    raise Refusal(
                        "garbage",
                        f"the peer violated the cluster protocol: unexpected frame of type {kind}",
                    )
                self.last_heard_at = self.last_byte
                act(body)
                if self.is_closed():
                    return
        except Refusal as refusal:
            self.refuse(refusal)
        except BadFrameError as error:
            self.end(Refusal("bad-frame", error.message))
        except AccordError as error:
            self.end(Refusal("bad-message", error.message))

    def eof_received(self) -> bool:
        """Close the transport, because a half-closed connection is useless."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        """Fail pending calls and resolve the lifecycle futures."""
        if isinstance(error, ssl.SSLError):
            # The peer rejected our certificate, or the data was modified in transit.
            self.end(Refusal("lost", f"the connection was lost: {told_of_tls(error)}"))
        self.end(self.reason)
        self._transport = None
        if not self.over.done():
            self.over.set_result(None)

    # Interface for `Peers` and RPC handlers

    @property
    def ours(self) -> Claim:
        """The identity that this side presented in the handshake."""
        return self._side.ours.claim

    @property
    def peer(self) -> Claim:
        """The identity that the peer presented. It is verified once the connection is open."""
        assert self._side.peer is not None, "internal error: the cluster handshake is incomplete"
        return self._side.peer

    @property
    def boot(self) -> bytes:
        """The peer's boot ID, which is unique to each process."""
        return self._side.boot

    @property
    def greeted(self) -> bool:
        """Whether `peer` is known."""
        return self._side.peer is not None

    def is_closed(self) -> bool:
        """Return whether the connection has ended, even if data is still being flushed."""
        return self.state is State.CLOSED

    @property
    def dialled(self) -> bool:
        """Whether this side initiated the connection."""
        return isinstance(self._side, Dialer)

    @property
    def purpose(self) -> Purpose:
        """The purpose that the initiating side declared."""
        return self._side.purpose

    @property
    def secret(self) -> bytes | None:
        return self._side.secret

    @property
    def of_one_group(self) -> bool:
        """Whether both ends are members of the same cluster."""
        return self.ours.is_member and self.peer.is_member and self.ours.group == self.peer.group

    @property
    def waiting(self) -> int:
        """The number of bytes buffered for sending."""
        if self._transport is None:
            return 0
        return self._held_bytes + self._transport.get_write_buffer_size()

    def send(self, data: bytes) -> bool:
        """Send a consensus message. Return False if not open or if the send buffer is full."""
        assert len(data) <= BODY_BYTES_MAX, "internal error: a Raft message is too large"
        if self.state is not State.OPEN or self.waiting + len(data) > QUEUE_BYTES_MAX:
            return False
        self._write(FrameKind.RAFT, data)
        return True

    def ping(self) -> None:
        if self.state is State.OPEN and self.waiting < QUEUE_BYTES_MAX:
            self._write(FrameKind.PING, b"")

    def stuck_for(self, now: float) -> float:
        """Return the seconds for which buffered data has made no progress. `now` is loop time."""
        left = self._written - self.waiting
        if left != self._left or left == self._written:
            self._left, self._moved_at = left, now
        return now - self._moved_at

    async def call(self, method: str, params: Plain) -> Plain:
        """
        Call `method` on the peer and return its result. The caller must apply a timeout.

        Raises:
            PeerRefused: The peer rejected the call.
            PeerUnreachable: The connection is closed or lost, or too many calls are pending.
            OurError: The parameters do not fit in a frame.
        """
        body = orjson.dumps(params)
        name = method.encode()
        assert len(name) <= METHOD_CHARS_MAX, "internal error: a cluster call's name is too long"
        if len(body) > BODY_BYTES_MAX - _CALL.size - METHOD_CHARS_MAX:
            raise OurError(
                f"the {method} call is too large ({len(body)} bytes) to send to another "
                "cluster member"
            )
        if self.state is not State.OPEN:
            raise PeerUnreachable(f"the cluster connection to {self.where} is closed")
        if len(self._calls) >= CALLS_MAX or self.waiting + len(body) > QUEUE_BYTES_MAX:
            raise PeerUnreachable(
                f"too many calls to cluster member {self.where} are waiting for a response"
            )
        self._call_number = number = (self._call_number + 1) % _NUMBERS
        answer: asyncio.Future[Plain] = self._loop.create_future()
        self._calls[number] = answer
        self._write(FrameKind.CALL, _CALL.pack(number, len(name)) + name + body)
        try:
            return await answer
        finally:
            self._calls.pop(number, None)

    def answer(self, number: int, result: Plain) -> None:
        body = orjson.dumps(result)
        if len(body) + _NUMBER.size > BODY_BYTES_MAX:
            self.fail_call(
                number,
                CallRefused(
                    "too-large",
                    f"the response is too large ({len(body)} bytes) to send to another "
                    "cluster member",
                ),
            )
        elif self.waiting + len(body) > QUEUE_BYTES_MAX:
            self.end(Refusal("slow", "the peer is not reading the responses to its calls"))
        elif self.state is State.OPEN:
            self._write(FrameKind.ANSWER, _NUMBER.pack(number) + body)

    def fail_call(self, number: int, why: CallRefused) -> None:
        if self.state is State.OPEN and self.waiting < QUEUE_BYTES_MAX:
            text = Refusal(why.code, why.message, why.hint).to_bytes()
            self._write(FrameKind.FAILURE, _NUMBER.pack(number) + text)

    def refuse(self, refusal: Refusal) -> None:
        """Close the connection, sending the reason unless it came from the peer."""
        if self.state is not State.CLOSED and not refusal.heard:
            self._write(FrameKind.REFUSED, refusal.to_bytes())
        self.end(refusal)

    def end(self, reason: Refusal | None = None) -> None:
        """Close once buffered data is flushed. Pending calls fail, and further input is ignored."""
        if self.state is State.CLOSED:
            return
        self.state, self.reason, self.ended_at = State.CLOSED, reason, self._loop.time()
        for answer in self._calls.values():
            if not answer.done():
                answer.set_exception(
                    PeerUnreachable(f"lost the connection to {self.where}", sent=True)
                )
        self._calls.clear()
        if self._transport is not None:
            self._let_go()
            self._transport.close()
        self._peers.ended(self, reason)
        self.finished.set_result(None)
        if not self.opening.done():
            self.opening.set_result(None)

    def abort(self) -> None:
        """Close immediately, discarding buffered data."""
        self.end(self.reason)
        if self._transport is not None:
            self._transport.abort()

    def give_up(self) -> None:
        """Abandon a connection attempt, for which the loop will not call `connection_lost`."""
        self.abort()
        if not self.over.done():
            self.over.set_result(None)

    # Frame handlers

    def _greeting_acts(self) -> dict[int, Callable[[bytes], None]]:
        """Return the handlers for the frames allowed at the start of the handshake."""
        if isinstance(self._side, Dialer):
            return {FrameKind.WELCOME: self._welcomed, FrameKind.REFUSED: self._refused}
        return {FrameKind.HELLO: self._hello, FrameKind.REFUSED: self._refused}

    def _hello(self, body: bytes) -> None:
        assert isinstance(self._side, Answerer)
        welcome = self._side.greeted(body)
        self._check_name()
        self._write(FrameKind.WELCOME, welcome)
        self._acts = {FrameKind.PROOF: self._dialer_proved, FrameKind.REFUSED: self._refused}

    def _welcomed(self, body: bytes) -> None:
        assert isinstance(self._side, Dialer)
        proof = self._side.welcomed(body)
        self._check_name()
        self._write(FrameKind.PROOF, proof)
        self._acts = {FrameKind.PROOF: self._answerer_proved, FrameKind.REFUSED: self._refused}

    def _dialer_proved(self, body: bytes) -> None:
        assert isinstance(self._side, Answerer)
        self._write(FrameKind.PROOF, self._side.proved(body))
        self._get_ready()

    def _answerer_proved(self, body: bytes) -> None:
        assert isinstance(self._side, Dialer)
        self._side.proved(body)
        self._get_ready()

    def _check_name(self) -> None:
        """With CA-signed certificates, check the claimed name before the claim is used."""
        if self._side.ours.mode is Mode.CERTIFICATES and self.peer.name not in self.names:
            raise Refusal(
                "wrong-name",
                f"the cluster member's certificate is for {', '.join(self.names) or 'no name'}, "
                f"not {self.peer.name}",
                "create a certificate for each member's name with `lb cluster cert`",
            )

    def _get_ready(self) -> None:
        """After mutual authentication, run the admission check and send READY."""
        self.proved = True
        self._reader.open_up()
        self._acts = {FrameKind.READY: self._ready, FrameKind.REFUSED: self._refused}
        self._peers.admit(self)
        self._write(FrameKind.READY, b"")

    def _ready(self, body: bytes) -> None:
        self._acts = {
            FrameKind.RAFT: self._raft,
            FrameKind.PING: self._ping,
            FrameKind.PONG: self._pong,
            FrameKind.CALL: self._call,
            FrameKind.ANSWER: self._answered,
            FrameKind.FAILURE: self._failed,
            FrameKind.REFUSED: self._refused,
        }
        self.state = State.OPEN
        self._peers.opened(self)
        if not self.opening.done():
            self.opening.set_result(None)

    def _refused(self, body: bytes) -> None:
        raise read_refusal(body)

    def _raft(self, body: bytes) -> None:
        self._peers.on_raft_message(self, body)

    def _ping(self, body: bytes) -> None:
        if self.waiting < QUEUE_BYTES_MAX:
            self._write(FrameKind.PONG, body)

    def _pong(self, body: bytes) -> None:
        """Do nothing: `data_received` has already recorded that the peer is alive."""

    def _call(self, body: bytes) -> None:
        if len(body) < _CALL.size:
            raise BadFrameError("truncated call from a cluster member")
        number, size = _CALL.unpack_from(body)
        name = body[_CALL.size : _CALL.size + size]
        params = _mapping(body[_CALL.size + size :])
        self._peers.called(self, number, name.decode("ascii", "replace"), params)

    def _answered(self, body: bytes) -> None:
        result = _mapping(body[_NUMBER.size :])
        answer = self._waiting_for(body)
        if answer is not None:
            answer.set_result(result)

    def _failed(self, body: bytes) -> None:
        answer = self._waiting_for(body)
        if answer is not None:
            why = read_refusal(body[_NUMBER.size :])
            answer.set_exception(PeerRefused(why.code, why.message, why.hint))

    def _waiting_for(self, body: bytes) -> asyncio.Future[Plain] | None:
        """Remove and return the future for a response, or None if the response is too late."""
        if len(body) < _NUMBER.size:
            raise BadFrameError("truncated response from a cluster member")
        answer = self._calls.pop(_NUMBER.unpack_from(body)[0], None)
        return None if answer is None or answer.done() else answer

    def _write(self, kind: int, body: bytes) -> None:
        """
        Write the first frame of a loop iteration immediately, and coalesce the rest.

        Otherwise, each frame would cost a system call.
        """
        if self._transport is None:
            return
        frame = frame_of(kind, body)
        self._written += len(frame)
        if self._held is not None:
            self._held.append(frame)
            self._held_bytes += len(frame)
        else:
            self._transport.write(frame)
            self._held = []
            self._loop.call_soon(self._let_go)

    def _let_go(self) -> None:
        held, self._held, self._held_bytes = self._held, None, 0
        if held and self._transport is not None:
            self._transport.write(b"".join(held))


def _mapping(text: bytes) -> Plain:
    try:
        plain = orjson.loads(text)
    except orjson.JSONDecodeError:
        raise BadFrameError("a cluster member's call or response is not valid JSON") from None
    if not isinstance(plain, dict):
        raise BadFrameError("a cluster member's call or response is not a JSON object")
    return plain
