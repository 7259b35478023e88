"""An in-process proxy with HTTP/3, and a blocking client for it."""

import os
import select
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from time import monotonic
from typing import TYPE_CHECKING, Any, Self

from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, Origin, Proxy, response, response_script
from harness.wire.tls import PEM_FILES, TLS
from lb.ipc.supervisor_messages import OpenQuicSocket
from lb.model import Listener
from lb.net.quic_resets import StatelessResets
from lb.net.quic_steering import UDP_PREFIX
from lb.proxy.listeners.quic_sockets import QuicSockets
from lb.supervisor.udp_sockets import configure_udp_socket
from quic.peer import Field, Peer, Response, head, request

if TYPE_CHECKING:
    from lb.proxy.listeners.quic_listener import QuicListener

POLL_S = 0.005
OK = response_script(response())


class Client(Peer):
    """
    A connection on its own socket. It sends and receives only while a method runs.

    Attributes:
        received: Every datagram that has arrived.
        sent_bytes: The size of all datagrams that were sent.
    """

    def __init__(self, port: int, source: str = "127.0.0.1", **options: Any) -> None:
        super().__init__(monotonic(), **options)
        self.sock = udp_socket(port, source)
        self.received: list[bytes] = []
        self.sent_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def flush(self) -> None:
        """Send what is due."""
        for datagram in self.datagrams(monotonic()):
            self.sent_bytes += self.sock.send(datagram)

    def read(self) -> None:
        """Wait briefly for datagrams, and process them without replying."""
        select.select([self.sock], [], [], POLL_S)
        for datagram in waiting_datagrams(self.sock):
            self.received.append(datagram)
            self.receive(datagram, monotonic())

    def run_until(self, condition: Callable[[], object], *, replies: bool = True) -> None:
        """Exchange packets until `condition` holds. Without `replies`, only receive."""
        deadline = monotonic() + DEADLINE_S
        while not condition():
            assert monotonic() < deadline, f"the condition did not come true; closed with {self.close_code}"
            if replies:
                self.flush()
            self.read()

    def connect(self) -> Self:
        """Complete the handshake on both sides."""
        self.run_until(lambda: self.quic._handshake_confirmed or self.close_code is not None)
        assert self.close_code is None
        return self

    def send(self, path: bytes = b"/", *more: Field) -> int:
        """Send a GET request, and return its stream ID."""
        stream = self.open(head(request(path, *more)))
        self.flush()
        return stream

    def wait(self, stream: int) -> Response:
        """Exchange packets until the stream or the connection ends."""
        reply = self.responses[stream]
        self.run_until(lambda: reply.ended or reply.reset is not None or self.close_code is not None)
        return reply

    def ask(self, path: bytes = b"/", *more: Field) -> Response:
        """Send a GET request, and return its response."""
        return self.wait(self.send(path, *more))

    def wait_for_close(self) -> int | None:
        """Exchange packets until the connection is closed, and return the error code."""
        self.run_until(lambda: self.close_code is not None)
        return self.close_code


def udp_socket(port: int, source: str = "127.0.0.1") -> socket.socket:
    """Return a non-blocking socket that is connected to a local port."""
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    sock.bind((source, 0))
    sock.connect(("127.0.0.1", port))
    sock.setblocking(False)
    return sock


def waiting_datagrams(sock: socket.socket) -> list[bytes]:
    """Return the datagrams that have arrived."""
    datagrams = []
    with suppress(BlockingIOError):
        while True:
            datagrams.append(sock.recv(2048))
    return datagrams


class Server:
    """A running proxy, its backend and its UDP socket. It closes the clients that it has created."""

    def __init__(self, proxy: Proxy, origin: Origin, stack: ExitStack) -> None:
        self.proxy, self.origin, self._stack = proxy, origin, stack
        sock = socket.socket(type=socket.SOCK_DGRAM)
        configure_udp_socket(sock)
        sock.bind(("127.0.0.1", 0))
        self.port: int = sock.getsockname()[1]
        message = OpenQuicSocket(UDP_PREFIX + proxy.listener.addresses[0], 0, os.urandom(32).hex())
        sockets = proxy.call(lambda: QuicSockets(proxy.server, StatelessResets()))
        proxy.call(lambda: sockets.open(message, sock))
        stack.callback(proxy.call, sockets.close)
        self.listener: QuicListener = sockets._listeners[message.address]

    def client(self, source: str = "127.0.0.1", **options: Any) -> Client:
        """Return a client that has sent nothing yet."""
        return self._stack.enter_context(Client(self.port, source, **options))

    def connect(self, **options: Any) -> Client:
        """Return a client whose handshake is complete."""
        return self.client(**options).connect()

    def count(self, metric: str, label: str, value: str) -> float:
        """Return the sum of the series of a counter that have this label."""
        return self.proxy.reading.refresh().sum_by(metric, label).get((value,), 0)

    @property
    def handshakes(self) -> int:
        """The number of open handshakes."""
        return int(self.proxy.call(lambda: len(self.listener._handshakes)))

    @property
    def connections(self) -> int:
        """The number of connections, including the open handshakes."""
        return int(self.proxy.call(lambda: len(set(self.listener.transports.values()))))

    @property
    def memory(self) -> int:
        """The bytes that the binding holds for all connections."""

        def measure() -> int:
            connections = {each.connection for each in self.listener.transports.values()}
            return sum(each.held_bytes + each.library_bytes for each in connections)

        return int(self.proxy.call(measure))


@contextmanager
def serving(
    script: Callable[[Connection, int], None] = OK,
    listener: Listener = LISTENER,
    material: dict[str, bytes] = PEM_FILES,
) -> Iterator[Server]:
    """Run a listener with HTTP/3 in front of a backend."""
    listener = replace(listener, tls=TLS, http3=True)
    with (
        Origin(script) as origin,
        Proxy([origin], listener=listener, material=material) as proxy,
        ExitStack() as stack,
    ):
        yield Server(proxy, origin, stack)
