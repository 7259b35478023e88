"""One of the two sockets of a relayed connection. Both directions use the same class."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from select import POLLERR, POLLRDHUP
from time import monotonic

from lb.proxy.sockets.raw_socket import abort_transport, poll_socket, read_remaining
from lb.proxy.sockets.tls import tls_layer_of
from lb.proxy.tcp.routes import ByteCounter


def discard(data: bytes) -> None:
    """Drop data that has no receiver."""


class SocketOwner(ABC):
    """A relay, as seen by its sockets."""

    __slots__ = ()

    @abstractmethod
    def on_connected(self, sock: RelaySocket) -> None:
        """Handle a new connection to the backend, after any TLS handshake."""

    @abstractmethod
    def on_eof(self, sock: RelaySocket) -> None:
        """Handle the end of the data from `sock`, whose peer may still be reading."""

    @abstractmethod
    def on_reset(self, sock: RelaySocket) -> None:
        """Handle the loss of `sock`, after which it can neither send nor receive."""

    @abstractmethod
    def on_write_pressure(self, sock: RelaySocket, *, paused: bool) -> None:
        """Handle the write buffer of `sock` becoming full (`paused`), or having room again."""


class RelaySocket:
    """
    The asyncio protocol of a relayed socket. It passes the data that it receives to `forward`.

    Attributes:
        owner: The relay, or None once it has no more use for this socket.
        received: The number of bytes received.
        active_at: The monotonic time at which data last arrived or was accepted by a slow peer.
        eof: The peer has finished sending.
        paused: Reading is paused because the receiver is slow.
    """

    __slots__ = (
        "_count_after_read", "_counter", "active_at", "eof", "forward", "owner", "paused", "received",
        "transport",
    )  # fmt: skip

    def __init__(self, owner: SocketOwner, counter: ByteCounter, now: float) -> None:
        self.owner: SocketOwner | None = owner
        self.transport: asyncio.Transport = None  # type: ignore[assignment]  # set on connect
        self.forward: Callable[[bytes], None] = discard
        self.received = 0
        self.active_at = now
        self.eof = False
        self.paused = False
        self._counter = counter
        self._count_after_read = -1  # The shared counter's value after this socket's last read.

    # Called by the event loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        if self.owner is None:
            transport.abort()  # The attempt was abandoned while this call was pending.
        else:
            self.owner.on_connected(self)

    def data_received(self, data: bytes) -> None:
        size = len(data)
        self.received += size
        self._count_after_read = self._counter.count = self._counter.count + size
        self.active_at = monotonic()
        self.forward(data)

    def eof_received(self) -> bool:
        owner = self.owner
        if owner is None:
            return False
        # If data and a RST arrive together, libuv delivers the data and then reports a normal EOF.
        # Checking for that costs a tenth of a short connection, so it is skipped if another socket has
        # been read in between. With TLS, the data may have had no plaintext, and so was not counted.
        follows_data = self._count_after_read == self._counter.count or self.is_tls
        if follows_data and self.has_error():
            owner.on_reset(self)
        else:
            self.eof = True
            self.transport.pause_reading()  # A TLS peer could keep sending after its close_notify.
            owner.on_eof(self)
        return True

    def connection_lost(self, error: Exception | None) -> None:
        owner = self.owner  # Compiled code would not let a narrowed `self.owner` become None below.
        if owner is None or self.transport is None:  # The connect task reports a failed handshake.
            return
        if not self.eof and not self.is_tls:  # The TLS transport does this itself.
            # A write may have failed before the peer's final data, such as an error message, was read.
            for data in read_remaining(self.transport):
                if data:
                    self.data_received(data)
        if self.owner is not None:  # The data may have ended the relay.
            owner.on_reset(self)

    def pause_writing(self) -> None:
        if self.owner is not None:
            self.owner.on_write_pressure(self, paused=True)

    def resume_writing(self) -> None:
        self.active_at = monotonic()
        if self.owner is not None:
            self.owner.on_write_pressure(self, paused=False)

    # Called by the relay.

    @property
    def is_tls(self) -> bool:
        """Whether Accord encrypts and decrypts the data of this socket."""
        return tls_layer_of(self.transport) is not None

    def set_paused(self, paused: bool) -> None:
        """Pause or resume reading. After EOF this does nothing, or EOF would be reported again."""
        if paused != self.paused and not self.eof:
            self.paused = paused
            if paused:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def has_error(self) -> bool:
        """Whether the connection was reset or has timed out, even if the socket is not being read."""
        return poll_socket(self.transport, POLLERR) & POLLERR != 0

    def has_fin(self) -> bool:
        """Whether the peer has finished sending, even if some of its data has not been read."""
        return poll_socket(self.transport, POLLRDHUP) & POLLRDHUP != 0

    def close(self, *, reset: bool) -> None:
        """Close the socket and stop reporting events. With `reset`, unsent data is lost and RST is sent."""
        if self.owner is None:
            return
        self.owner, self.forward = None, discard
        transport = self.transport
        if transport is not None and not reset:
            transport.close()
        elif transport is not None:
            abort_transport(transport, reset=True)
