"""What ends a long gRPC call: silence, a frozen backend, or its age."""

import threading
from dataclasses import replace
from time import monotonic

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import PingReceived, RequestReceived

from harness.wire.proxy import DEADLINE_S, Connection, Origin, Proxy, until
from http2.harness import Client, connect
from lb.model import Drain, Health, Route, State, Upstream, UpstreamTimeouts

CALL = ((b"content-type", b"application/grpc"), (b"te", b"trailers"))
MESSAGE = bytes(5)
H2 = Upstream("app", protocol="h2")


class WatchServer:
    """A backend script. It sends a call its first message, unless the path is /hang, and more on demand."""

    def __init__(self) -> None:
        self.pings = 0
        self.awake = threading.Event()
        self.awake.set()
        self._lock = threading.Lock()
        self._calls: list[tuple[Connection, H2Connection, int]] = []

    def __call__(self, connection: Connection, number: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        connection.send(h2.data_to_send())
        while (data := connection.sock.recv(65536)) and self.awake.wait(DEADLINE_S):
            with self._lock:
                for event in h2.receive_data(data):
                    self.pings += isinstance(event, PingReceived)
                    if isinstance(event, RequestReceived) and (b":path", b"/hang") not in event.headers:
                        h2.send_headers(event.stream_id, [(b":status", b"200"), CALL[0]])
                        h2.send_data(event.stream_id, MESSAGE)
                        self._calls.append((connection, h2, event.stream_id))
                connection.send(h2.data_to_send())

    def send_to_first_call(self) -> None:
        with self._lock:
            connection, h2, stream = self._calls[0]
            h2.send_data(stream, MESSAGE)
            connection.send(h2.data_to_send())


def watch(client: Client, *, end: bool = True) -> int:
    """Start a call, and wait for its first message."""
    stream = client.send(b"/watch", *CALL, method=b"POST", body=MESSAGE, end=end)
    while not client.answers[stream].body:
        client.read()
    return stream


def is_delivering(server: WatchServer, client: Client, stream: int) -> bool:
    """Whether the server's first call gets a further message."""
    call = client.answers[stream]
    size = len(call.body)
    server.send_to_first_call()
    while len(call.body) == size and not call.ended:
        client.read()
    return not call.ended


def ping(client: Client) -> None:
    client.h2.ping(bytes(8))
    client.flush()


def set_health(proxy: Proxy, health: Health) -> None:
    proxy.install(verdicts={proxy.backends[0].id: health})


@pytest.mark.parametrize("end", [True, False], ids=["complete request", "open request"])
@pytest.mark.parametrize(("tunnel", "response_timeout"), [(0.7, 0.0), (0.7, 0.01), (0.01, 0.7)])
def test_call_may_be_silent_for_the_longer_timeout(tunnel: float, response_timeout: float, end: bool) -> None:
    policy = replace(H2, timeouts=UpstreamTimeouts(tunnel=tunnel))
    route = Route("r", ("web",), upstream="app", response_timeout=response_timeout)
    with (
        Origin(WatchServer()) as origin,
        Proxy([origin], upstream=policy, routes=[route]) as proxy,
        connect(proxy) as client,
    ):
        started = monotonic()
        call = client.wait(client.send(b"/hang", *CALL, method=b"POST", end=end))

        assert monotonic() - started >= 0.7
        assert call.fields[b"grpc-status"] == (b"14" if end else b"4")


def test_client_that_only_listens_keeps_its_call_until_the_backend_is_silent_too() -> None:
    server, policy = WatchServer(), replace(H2, timeouts=UpstreamTimeouts(tunnel=2.0))
    with Origin(server) as origin, Proxy([origin], upstream=policy) as proxy, connect(proxy) as client:
        stream = watch(client, end=False)
        for _ in range(11):
            proxy.await_ticks(1)
            assert is_delivering(server, client, stream)

        assert client.wait(stream).trailers[b"grpc-status"] == b"14"
        assert "timeouts.tunnel" in proxy.server.worker.failed[-1].backend_error


def test_frozen_backend_loses_only_the_calls_of_a_client_that_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.proxy.backends.http2.KEEPALIVE_TIMEOUT_S", 0.1)
    server = WatchServer()
    with (
        Origin(server) as origin,
        Proxy([origin], upstream=replace(H2, checked=True)) as proxy,
        connect(proxy) as patient,
        connect(proxy) as impatient,
    ):
        kept, lost = watch(patient), watch(impatient)
        server.awake.clear()
        set_health(proxy, Health.UNHEALTHY)
        ping(impatient)

        assert impatient.wait(lost).trailers[b"grpc-status"] == b"14"
        server.awake.set()
        assert is_delivering(server, patient, kept)


@pytest.mark.parametrize(("health", "pings"), [(Health.HEALTHY, 0), (Health.UNHEALTHY, 1)])
def test_backend_that_responds_is_rarely_pinged_and_keeps_its_calls(
    monkeypatch: pytest.MonkeyPatch, health: Health, pings: int
) -> None:
    monkeypatch.setattr("lb.proxy.backends.http2.KEEPALIVE_TIMEOUT_S", 1.0)
    server = WatchServer()
    with (
        Origin(server) as origin,
        Proxy([origin], upstream=replace(H2, checked=True)) as proxy,
        connect(proxy) as client,
    ):
        stream = watch(client)
        set_health(proxy, health)
        for _ in range(3):
            ping(client)
            proxy.await_ticks(2)

        assert is_delivering(server, client, stream)
        until(lambda: server.pings == pings, "the expected pings")


def test_call_ends_at_its_maximum_age() -> None:
    policy = replace(H2, stream_age_max=0.5)
    with Origin(WatchServer()) as origin, Proxy([origin], upstream=policy) as proxy, connect(proxy) as client:
        started = monotonic()
        waiting = client.send(b"/hang", *CALL, method=b"POST")

        trailers = client.wait(watch(client)).trailers
        assert trailers == {b"grpc-status": b"14", b"grpc-message": b"the call has reached stream_age_max"}
        assert monotonic() - started >= 0.4
        assert not client.answers[waiting].ended
        assert [each.end for each in proxy.server.worker.failed] == ["stream_age"]
        assert not proxy.reading.refresh().total("lb_failures_total")


@pytest.mark.parametrize("age_max", [0.0, 3600.0])
def test_drain_closes_calls_gradually_only_if_they_have_a_maximum_age(age_max: float) -> None:
    server, policy = WatchServer(), replace(H2, stream_age_max=age_max, drain=Drain(0.0, 3600.0))
    with Origin(server) as origin, Proxy([origin], upstream=policy) as proxy, connect(proxy) as client:
        stream, live = watch(client), proxy.backends[0]
        proxy.install(endpoints=[replace(live.config, state=State.DRAINING)])
        proxy.await_ticks(3)
        proxy.call(lambda: live.close_due_connections(monotonic() + 3600.0))

        if age_max:
            assert client.wait(stream).trailers[b"grpc-status"] == b"14"
        else:
            assert is_delivering(server, client, stream)
