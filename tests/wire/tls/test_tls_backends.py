"""TLS to backends: certificate verification, SNI, pooling and session resumption."""

import socket
import ssl
import threading
from dataclasses import replace

import pytest
import trustme

from harness.wire.proxy import (
    DEADLINE_S,
    Connection,
    Origin,
    Proxy,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import BACKEND, CA, GET, PEM_FILES, UNTRUSTED_CERT, tls_endpoint, tls_origin, upstream


def test_tls_backend_connections_are_pooled() -> None:
    with (
        tls_origin(response_script(response())) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(5):
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"
        assert len(origin.connections) == 1
        assert proxy.idle == 1


@pytest.mark.parametrize(
    ("cert", "host", "tls", "words"),
    [
        (BACKEND, "wrong.example", {}, "hostname mismatch"),
        (BACKEND, "127.0.0.1", {"server_name": "wrong.example"}, "hostname mismatch"),
        (UNTRUSTED_CERT, "client.example", {}, "unable to get local issuer certificate"),
        (BACKEND, "127.0.0.1", {"ca": ""}, "unable to get local issuer certificate"),
    ],
)
def test_backend_that_fails_verification_gets_no_request(
    cert: trustme.LeafCert, host: str, tls: dict[str, object], words: str
) -> None:
    with (
        tls_origin(response_script(response()), cert) as origin,
        Proxy([tls_endpoint(origin, host)], upstream=upstream(**tls), material=PEM_FILES) as proxy,
    ):
        reply = proxy.talk(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))

        assert reply.startswith(b"HTTP/1.1 502 ")
        assert words in reply.decode().lower()
        assert not origin.requests
        kinds = proxy.reading.refresh().sum_by("lb_backend_errors_total", "kind")
        assert kinds[("tls",)] >= 1


@pytest.mark.parametrize("host", ["127.0.0.1", "backend.example"])
@pytest.mark.parametrize("name", ["", "backend.example"])
def test_expected_name_comes_from_the_address_or_the_config(host: str, name: str) -> None:
    with (
        tls_origin(response_script(response())) as origin,
        Proxy([tls_endpoint(origin, host)], upstream=upstream(server_name=name), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"


def test_post_is_retried_after_a_failed_handshake() -> None:
    post = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
    with (
        tls_origin(response_script(response()), UNTRUSTED_CERT) as bad,
        tls_origin(response_script(response())) as good,
        Proxy([tls_endpoint(bad), tls_endpoint(good)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(4):
            sock.sendall(post)
            assert read_response(sock)[1] == b"ok"
        assert len(good.requests) == 4
        assert not bad.requests


def test_no_fallback_to_plain_text() -> None:
    received = []

    def plain(connection: Connection, number: int) -> None:
        received.append(connection.sock.recv(65536))
        connection.send(response())

    with (
        Origin(plain) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
    ):
        reply = proxy.talk(GET[:-2] + b"Connection: close\r\n\r\n")
    assert reply.startswith(b"HTTP/1.1 502 ")
    assert b"does not use TLS; you may need http:// instead of https://" in reply
    assert received
    assert not any(b"HTTP" in each for each in received)


def test_verify_false_accepts_any_certificate() -> None:
    with (
        tls_origin(response_script(response()), UNTRUSTED_CERT) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(verify=False, ca=""), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"


@pytest.mark.parametrize("certificate", ["client", ""])
def test_backend_can_require_a_client_certificate(certificate: str) -> None:
    with (
        tls_origin(response_script(response()), asks=True) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(cert=certificate), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        head, _ = read_response(sock)
        assert head.startswith(b"HTTP/1.1 200 " if certificate else b"HTTP/1.1 502 ")


def test_close_delimited_body_without_close_notify_is_truncated() -> None:
    def cut(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nhalf a bo")
        connection.sock.shutdown(socket.SHUT_RDWR)

    with (
        tls_origin(cut) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
    ):
        reply = proxy.talk(GET)
        assert b"half a bo" in reply
        assert not reply.endswith(b"0\r\n\r\n")


def test_close_delimited_body_with_close_notify_is_complete() -> None:
    def end(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\n\r\nwhole")
        assert isinstance(connection.sock, ssl.SSLSocket)
        connection.sock.unwrap()

    with (
        tls_origin(end) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
    ):
        assert proxy.talk(GET[:-2] + b"Connection: close\r\n\r\n").endswith(b"0\r\n\r\n")


def test_late_session_tickets_do_not_close_an_idle_connection() -> None:
    """TLS 1.3 sends tickets after the handshake. They must not count as stray response bytes."""
    with (
        tls_origin(response_script(response())) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
    ):
        # The client disconnects first, so the connection is pooled without being used.
        proxy.lose_client_while_connecting(GET)
        until(lambda: proxy.idle == 1, "a pooled connection")
        with proxy.connect() as sock:
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"
        assert len(origin.connections) == 1


def test_changed_tls_settings_close_idle_connections() -> None:
    with (
        tls_origin(response_script(response())) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"
        proxy.install(replace(proxy._plans, upstreams=(upstream(ca="other"),)))
        assert proxy.idle == 0
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 502 ")


def test_connection_that_was_pending_during_a_tls_change_is_not_reused() -> None:
    reloaded = threading.Event()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    BACKEND.configure_cert(context)

    def handshake_after_the_reload(connection: Connection, number: int) -> None:
        reloaded.wait(DEADLINE_S)
        connection.sock = context.wrap_socket(connection.sock, server_side=True)
        response_script(response())(connection, number)

    with (
        Origin(handshake_after_the_reload) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        until(lambda: origin.connections, "a connection")
        proxy.install(replace(proxy._plans, upstreams=(upstream(ca="other"),)))
        reloaded.set()
        assert read_response(sock)[1] == b"ok"  # This request keeps the settings that it started with.
        sock.sendall(GET)
        assert read_response(sock)[0].startswith(b"HTTP/1.1 502 ")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_new_connection_resumes_the_previous_session(version: ssl.TLSVersion) -> None:
    """A full handshake costs both sides ten times as much as a resumed one."""
    reused: list[bool | None] = []

    def script(connection: Connection, number: int) -> None:
        assert isinstance(connection.sock, ssl.SSLSocket)
        reused.append(connection.sock.session_reused)
        if connection.request() is not None:
            connection.send(response())
            connection.request()  # Keep the connection open.

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = context.maximum_version = version
    BACKEND.configure_cert(context)

    def secured(connection: Connection, number: int) -> None:
        connection.sock = context.wrap_socket(connection.sock, server_side=True)
        script(connection, number)

    with (
        Origin(secured) as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for count in range(1, 4):
            sock.sendall(GET)
            assert read_response(sock)[1] == b"ok"
            assert len(reused) == count
            until(lambda: proxy.idle == 1, "the connection kept")
            origin.connections[-1].close()
            until(lambda: proxy.idle == 0, "the connection gone")
        assert reused == [False, True, True]
        # A session from the old TLS settings is not resumed.
        policy = upstream(server_name="backend.example")
        proxy.install(replace(proxy._plans, upstreams=(policy,)))
        sock.sendall(GET)
        assert read_response(sock)[1] == b"ok"
        assert reused == [False, True, True, False]


class Sites(Origin):
    """A backend with one certificate per site, which records the SNI names it receives."""

    def __init__(self, *names: str) -> None:
        self.asked: list[str | None] = []
        contexts: dict[str | None, ssl.SSLContext] = {None: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)}
        BACKEND.configure_cert(contexts[None])
        for name in names:
            contexts[name] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            CA.issue_cert(name).configure_cert(contexts[name])

        def choose(sock: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
            self.asked.append(name)
            sock.context = contexts.get(name, contexts[None])

        contexts[None].sni_callback = choose

        def secured(connection: Connection, number: int) -> None:
            connection.sock = contexts[None].wrap_socket(connection.sock, server_side=True)
            response_script(response())(connection, number)

        super().__init__(secured)


def asking(host: str) -> bytes:
    return b"GET / HTTP/1.1\r\nHost: %s\r\n\r\n" % host.encode()


def test_sni_can_follow_the_request_host() -> None:
    with (
        Sites("a.example", "b.example") as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(server_name="host"), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for host in ("a.example", "B.example:8443", "a.example.", "b.example", "127.0.0.1"):
            sock.sendall(asking(host))
            assert read_response(sock)[1] == b"ok", host
        assert origin.asked == ["a.example", "b.example", None]
        assert proxy.idle == 3


def test_bogus_client_host_does_not_count_against_the_backend() -> None:
    with (
        Sites("a.example") as origin,
        Proxy([tls_endpoint(origin)], upstream=upstream(server_name="host"), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for host, status in (("a.example", b"200"), ("." * 9, b"200"), ("made-up.example", b"502")):
            sock.sendall(asking(host))
            assert read_response(sock)[0].startswith(b"HTTP/1.1 " + status), host
        assert proxy.failure_runs() == [0]


def rejecting_origin() -> Origin:
    """Make a backend that requires a client certificate, and closes without a reset."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    BACKEND.configure_cert(context)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=PEM_FILES["other"].decode())
    context.set_alpn_protocols(["h2", "http/1.1"])

    def reject(connection: Connection, number: int) -> None:
        with pytest.raises(ssl.SSLError):
            context.wrap_socket(connection.sock.dup(), server_side=True)
        while connection.sock.recv(65536):
            pass

    return Origin(reject)


@pytest.mark.parametrize("protocol", ["http/1.1", "h2"])
@pytest.mark.parametrize(("certificate", "alert"), [("", "certificate_required"), ("client", "unknown_ca")])
def test_alert_after_the_handshake_is_logged_by_name(
    protocol: str, certificate: str, alert: str, caplog: pytest.LogCaptureFixture
) -> None:
    policy = replace(upstream(cert=certificate), protocol=protocol)
    with (
        rejecting_origin() as origin,
        Proxy([tls_endpoint(origin)], upstream=policy, material=PEM_FILES) as proxy,
    ):
        reply = proxy.talk(GET[:-2] + b"Connection: close\r\n\r\n")
        assert proxy.reading.refresh().sum_by("lb_backend_errors_total", "kind")["tls",] >= 1
    assert reply.startswith(b"HTTP/1.1 502 ")
    assert alert.encode() in reply
    assert caplog.text.count(f"the backend sent the TLS alert {alert}; ") == 1


def test_post_is_retried_if_a_backend_rejects_the_client_certificate() -> None:
    with (
        rejecting_origin() as bad,
        tls_origin(response_script(response())) as good,
        Proxy([tls_endpoint(bad), tls_endpoint(good)], upstream=upstream(), material=PEM_FILES) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(4):
            sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi")
            assert read_response(sock)[1] == b"ok"
        assert bad.connections
