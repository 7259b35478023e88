"""Reloads, upgrades and worker crashes while clients keep HTTP/2 connections open."""

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from e2e.conftest import config_of
from harness.daemons.daemon import BREATH, WAIT_TIMEOUT_S, Backend, Daemon, until
from http2.harness import Client


class ContinuousClient:
    """
    A client that keeps several requests in flight on one connection.

    It follows RFC 9113 6.8: after a GOAWAY it waits for accepted streams, does not count the others
    as failures, and continues on a new connection.
    """

    AT_ONCE = 5

    def __init__(self, port: int) -> None:
        self.good = 0
        self.failures: list[str] = []
        self.connections = 0
        self._port = port
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(WAIT_TIMEOUT_S)

    def more(self, count: int) -> None:
        goal = self.good + count
        until(lambda: self.good >= goal or self.failures, "more answers")

    def _run(self) -> None:
        while not self._stopping.is_set():
            self.connections += 1
            sock = socket.create_connection(("127.0.0.1", self._port), WAIT_TIMEOUT_S)
            # A client that missed the whole GOAWAY sequence gets an error and reconnects.
            with Client(sock) as client, suppress(ConnectionError):
                while not (self._stopping.wait(BREATH) or client.goaways or client.closed):
                    self._ask(client)

    def _ask(self, client: Client) -> None:
        streams = [client.send() for _ in range(self.AT_ONCE)]
        for stream in streams:
            response = client.wait(stream)
            last = min((each.last_stream_id or 0 for each in client.goaways), default=2**31)
            if response.status == 200 and response.ended:
                self.good += 1
            elif stream <= last:
                self.failures.append(f"{response} {client.goaways}")


@contextmanager
def asking(port: int) -> Iterator[ContinuousClient]:
    client = ContinuousClient(port)
    try:
        client.more(20)
        yield client
    finally:
        client.stop()


def test_reloads_and_upgrades_fail_no_request(tmp_path: Path) -> None:
    with ExitStack() as stack:
        backends = [Backend(name) for name in "ab"]
        for each in backends:
            stack.callback(each.close)
        daemon = Daemon(tmp_path / "one", config_of(backends), workers=1)
        stack.callback(daemon.end)
        daemon.start()
        client = stack.enter_context(asking(daemon.port))

        daemon.write(config_of(backends[:1]))
        assert daemon.admin("/v1/config/reload", "POST").status == 200
        client.more(20)
        assert client.connections == 1

        assert daemon.admin("/v1/upgrade", "POST").status in (200, 202)
        daemon.wait_upgraded()
        until(lambda: client.connections > 1 or client.failures, "a GOAWAY from the old worker")
        client.more(20)
        client.stop()

        assert not client.failures


def test_killed_worker_fails_only_its_in_flight_requests(tmp_path: Path) -> None:
    with ExitStack() as stack:
        backend = Backend("a")
        stack.callback(backend.close)
        daemon = Daemon(tmp_path / "one", config_of([backend]))
        stack.callback(daemon.end)
        daemon.start()
        client = stack.enter_context(asking(daemon.port))

        for _ in range(2):
            for worker in daemon.workers():  # One of them has the client's connection.
                os.kill(worker, signal.SIGKILL)
            goal = client.good + 50
            until(lambda: client.good >= goal, "answers by the next one")  # noqa: B023
        client.stop()

        assert client.connections >= 3
        assert len(client.failures) <= 2 * client.AT_ONCE
        assert not any(" ended=True" in each for each in client.failures)
