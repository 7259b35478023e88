"""The workers of a real instance balance as one."""

import os
import signal
import socket
from contextlib import ExitStack

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, is_alive, until
from harness.daemons.programs import lb
from harness.wire.proxy import GET_CLOSE, Connection, Origin, read_all, response, response_script


def config(*origins: Origin) -> str:
    backends = [each.address for each in origins]
    return f'[listener.web]\naddress = "127.0.0.1:{{port}}"\n[upstream.app]\nbackends = {backends}\n'


def test_workers_share_their_load_through_a_reload_and_a_crash(daemon: Make) -> None:
    def holds_some(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if b"/hold" not in request:
                connection.send(response(b"a"))

    def served(count: int) -> bytes:
        names = b""
        for _ in range(count):  # Each connection reaches a random worker.
            with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as sock:
                sock.sendall(GET_CLOSE)
                names += read_all(sock)[-1:]
        return names

    with Origin(holds_some) as a, Origin(response_script(response(b"b"))) as b, ExitStack() as clients:
        one = daemon(config(a), workers=2).start()
        for _ in range(4):
            held = clients.enter_context(socket.create_connection(("127.0.0.1", one.port)))
            held.sendall(b"GET /hold HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: len(a.requests) == 4, "the held requests")
        one.write(config(a, b))
        assert lb(one, "reload").status == 0
        assert served(8) == b"b" * 8

        workers = one.workers()
        for pid in workers:
            os.kill(pid, signal.SIGKILL)
        until(lambda: not any(map(is_alive, workers)), "the workers to exit")

        until(lambda: served(60) in (b"ab" * 30, b"ba" * 30), "requests that alternate")
