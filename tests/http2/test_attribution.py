"""Which failures count against a backend, for each client and backend protocol."""

import json
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived

from harness.wire.peers import CLIENTS, reset_connection
from harness.wire.proxy import LISTENER, Connection, Origin, Proxy, read_response, response, until
from http2.harness import connect, h2_script, send_ok
from lb.model import Retries, Route, Upstream, UpstreamTimeouts

CALL = ((b"content-type", b"application/grpc"), (b"te", b"trailers"))
Script = Callable[[Connection, int], None]
clients = pytest.mark.parametrize("client", CLIENTS)
protocols = pytest.mark.parametrize("protocol", ["", "h2"])


def upstream(protocol: str, **how: Any) -> Upstream:
    return Upstream("app", protocol=protocol, timeouts=UpstreamTimeouts(connect=30.0), **how)


def ask(proxy: Proxy, client: str, *fields: tuple[bytes, bytes], method: bytes = b"GET") -> int:
    """Send a request on a new connection and return the status."""
    with CLIENTS[client](proxy.connect()) as one:
        return one.ask(b"/", *fields, method=method).status


def calls(status: bytes, how: str) -> Script:
    """Make a gRPC backend that sends `status` in the headers, or in trailers after a message."""
    end = (b"grpc-status", status)

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        fields = [(b":status", b"200"), CALL[0]]
        stream = event.stream_id or 0
        if how == "head":
            h2.send_headers(stream, [*fields, end], end_stream=True)
        else:
            h2.send_headers(stream, fields)
            h2.send_data(stream, b"\0\0\0\0\0")
            h2.send_headers(stream, [end], end_stream=True)

    def in_chunks(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            connection.send(
                b"HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\nTransfer-Encoding: chunked"
                b"\r\n\r\n5\r\n\0\0\0\0\0\r\n0\r\nGrpc-Status: %b\r\n\r\n" % status
            )

    return in_chunks if how == "chunks" else h2_script(handle)


@clients
@pytest.mark.parametrize("how", ["head", "trailers", "chunks"])
@pytest.mark.parametrize(
    ("status", "counts", "code"),
    [(b"14", 1, "5xx"), (b"13", 1, "5xx"), (b"12", 0, "5xx"), (b"5", 0, "4xx"), (b"0", 0, "2xx")],
)
def test_grpc_status_determines_the_outcome(
    client: str, how: str, status: bytes, counts: int, code: str
) -> None:
    policy = upstream("" if how == "chunks" else "h2")
    with Origin(calls(status, how)) as origin, Proxy([origin], upstream=policy) as proxy:
        assert ask(proxy, client, *CALL, method=b"POST") == 200
        until(lambda: proxy.running == 0, "its end")
        assert proxy.failure_runs()[0] == counts

        def codes() -> set[str]:
            counted = proxy.reading.refresh().sum_by("lb_backend_requests_total", "code")
            return {key for (key,), count in counted.items() if count}

        assert until(codes, "its class") == {code}


@pytest.mark.parametrize("how", ["head", "trailers", "chunks"])
@pytest.mark.parametrize(
    ("status", "logged", "failures"),
    [(b"14", 14, {("503",): 1}), (b"x", 2, {("500",): 1}), (b"5", 5, {}), (b"0", None, {})],
)
def test_failed_grpc_call_is_logged_and_counted(
    tmp_path: Path, how: str, status: bytes, logged: int | None, failures: dict[tuple[str], int]
) -> None:
    policy, log = upstream("" if how == "chunks" else "h2"), tmp_path / "log"
    with Origin(calls(status, how)) as origin, Proxy([origin], upstream=policy, log=str(log)) as proxy:
        with connect(proxy) as client:
            client.ask(b"/", *CALL, method=b"POST")
        line = json.loads(until(log.read_bytes, "the log line"))

        assert (line["status"], line["outcome"], line.get("grpc_status")) == (200, "ok", logged)
        assert proxy.reading.refresh().sum_by("lb_failures_total", "code") == failures
        until(lambda: proxy.reading.refresh().total("lb_requests_total", code="200"), "its HTTP status")


def test_grpc_call_that_the_proxy_refuses_is_logged_with_the_status_that_it_got(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with Proxy([], upstream=upstream("h2"), log=str(log)) as proxy, connect(proxy) as client:
        assert client.ask(b"/", *CALL, method=b"POST").fields[b"grpc-status"] == b"14"
        assert json.loads(until(log.read_bytes, "the log line"))["grpc_status"] == 14


@clients
@pytest.mark.parametrize("serves", ["calls", "pages"])
def test_stream_reset_counts_only_if_the_upstream_serves_plain_http(client: str, serves: str) -> None:
    """gRPC servers reset any non-gRPC request; other servers reset when an application crashes."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        stream, method = event.stream_id or 0, dict(event.headers)[b":method"]
        if method == b"GET":
            h2.reset_stream(stream, ErrorCodes.INTERNAL_ERROR)
        elif serves == "pages":
            send_ok(h2, event)
        else:
            fields = [(b":status", b"200"), CALL[0], (b"grpc-status", b"0")]
            h2.send_headers(stream, fields, end_stream=True)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=upstream("h2")) as proxy:
        assert ask(proxy, client) == 502
        assert proxy.failure_runs()[0] == 0, "nothing is known of it yet"
        assert ask(proxy, client, *(CALL if serves == "calls" else ()), method=b"POST") == 200
        assert ask(proxy, client) == 502
        assert (proxy.failure_runs()[0] > 0) is (serves == "pages")
        errors = proxy.reading.refresh().total("lb_backend_errors_total")
        assert (errors > 0) is (serves == "pages")


@pytest.mark.parametrize("sends_goaway", [False, True])
def test_calls_aborted_after_a_goaway_are_not_failures(sends_goaway: bool) -> None:
    """gRPC servers close connections at a maximum age, with a short grace period."""

    def script(connection: Connection, number: int) -> None:
        h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        h2.initiate_connection()
        streams: list[int] = []
        while len(streams) < 5:
            connection.send(h2.data_to_send())
            for event in h2.receive_data(connection.sock.recv(65536)):
                if isinstance(event, RequestReceived):
                    streams.append(event.stream_id or 0)
                    h2.send_headers(streams[-1], [(b":status", b"200"), CALL[0]])
        if sends_goaway:
            h2.close_connection(ErrorCodes.NO_ERROR, last_stream_id=streams[-1])
        connection.send(h2.data_to_send())
        connection.reset()

    with (
        Origin(script) as origin,
        Proxy([origin], upstream=upstream("h2")) as proxy,
        connect(proxy) as client,
    ):
        streams = [client.send(b"/", *CALL, method=b"POST", body=b"x") for _ in range(5)]
        assert {client.wait(each).trailers[b"grpc-status"] for each in streams} == {b"14"}
        assert proxy.failure_runs()[0] == (0 if sends_goaway else 5)


@pytest.mark.parametrize("served", [True, False])
def test_goaway_race_counts_only_if_the_connection_served_nothing(served: bool) -> None:
    """Servers close connections after a number of requests. Closing after none is a failure."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        if number == 1 and event.stream_id == (3 if served else 1):
            h2.close_connection(last_stream_id=1 if served else 0)
        else:
            send_ok(h2, event)

    with Origin(h2_script(handle)) as origin, Proxy([origin], upstream=upstream("h2")) as proxy:
        assert [ask(proxy, "h1", method=b"POST") for _ in range(2)] == [200, 200]
        assert len(origin.connections) == 2
        errors = proxy.reading.refresh().total("lb_backend_errors_total")
        assert errors == (0 if served else 1)


@pytest.mark.parametrize("status", [b"14", b"5"])
def test_grpc_call_is_retried_by_its_grpc_status(status: bytes) -> None:
    policy = upstream("h2", retries=Retries(statuses=(503,), non_idempotent=True))
    with (
        Origin(calls(status, "head")) as one,
        Origin(calls(b"0", "head")) as other,
        Proxy([one, other], upstream=policy) as proxy,
        connect(proxy) as client,
    ):
        responses = [client.ask(b"/", *CALL, method=b"POST") for _ in range(6)]
        expected = {b"0"} if status == b"14" else {b"0", status}
        assert {reply.fields[b"grpc-status"] for reply in responses} == expected


def silent(protocol: str, asked: threading.Event) -> Script:
    """Make a backend that never responds."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        asked.set()

    def script(connection: Connection, number: int) -> None:
        connection.sock.recv(65536)
        asked.set()
        while connection.sock.recv(65536):
            pass

    return h2_script(handle) if protocol == "h2" else script


@clients
@protocols
@pytest.mark.parametrize(
    ("sent", "fields", "counted"),
    [
        (3, (), 1),  # The backend had the whole request.
        (2, (), 0),  # The client stalled mid-upload.
        (3, ((b"content-type", b"application/grpc"), (b"grpc-timeout", b"5S")), 0),
    ],
)
def test_client_disconnect_counts_only_if_the_backend_was_late(
    monkeypatch: pytest.MonkeyPatch,
    client: str,
    protocol: str,
    sent: int,
    fields: tuple[tuple[bytes, bytes], ...],
    counted: int,
) -> None:
    monkeypatch.setattr("lb.proxy.exchanges.judging.ABANDONED_S", 0.0)
    requested = threading.Event()
    policy = upstream(protocol, balance="peak_ewma")
    with (
        Origin(silent(protocol, requested)) as origin,
        Origin(silent(protocol, requested)) as other,
        Proxy([origin, other], upstream=policy) as proxy,
    ):
        body, length = b"abc"[:sent], (b"content-length", b"3")
        with CLIENTS[client](proxy.connect()) as one:
            one.send(b"/", length, *fields, method=b"POST", body=body, end=sent == 3)
            assert requested.wait(30)
            reset_connection(one)
        until(lambda: proxy.running == 0, "its end")
        errors = proxy.reading.refresh().sum_by("lb_backend_errors_total", "kind")
        assert {kind: count for (kind,), count in errors.items() if count} == (
            {"abandoned": 1} if counted else {}
        )
        known = proxy.call(lambda: [(one.latency, one.ejection) for one in proxy.backends])
        assert known == [(0, None), (0, None)]


@clients
@protocols
@pytest.mark.parametrize(("gives_up_after", "failed"), [(-1.0, False), (3600.0, True)])
def test_backend_abort_of_a_stalled_upload_is_not_a_failure(
    monkeypatch: pytest.MonkeyPatch, client: str, protocol: str, gives_up_after: float, failed: bool
) -> None:
    """Servers time out stalled clients. Aborting an active upload is the backend's failure."""
    monkeypatch.setattr("lb.proxy.exchanges.judging.ABANDONED_S", gives_up_after)

    def resets(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.reset_stream(event.stream_id or 0, ErrorCodes.INTERNAL_ERROR)

    def closes(connection: Connection, number: int) -> None:
        connection.sock.recv(65536)

    script = h2_script(resets) if protocol else closes
    with Origin(script) as origin, Proxy([origin], upstream=upstream(protocol)) as proxy:
        proxy.server.config.upstreams["app"].serves_non_grpc = True
        with CLIENTS[client](proxy.connect()) as one:
            length = (b"content-length", b"3")
            assert one.wait(one.send(b"/", length, method=b"POST", end=False)).status == 502
        assert (proxy.failure_runs()[0] > 0) is failed


@protocols
@pytest.mark.parametrize(("length", "counted"), [(0, 1), (3, 0)])
def test_route_timeout_counts_unless_the_request_is_incomplete(
    protocol: str, length: int, counted: int
) -> None:
    """The backend is not at fault while it is waiting for the client's body."""
    requested = threading.Event()
    route = Route("all", upstream="app", timeout=0.5)
    with (
        Origin(silent(protocol, requested)) as origin,
        Proxy(
            [origin], upstream=upstream(protocol), routes=[route], listener=replace(LISTENER, upstream="")
        ) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % length)
        assert b" 504 " in read_response(sock)[0]
        assert proxy.failure_runs()[0] == counted


@protocols
@pytest.mark.parametrize("policy", ["auto", "least_requests", "two_choices", "peak_ewma"])
def test_fast_failing_backend_does_not_attract_most_traffic(protocol: str, policy: str) -> None:
    go = threading.Event()

    def works(h2: H2Connection, event: RequestReceived, number: int) -> None:
        go.wait(0.02)  # Work that the failing backend skips.
        send_ok(h2, event)

    def fails(h2: H2Connection, event: RequestReceived, number: int) -> None:
        h2.send_headers(event.stream_id or 0, [(b":status", b"500")], end_stream=True)

    def old(raw_bytes: bytes, work: float) -> Script:
        def script(connection: Connection, number: int) -> None:
            while connection.request() is not None:
                go.wait(work)
                connection.send(raw_bytes)

        return script

    good = h2_script(works) if protocol else old(response(), 0.02)
    bad = h2_script(fails) if protocol else old(response(status=b"500 Error"), 0.0)
    statuses: list[int] = []
    with (
        Origin(bad) as one,
        Origin(good) as two,
        Origin(good) as three,
        Proxy([one, two, three], upstream=upstream(protocol, balance=policy)) as proxy,
    ):

        def client() -> None:
            with proxy.connect() as sock:
                for _ in range(40):
                    sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                    statuses.append(int(read_response(sock)[0].split()[1]))

        threads = [threading.Thread(target=client) for _ in range(9)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert statuses.count(500) < len(statuses) / 2
