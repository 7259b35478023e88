"""The binding and a client, connected in memory and on a simulated clock."""

import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

from harness.wire.tls import PEM_FILES
from quic.peer import NO_ERROR, Field, Peer

with suppress(ImportError):  # Without the binding, the tests that use this module are skipped.
    from lb.net import quic

SECOND = 1_000_000_000
OK = [(b":status", b"200")]


def path_from(port: int) -> bytes:
    """Return the path of a client with this port."""
    address = struct.Struct("=HH19xB4x")
    return address.pack(socket.AF_INET6, 443, 1) + address.pack(socket.AF_INET6, port, 1)


@cache
def _credentials() -> quic.Credentials:
    return quic.Credentials([PEM_FILES["a"]])


@dataclass
class Limits:
    """Small limits, which short tests can reach."""

    streams: int = 8
    window: int = 16 * 1024
    head_bytes: int = 4096
    advertised_head_bytes: int = 4096
    fields: int = 16
    block_bytes: int = 64 * 1024
    handshake_ns: int = 1000 * SECOND
    idle_ns: int = 10_000 * SECOND
    keep_alive_ns: int = 10 * SECOND
    black_hole_ns: int = SECOND


class Link:
    """
    The owner and the handler of one connection. `options` configure the client.

    Attributes:
        requests: The streams whose head has been reported, and that have not ended.
        to_server: Turns each of the client's datagrams into those that arrive, and `to_client` the server's.
        on_callback: Runs whenever the binding calls this object.
    """

    def __init__(self, **options: Any) -> None:
        self.now = SECOND
        self.path = path_from(1)
        self.client = Peer(self.now / SECOND, idle_timeout=10_000.0, **options)
        self.requests: list[int] = []
        self.has_ended = False
        self.to_server: Callable[[bytes], list[bytes]] = lambda datagram: [datagram]
        self.to_client: Callable[[bytes], list[bytes]] = self.to_server
        self.on_callback: Callable[[], object] = lambda: None
        self._buffer = bytearray(64 * 1024)
        self._first = self.client.datagrams(self.now / SECOND)
        self.server = quic.Connection(self, quic.Initial(self._first[0], self.path), Limits(), self.now)

    def step(self, nanoseconds: int = SECOND // 100) -> None:
        """Advance the clock, and carry datagrams once in each direction."""
        self.now += nanoseconds
        datagrams, self._first = self._first + self.client.datagrams(self.now / SECOND), []
        try:
            for datagram in datagrams:
                for arrived in self.to_server(datagram):
                    self.server.receive(arrived, self.path, self.now)
            self.server.dispatch(self)
            while (batch := self.server.write(self._buffer, self.now))[0]:
                size, segment, _ = batch
                for start in range(0, size, segment):
                    self._deliver(bytes(self._buffer[start : min(start + segment, size)]))
        except quic.ConnectionEnded:
            self.close()

    def run_until(self, condition: Callable[[], object]) -> None:
        """Take steps, which get longer, until `condition` holds."""
        for count in range(2000):
            if condition():
                return
            self.step(SECOND // 100 * (1 + count // 4))
        raise AssertionError(f"the condition did not come true; closed with {self.client.close_code}")

    def close(self) -> None:
        """Close the server's side."""
        self.has_ended = True
        if datagram := self.server.close(NO_ERROR, self.now):
            self._deliver(datagram)

    def _deliver(self, datagram: bytes) -> None:
        for arrived in self.to_client(datagram):
            self.client.receive(arrived, self.now / SECOND)

    # Called by the binding.

    def issue_id(self) -> tuple[bytes, bytes]:
        self.on_callback()
        return os.urandom(14), os.urandom(16)

    def retire_id(self, connection_id: bytes) -> None:
        self.on_callback()

    def credentials_for(self, server_name: str) -> quic.Credentials | None:
        return _credentials()

    def on_request(self, stream_id: int, head: list[Field] | None, ends: bool) -> None:
        assert stream_id not in self.requests
        self.requests.append(stream_id)
        self.on_callback()

    def on_body(self, stream_id: int, data: bytes, trailers: list[Field] | None, ends: bool) -> None:
        self.server.extend_stream_window(stream_id, len(data))
        self.server.extend_connection_window(len(data))
        self.on_callback()

    def on_progress(self, stream_id: int, pulled: int, acked: int) -> None:
        self.on_callback()

    def on_stream_end(self, stream_id: int, code: int) -> None:
        with suppress(ValueError):  # The stream may have ended within its head.
            self.requests.remove(stream_id)
        self.on_callback()
