"""Large response bodies forwarded with splice(), and the ways in which a splice ends."""

import asyncio
import errno
import os
import random
import socket
import struct
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Upstream, UpstreamTimeouts
from lb.proxy.bodies.splice_download import DOWNLOAD_SPLICE_MIN, ROUNDS_MAX, SPLICES_MAX, Splice
from lb.proxy.bodies.splice_upload import PIPE_BYTES

GET = b"GET /file HTTP/1.1\r\nHost: a\r\n\r\n"
BODY = random.Random(7).randbytes(DOWNLOAD_SPLICE_MIN * 9 + 12_345)
HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(BODY)
RESET = struct.pack("ii", 1, 0)


def begun(proxy: Proxy) -> int:
    """Wait until a splice is running, and return the number of splices."""
    return int(until(lambda: proxy.call(lambda: Splice.active_count), "a splice"))


def over(proxy: Proxy) -> None:
    """Wait until no splice or request is running."""
    until(lambda: proxy.call(lambda: not Splice.active_count), "the splice's end")
    until(lambda: not proxy.running, "the request ends")


def test_bodies_arrive_intact_and_connections_are_reused() -> None:
    with Origin(response_script(response(BODY))) as origin, Proxy([origin]) as proxy:
        with proxy.connect_slowly() as sock:
            buffer = bytearray()
            for _ in range(3):
                sock.sendall(GET)
                assert begun(proxy) == 1
                assert read_response(sock, buffer)[1] == BODY
                over(proxy)
        assert len(origin.connections) == 1
        sent = "lb_response_bytes_total"
        until(lambda: proxy.reading.refresh().total(sent) > 3 * len(BODY), "all bytes are counted")


def test_splice_moves_a_limited_amount_per_loop_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    pieces = 256
    piece = bytes(1024 * 1024)
    moved = [0]  # bytes per loop iteration
    pull = Splice._fill_pipe

    def count(splice: Splice) -> None:
        before = splice._remaining
        pull(splice)
        moved[-1] += before - splice._remaining

    def send(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (pieces * len(piece)))
        for _ in range(pieces):
            connection.send(piece)

    monkeypatch.setattr(Splice, "_fill_pipe", count)
    with Origin(send) as origin, Proxy([origin]) as proxy, proxy.connect() as sock:

        def turn() -> None:
            moved.append(0)
            if sock.fileno() >= 0:
                proxy._loop.call_soon(turn)

        proxy.call(turn)
        sock.sendall(GET)
        left = pieces * len(piece)
        while left > 0:
            more = sock.recv(len(piece))
            assert more, "closed within a body"
            left -= len(more)
        sock.close()
        over(proxy)
    # One iteration can run both a deferred pull and a new readiness event.
    assert 0 < max(moved) <= 2 * ROUNDS_MAX * PIPE_BYTES


def test_bytes_after_the_body_are_not_forwarded() -> None:
    with Origin(response_script(response(BODY) + b"HTTP/1.1 200")) as origin, Proxy([origin]) as proxy:
        with proxy.connect_slowly() as sock:
            for _ in range(2):
                sock.sendall(GET)
                begun(proxy)
                buffer = bytearray()
                assert read_response(sock, buffer)[1] == BODY
                assert not buffer
        assert len(origin.connections) == 2


def test_descriptor_exhaustion_during_setup_leaks_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    copies = iter([os.dup(0)])

    def dup(_: int) -> int:
        if (copy := next(copies, None)) is None:
            raise OSError(errno.EMFILE, "none is left")
        return copy

    async def begin(end: Any) -> None:
        Splice(end, end, DOWNLOAD_SPLICE_MIN, lambda _: None, lambda _: None)

    before = os.listdir("/proc/self/fd")
    monkeypatch.setattr(os, "dup", dup)
    with socket.socket() as sock, pytest.raises(OSError, match="none is left"):
        asyncio.run(begin(SimpleNamespace(get_extra_info=lambda _: sock)))
    assert len(os.listdir("/proc/self/fd")) < len(before)


def test_body_is_copied_when_the_splice_limit_is_reached() -> None:
    with Origin(response_script(response(BODY))) as origin, Proxy([origin]) as proxy:
        proxy.call(lambda: setattr(Splice, "active_count", SPLICES_MAX))
        try:
            with proxy.connect() as sock:
                sock.sendall(GET)
                assert read_response(sock)[1] == BODY
        finally:
            proxy.call(lambda: setattr(Splice, "active_count", 0))


@pytest.mark.parametrize("reset", [False, True])
def test_client_disconnect_ends_the_splice(reset: bool) -> None:
    with Origin(response_script(response(BODY))) as origin, Proxy([origin]) as proxy:
        with proxy.connect_slowly() as sock:
            sock.sendall(GET)
            begun(proxy)
            if reset:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        over(proxy)
        until(lambda: not proxy.clients, "the client's end")
        assert not proxy.busy


@pytest.mark.parametrize("reset", [False, True])
def test_backend_disconnect_aborts_the_response(reset: bool) -> None:
    """The truncated body must not look complete to the client."""

    go = threading.Event()

    def leave(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(HEAD + BODY[: DOWNLOAD_SPLICE_MIN * 2])
        go.wait(DEADLINE_S)
        if reset:
            connection.reset()

    with Origin(leave) as origin, Proxy([origin]) as proxy, proxy.connect_slowly() as sock:
        sock.sendall(GET)
        begun(proxy)
        go.set()
        with pytest.raises((AssertionError, ConnectionResetError)):
            read_response(sock)
        over(proxy)
        assert not proxy.busy


def test_stalled_backend_times_out() -> None:
    def stall(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(HEAD + BODY[:-1])
        connection.request()

    policy = Upstream("app", timeouts=UpstreamTimeouts(stall=0.3))
    with Origin(stall) as origin, Proxy([origin], upstream=policy) as proxy:
        with proxy.connect() as sock:
            sock.sendall(GET)
            with pytest.raises((AssertionError, ConnectionResetError)):
                read_response(sock)
        over(proxy)


def test_stalled_client_times_out_but_a_slow_one_does_not() -> None:
    """A slow client's send queue does not shrink, because the pipe keeps refilling it."""
    listener = replace(LISTENER, timeouts=replace(LISTENER.timeouts, stall=0.5))
    with (
        Origin(response_script(response(BODY))) as origin,
        Proxy([origin], listener=listener, narrow=True) as proxy,
    ):
        with proxy.connect_slowly() as slow, proxy.connect_slowly() as silent:
            slow.sendall(GET)
            silent.sendall(GET)
            buffer = bytearray()
            while proxy.call(lambda: Splice.active_count) < 2:  # Already buffered data is sent first.
                buffer += slow.recv(65536)
                silent.recv(65536)
            for _ in range(8):
                buffer += slow.recv(65536)
                proxy.await_ticks(1)
            until(lambda: proxy.clients == 1, "the end of the silent one")
            assert read_response(slow, buffer)[1] == BODY
        over(proxy)
