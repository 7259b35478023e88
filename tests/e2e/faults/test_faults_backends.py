"""Backends that are late, slow or fail TLS verification, and health checks that misbehave."""

import contextlib
import datetime
import http.client
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, under_load, until

OLD = datetime.datetime(2001, 1, 1, tzinfo=datetime.UTC)
SLOW = "/slow"
SOON = 15.0  # Timeout for steps that take a second on an idle machine.
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
Script = Callable[[socket.socket], None]


class Raw:
    """A backend that runs `script` on each connection in a separate thread."""

    def __init__(self, script: Script, context: ssl.SSLContext | None = None) -> None:
        self._script, self._context = script, context
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self.most_at_once = 0
        self._running: set[socket.socket] = set()
        self._lock = threading.Lock()
        self.asked = bytearray()
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._serve)]
        self._threads[0].start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while not self._stopping.is_set():
                sock, _ = self._server.accept()
                sock.settimeout(WAIT_TIMEOUT_S)
                self._threads.append(threading.Thread(target=self._run, args=(sock,)))
                self._threads[-1].start()

    def _run(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError), sock:
            wrapped = self._context.wrap_socket(sock, server_side=True) if self._context else sock
            with wrapped:
                self.asked += wrapped.recv(65536)
                with self._lock:
                    self._running.add(wrapped)
                    # A connection that the proxy has closed does not count, even if its thread has
                    # not been scheduled yet.
                    poll = select.poll()
                    for each in self._running:
                        if each.fileno() >= 0:
                            poll.register(each, select.POLLRDHUP)
                    still_open = len(self._running) - len(poll.poll(0))
                    self.most_at_once = max(self.most_at_once, still_open)
                try:
                    self._script(wrapped)
                finally:
                    with self._lock:
                        self._running.remove(wrapped)

    def pause(self, seconds: float) -> None:
        """Wait, unless the connection is closed first."""
        self._stopping.wait(seconds)

    def close(self) -> None:
        self._stopping.set()
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        for thread in self._threads:
            thread.join(WAIT_TIMEOUT_S)


MakeRaw = Callable[..., Raw]


@pytest.fixture
def raw() -> Iterator[MakeRaw]:
    with contextlib.ExitStack() as stack:

        def make(script: Script, context: ssl.SSLContext | None = None) -> Raw:
            made = Raw(script, context)
            stack.callback(made.close)
            return made

        yield make


def config_with_slow(backends: list[Backend], slow: str, timeouts: str) -> str:
    """Return a config with one route to a slow backend, and all others to a healthy one."""
    return (
        config_of(backends[1:], listener='upstream = "app"')
        + f'[route.slow]\npath = "{SLOW}"\nupstream = "slow"\n'
        + f'[upstream.slow]\nbackends = ["{slow}"]\ntimeouts = {{ {timeouts} }}\n'
    )


def connections(one: Daemon, address: str) -> set[float]:
    """Return the number of busy and idle connections to a backend."""
    lines = one.admin("/metrics").text.splitlines()
    wanted = [each for each in lines if each.startswith("lb_backend_connections{")]
    return {float(each.split()[-1]) for each in wanted if address in each}


def test_late_response_times_out_with_504(backends: list[Backend], daemon: Make) -> None:
    """Fault 6: the connection is not reused, and other requests are unaffected."""
    late = backends[0]
    late.answer = lambda handler: bool(  # type: ignore[method-assign]
        handler.rfile.readline() and late.hold.wait(WAIT_TIMEOUT_S)
    )
    one = daemon(config_with_slow(backends, late.address, 'response_header = "400ms"'), workers=1).start()
    with under_load(one.port) as load:
        for number in range(1, 4):
            began = time.monotonic()
            response = one.ask(SLOW)
            assert response.status == 504
            assert 0.4 <= time.monotonic() - began < SOON
            assert late.connections == number, "tried once, over a connection of its own"
        load.wait_for_more(20)
    assert load.failures == []
    plain = one.admin(f"/v1/upstreams/slow/backends/{late.address}").json()
    assert plain["errors"] == 3
    until(lambda: connections(one, late.address) == {0.0}, "nothing is left of it")


def test_trickled_response_headers_time_out(raw: MakeRaw, backends: list[Backend], shared: Shared) -> None:
    """Fault 7: the timeout covers the whole header section."""

    def trickle(sock: socket.socket) -> None:
        for byte in b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok":
            sock.sendall(bytes((byte,)))
            slow.pause(0.1)

    slow = raw(trickle)
    one = shared(config_with_slow(backends, slow.address, 'response_header = "600ms"'))
    began = time.monotonic()
    assert one.ask(SLOW).status == 504
    assert time.monotonic() - began < SOON


def test_trickled_response_body_times_out_only_when_it_stalls(
    raw: MakeRaw, backends: list[Backend], shared: Shared
) -> None:
    """Fault 7: a body may take any time, as long as it makes progress."""
    stops = threading.Event()

    def trickle(sock: socket.socket) -> None:
        # Lasts until the final byte of this response.
        silence = WAIT_TIMEOUT_S if stops.is_set() else 0.15
        sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n")
        for byte in b"a long story":
            sock.sendall(bytes((byte,)))
            slow.pause(silence)

    slow = raw(trickle)
    one = shared(config_with_slow(backends, slow.address, 'response_header = "5s", stall = "700ms"'))
    began = time.monotonic()
    assert one.ask(SLOW).text == "a long story"
    assert time.monotonic() - began > 1.4, "twice the time that it may be silent"
    stops.set()
    with pytest.raises((http.client.IncompleteRead, ConnectionError)):
        one.ask(SLOW)


REPLIES = {
    b"": "no response within 0.3s",
    b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nsick": "the body does not contain 'well'",
    b"HTTP/1.1 302 Found\r\nLocation: /\r\nContent-Length: 0\r\n\r\n": "status 302",
}


def test_hanging_or_wrong_check_responses_mark_the_backend_down(
    raw: MakeRaw, backends: list[Backend], shared: Shared
) -> None:
    """Fault 15: thresholds apply as configured, and each backend has one check at a time."""

    def answering(reply: bytes) -> Raw:
        def script(sock: socket.socket) -> None:
            sock.sendall(reply)
            sock.recv(1)  # Block until the checker gives up.

        return raw(script)

    bad: dict[str, Raw] = {words: answering(reply) for reply, words in REPLIES.items()}
    good = backends[0]
    good.name = "well"
    addresses = ", ".join(f'"{each}"' for each in (*(b.address for b in bad.values()), good.address))
    check = (
        'panic_threshold = "0%"\nhealth = { path = "/healthz", expect = "200", body = "well", '
        'interval = "100ms", timeout = "300ms", fall = 2, rise = 1 }\n'
    )
    one = shared(config_of([good], check).replace(f'"{good.address}"', addresses))
    for words, each in bad.items():
        until(lambda each=each: f"app/{each.address} is unhealthy" in one.log(), "a verdict")  # type: ignore[misc]
        assert any(each.address in line and words in line for line in one.log().splitlines())
    with under_load(one.port) as load:
        load.wait_for_more(50)
    assert (load.failures, set(load.answers)) == ([], {"well"})
    assert [each.most_at_once for each in bad.values()] == [1, 1, 1]


def context_of(cert: trustme.LeafCert) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    cert.configure_cert(context)
    return context


def test_backend_that_fails_tls_verification_gets_no_request(
    raw: MakeRaw, shared: Shared, tmp_path: Path
) -> None:
    """Fault 16: the result is 502 with a reason, and no byte of the request is sent."""
    ca = trustme.CA()
    (tmp_path / "ca.pem").write_bytes(ca.cert_pem.bytes())
    certs = {
        "certificate has expired": ca.issue_cert("127.0.0.1", not_after=OLD),
        "IP address mismatch": ca.issue_cert("other.example"),
        "unable to get local issuer certificate": trustme.CA().issue_cert("127.0.0.1"),
    }
    config = '[access_log]\noutput = "stdout"\n[listener.web]\naddress = "127.0.0.1:{port}"\n'
    made = []
    for number, cert in enumerate(certs.values()):
        made.append(raw(lambda sock: sock.sendall(OK), context_of(cert)))
        config += (
            f'[route.r{number}]\npath = "/{number}"\nupstream = "u{number}"\n'
            f'[upstream.u{number}]\nbackends = ["https://{made[-1].address}"]\n'
            f'tls = {{ ca = "{tmp_path}/ca.pem" }}\n'
        )
    one = shared(config)
    for number, words in enumerate(certs):
        assert one.ask(f"/{number}").status == 502
        until(lambda words=words: words in one.out.read_text() + one.log(), words)  # type: ignore[misc]
    assert [each.asked for each in made] == [b"", b"", b""]
