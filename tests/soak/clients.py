"""Clients that send requests at a steady rate and record each outcome."""

import http.client
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

WAIT_TIMEOUT_S = 15.0  # Longer than the proxy's timeouts, so that the proxy responds first.
FAILURES_MAX = 10_000
BODY = b"x" * 2000  # Of a POST.


@dataclass(frozen=True)
class Failure:
    """A failed request, with its timing and the kind of failure."""

    began: float
    ended: float
    method: str
    kind: str  # A status, `closed`, `refused`, `timeout`, or a description of a wrong result.
    upstream: str


@dataclass
class ClientResults:
    """The results of one client. Only one thread writes to it."""

    done: int = 0
    durations: list[float] = field(default_factory=list)
    failures: list[Failure] = field(default_factory=list)


class Client(threading.Thread):
    """Sends a request every `interval` seconds, on a keep-alive connection or a new one."""

    upstream = "app"  # The upstream that serves its requests.

    def __init__(
        self,
        port: int,
        interval: float,
        *,
        method: str = "GET",
        new_connections: bool = False,
        record_durations: bool = False,
    ) -> None:
        super().__init__(name=f"{method} {'new connections' if new_connections else 'keep-alive'}")
        self.results = ClientResults()
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_S)
        self._interval, self._method, self._new_connections, self._record_durations = (
            interval,
            method,
            new_connections,
            record_durations,
        )
        self._stopped = threading.Event()

    def run(self) -> None:
        due = time.monotonic()
        while not self._stopped.wait(max(0.0, due - time.monotonic())):
            # Do not catch up on a long backlog.
            due = max(due + self._interval, time.monotonic() - 1.0)
            began = time.monotonic()
            kind = self._send_request()
            ended = time.monotonic()
            self.results.done += 1
            if self._record_durations:
                self.results.durations.append(ended - began)
            if kind and len(self.results.failures) < FAILURES_MAX:
                self.results.failures.append(Failure(began, ended, self._method, kind, self.upstream))
        self._connection.close()

    def stop(self) -> None:
        """Stop sending requests."""
        self._stopped.set()
        self.join(2 * WAIT_TIMEOUT_S)

    def _send_request(self) -> str:
        try:
            return self._exchange()
        except ConnectionRefusedError:
            return "refused"
        except TimeoutError:
            self._connection.close()
            return "timeout"
        except OSError, http.client.HTTPException:
            self._connection.close()
            return "closed"

    def _exchange(self) -> str:
        """Send one request. Return what is wrong with the response, or ""."""
        self._connection.request(self._method, "/", BODY if self._method == "POST" else None)
        response = self._connection.getresponse()
        response.read()
        if self._new_connections:
            self._connection.close()
        return "" if response.status == 200 else str(response.status)


def pass_time(seconds: float) -> None:
    """Sleep while other threads work. Here the duration is part of the measurement."""
    threading.Event().wait(seconds)


@contextmanager
def running_clients(clients: list[Client]) -> Iterator[list[Client]]:
    """Run the clients for the duration of the block."""
    for client in clients:
        client.start()
    try:
        yield clients
        assert all(client.is_alive() for client in clients), "a client has stopped with an exception"
    finally:
        for client in clients:
            client.stop()
