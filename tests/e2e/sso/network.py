"""An HTTP proxy that gives local servers their public names, so that the recipes need no changes."""

import itertools
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from harness.daemons.daemon import WAIT_TIMEOUT_S

CHUNK_BYTES = 64 * 1024


class Network(socketserver.ThreadingTCPServer):
    """Tunnels each CONNECT request to the next port of its host name, and refuses all other names."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Tunnel)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.ports: dict[str, Iterator[int]] = {}
        self.tunnels: dict[socket.socket, str] = {}  # The host name of each client connection.

    def route(self, host: str, *ports: int) -> None:
        """Send a host's connections to these ports in turn, and close its open connections."""
        self.ports[host] = itertools.cycle(ports)
        self.disconnect(host)

    def disconnect(self, host: str | None = None) -> None:
        """Close the connections to a host, or to all hosts."""
        for client, name in self.tunnels.copy().items():
            if host in (name, None):
                with suppress(OSError):
                    client.shutdown(socket.SHUT_RDWR)


class _Tunnel(socketserver.StreamRequestHandler):
    server: Network

    def handle(self) -> None:
        self.server.tunnels[self.connection] = ""
        try:
            with suppress(OSError):
                self._connect()
        finally:
            del self.server.tunnels[self.connection]

    def _connect(self) -> None:
        host = self.rfile.readline().decode().removeprefix("CONNECT ").partition(":443 ")[0]
        while self.rfile.readline().strip():
            pass
        if host not in self.server.ports:
            self.wfile.write(b"HTTP/1.1 502 Unknown host\r\n\r\n")
            return
        self.server.tunnels[self.connection] = host
        with socket.create_connection(("127.0.0.1", next(self.server.ports[host]))) as target:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other = {self.connection: target, target: self.connection}
            while True:
                for ready in select.select(list(other), [], [])[0]:
                    if not (data := ready.recv(CHUNK_BYTES)):
                        return
                    other[ready].sendall(data)


@contextmanager
def running_network() -> Iterator[Network]:
    """Run a `Network` for the duration of the block."""
    with Network() as network:
        thread = threading.Thread(target=network.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield network
        finally:
            network.shutdown()
            network.disconnect()
            thread.join(WAIT_TIMEOUT_S)
