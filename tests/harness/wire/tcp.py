"""Helpers for wire tests of TCP listeners and passthrough routes."""

import json
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, until
from harness.wire.tls import PEM_FILES
from lb.model import Endpoint, Upstream

TCP = replace(LISTENER, protocol="tcp")


def echo(connection: Connection, number: int) -> None:
    """Send back everything until the client has finished."""
    while data := connection.sock.recv(65536):
        connection.send(data)


def greeting(name: bytes) -> Origin:
    """Make a backend that speaks first, and then echoes."""

    def script(connection: Connection, number: int) -> None:
        connection.send(name)
        echo(connection, number)

    return Origin(script)


@contextmanager
def tcp_proxy(
    *origins: Origin | Endpoint, others: Mapping[str, Sequence[Origin]] | None = None, **options: Any
) -> Iterator[Proxy]:
    """
    Run a TCP listener with the access log on, and check that it releases every connection.

    `origins` are the backends of the upstream `app`, and `others` those of further upstreams.
    """
    options = {"listener": TCP, "log": "/dev/null", "material": PEM_FILES, **options}
    with Proxy(origins, **options) as proxy:
        if others:
            endpoints = {
                name: tuple(Endpoint(each.address, each.address) for each in group)
                for name, group in others.items()
            }
            config = proxy._plans
            config = proxy._plans = replace(config, upstreams=(*config.upstreams, *map(Upstream, others)))
            proxy.call(
                lambda: proxy.server.config.install(config, {"app": proxy._endpoints, **endpoints}, None)
            )
        yield proxy
        until(lambda: not proxy.clients and not proxy.running, "every connection to be released")
        assert not proxy.server.worker.deadlines.watched or proxy.idle


def logged(proxy: Proxy, count: int = 1) -> list[dict[str, Any]]:
    """Wait until the access log has `count` lines, and return all of its lines."""

    def lines() -> list[dict[str, Any]]:
        log = proxy.server.worker.log
        assert log is not None
        log.flush()
        return [
            json.loads(line) for batch in log.recent._batches for line in batch if isinstance(line, bytes)
        ]

    return until(lambda: len(found := proxy.call(lines)) >= count and list(found), f"{count} log lines")


def ending(line: Mapping[str, Any]) -> tuple[int, str, str]:
    """Return how a logged connection ended."""
    return line["status"], line["outcome"], line["closed_by"]


def receive(sock: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes."""
    data = bytearray()
    while len(data) < size:
        piece = sock.recv(size - len(data))
        assert piece, f"the connection closed after {len(data)} bytes"
        data += piece
    return bytes(data)


def read_to_end(sock: socket.socket) -> tuple[bytes, str]:
    """Read everything, and return it with "fin" or "reset"."""
    data = bytearray()
    try:
        while piece := sock.recv(1 << 20):
            data += piece
    except ConnectionResetError:
        return bytes(data), "reset"
    return bytes(data), "fin"


def reset(sock: socket.socket) -> None:
    """Close with a RST."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
