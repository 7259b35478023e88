"""TLS listeners: certificate selection, client authentication and failed handshakes."""

import json
import os
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from harness.client_hellos import extension, hello_message, in_records, vector
from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from harness.wire.tls import (
    CLIENT,
    GET,
    PEM_FILES,
    REQUIRE,
    TLS,
    UNTRUSTED_CERT,
    ask,
    connected,
    handshakes,
    peer_dns_names,
    serving,
    tls_endpoint,
    tls_origin,
    trusting_context,
    upstream,
)
from lb.model import CertificateRef, ListenerLimits, ListenerTimeouts, ListenerTls, Route, WorkerConfig
from lb.net.tls import format_subject_dn
from lb.proxy.clients.tls_contexts import suppress_sni_decode_tracebacks

# Serving


def test_request_and_response_over_tls(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with serving(log=str(log)) as (proxy, origin), connected(proxy) as sock:
        assert sock.version() == "TLSv1.3"
        assert ask(sock)[1] == b"ok"
        assert ask(sock)[1] == b"ok"

        assert b"\r\nX-Forwarded-Proto: https\r\n" in origin.requests[0]
        assert b"X-Client-Cert" not in origin.requests[0]
        assert handshakes(proxy, "ok") == 1
        line = until(lambda: log.exists() and log.read_text(), "a line").splitlines()[0]
        assert json.loads(line)["scheme"] == "https"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.example", "a.example"),
        ("A.Example", "a.example"),
        ("x.wild.example", "*.wild.example"),
        ("x.y.wild.example", "a.example"),
        ("unknown.example", "a.example"),
        (None, "a.example"),
    ],
)
def test_sni_selects_the_certificate(name: str | None, expected: str) -> None:
    with serving() as (proxy, _), connected(proxy, name) as sock:
        assert peer_dns_names(sock) == {expected}
        assert ask(sock)[1] == b"ok"


@pytest.mark.parametrize("name", ["a.example", "x.wild.example", None])
def test_an_old_version_is_refused_with_an_alert(name: str | None) -> None:
    context = trusting_context()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with serving(replace(TLS, tls_min="1.3")) as (proxy, _):
        with pytest.raises(ssl.SSLError, match="ALERT_PROTOCOL_VERSION"), connected(proxy, name, context):
            pass
        until(lambda: handshakes(proxy, "failed") == 1, "a count")
    with serving() as (proxy, _), connected(proxy, name, context) as sock:
        assert sock.version() == "TLSv1.2"
        assert ask(sock)[1] == b"ok"


def tls12_context(ciphers: str) -> ssl.SSLContext:
    context = trusting_context()
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(ciphers)
    return context


@pytest.mark.parametrize("name", ["a.example", "x.wild.example", None])
@pytest.mark.parametrize(
    ("configured", "accepted", "refused"),
    [
        ((), "AESGCM", "ALL:!AESGCM:!CHACHA20"),
        (("ECDHE+SHA256:!RC4",), "ECDHE+SHA256", "AESGCM:CHACHA20"),
    ],
)
def test_only_the_listeners_cipher_suites_are_accepted(
    name: str | None, configured: tuple[str, ...], accepted: str, refused: str
) -> None:
    with serving(replace(TLS, tls_ciphers=configured)) as (proxy, _):
        with connected(proxy, name, tls12_context(accepted)) as sock:
            assert ask(sock)[1] == b"ok"
        with (
            pytest.raises(ssl.SSLError, match="HANDSHAKE_FAILURE"),
            connected(proxy, name, tls12_context(refused)),
        ):
            pass


def test_returning_client_resumes_its_session() -> None:
    with serving() as (proxy, _):
        context = trusting_context()
        with connected(proxy, context=context) as sock:
            ask(sock)
            session = sock.session
        with connected(proxy, context=context, session=session) as sock:
            ask(sock)
            assert sock.session_reused
        assert handshakes(proxy, "resumed") == 1


# Client certificates


@pytest.mark.parametrize("name", ["a.example", "x.wild.example", "unknown.example", None])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("cert", [None, UNTRUSTED_CERT], ids=["none", "stranger"])
def test_no_sni_name_bypasses_a_required_client_certificate(
    name: str | None, version: ssl.TLSVersion, cert: trustme.LeafCert | None
) -> None:
    context = trusting_context(cert)
    context.maximum_version = version
    with serving(REQUIRE) as (proxy, origin):
        with (
            pytest.raises(ssl.SSLError, match=r"CERTIFICATE_REQUIRED|HANDSHAKE_FAILURE|UNKNOWN_CA"),
            connected(proxy, name, context) as sock,
        ):
            ask(sock)
        assert not origin.requests
        until(lambda: handshakes(proxy, "failed") == 1, "a count")


@pytest.mark.parametrize(
    ("cert", "why"),
    [(None, "the client sent no certificate"), (UNTRUSTED_CERT, "certificate verification failed: ")],
)
def test_rejected_client_certificate_is_logged_once(
    cert: trustme.LeafCert | None, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(REQUIRE) as (proxy, _):
        for count in (1, 2):
            with pytest.raises(ssl.SSLError), connected(proxy, context=trusting_context(cert)) as sock:
                ask(sock)
            until(lambda count=count: handshakes(proxy, "failed") == count, "a count")  # type: ignore[misc]
    assert caplog.text.count(f"refused a connection from 127.0.0.1: {why}") == 1


@pytest.mark.parametrize("auth", ["request", "require"])
def test_client_subject_is_forwarded_and_cannot_be_spoofed(auth: str) -> None:
    forged = GET[:-2] + b"X-Client-Cert-Subject: CN=boss\r\nX_Client_Cert_Subject: CN=boss\r\n\r\n"
    with (
        serving(replace(REQUIRE, client_auth=auth)) as (proxy, origin),
        connected(proxy, "x.wild.example", trusting_context(CLIENT)) as sock,
    ):
        ask(sock, forged)
        (request,) = origin.requests
        assert request.lower().count(b"client-cert-subject") == 1
        assert rb"X-Client-Cert-Subject: CN=me\, \"I\" \C3\A9," in request
        assert b"boss" not in request


def test_requested_client_certificate_is_optional() -> None:
    forged = GET[:-2] + b"X-Client-Cert-Subject: CN=boss\r\n\r\n"
    with serving(replace(REQUIRE, client_auth="request")) as (proxy, origin):
        with connected(proxy) as sock:
            ask(sock, forged)
        assert b"boss" not in origin.requests[0]


def test_distinguished_names_follow_rfc_4514() -> None:
    subject = ((("countryName", "DE"),), (("organizationName", "#a;b "), ("commonName", "x\r\ny")))

    assert format_subject_dn(subject) == rb"O=\#a\;b\ +CN=x\0D\0Ay,C=DE"


# Handshakes that fail


def stall(sock: socket.socket) -> None:
    sock.sendall(b"\x16\x03\x01\x02\x00\x01")


@pytest.mark.parametrize(
    ("raw_bytes", "result", "reply"),
    [
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", "failed", b"HTTP/1.1 400 "),
        (b"\0" * 400, "failed", b""),
        (b"\x16\x03\x01\x00\x05hello", "failed", b"\x15\x03"),
        (b"\x16\x03\x01\x02\x00\x01", "timeout", b""),
        (b"", "timeout", b""),
    ],
)
def test_invalid_handshake_is_closed_and_counted(raw_bytes: bytes, result: str, reply: bytes) -> None:
    short_timeout = replace(LISTENER, timeouts=ListenerTimeouts(header=0.3))
    with serving(listener=short_timeout if result == "timeout" else LISTENER) as (proxy, _):
        with proxy.connect() as sock:
            sock.sendall(raw_bytes)
            assert read_all(sock).startswith(reply)
        until(lambda: handshakes(proxy, result) == 1, "a count")
        until(lambda: proxy.clients == 0, "the client's end")
        # On a busy machine, a valid handshake can take longer than the short timeout.
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, timeouts=LISTENER.timeouts),)))
        with connected(proxy) as good:
            assert ask(good)[1] == b"ok"


def test_disconnect_during_a_handshake_leaks_nothing() -> None:
    with serving() as (proxy, _):
        for _ in range(20):
            with proxy.connect() as sock:
                stall(sock)
        until(lambda: handshakes(proxy, "closed") == 20, "20 counts")
        until(lambda: proxy.clients == 0, "no client")


# Reloads


def changed(proxy: Proxy, tls: ListenerTls) -> WorkerConfig:
    plans: WorkerConfig = proxy._plans
    return replace(plans, listeners=(replace(proxy.listener, tls=tls),))


def test_new_certificate_applies_immediately_and_tickets_stay_valid() -> None:
    new = replace(TLS, certificates=(CertificateRef("new", ("a.example",)),))
    with serving() as (proxy, _):
        context = trusting_context()
        with connected(proxy, context=context) as old:
            ask(old)
            proxy.install(changed(proxy, new))
            assert ask(old)[1] == b"ok"
            session = old.session
        with connected(proxy) as sock:
            assert "new.example" in peer_dns_names(sock)
        with connected(proxy, context=context, session=session) as sock:
            assert sock.session_reused


def test_requiring_client_certificates_invalidates_tickets() -> None:
    with serving() as (proxy, origin):
        context = trusting_context()
        with connected(proxy, context=context) as old:
            ask(old)
            session = old.session
            proxy.install(changed(proxy, REQUIRE))
            assert ask(old)[1] == b"ok"
        with (
            pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"),
            connected(proxy, context=context, session=session) as sock,
        ):
            ask(sock)
        assert len(origin.requests) == 2


# Bodies and closing


def test_bodies_pass_both_ways() -> None:
    body = bytes(range(256)) * 16_384  # 4 MiB

    def echo(connection: Connection, number: int) -> None:
        request = connection.request()
        assert request is not None
        connection.send(response(request.partition(b"\r\n\r\n")[2]))

    with (
        Origin(echo) as origin,
        Proxy([origin], listener=replace(LISTENER, tls=TLS), material=PEM_FILES) as proxy,
        connected(proxy) as sock,
    ):
        head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(body)
        assert ask(sock, head + body)[1] == body


def test_upload_is_rejected_before_it_completes() -> None:
    route = Route("small", upstream="app", body_max=1000)
    with serving(routes=[route]) as (proxy, _), connected(proxy) as sock:
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 900000\r\n\r\n")
        sock.sendall(b"x" * 100_000)
        head, _ = read_response(sock)
        assert head.startswith(b"HTTP/1.1 413 ")
        until(lambda: sock.recv(100) == b"", "close_notify")


def test_a_client_that_does_not_read_is_paused() -> None:
    size = 32 * 1024 * 1024

    def flood(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        for _ in range(size // 65536):
            connection.send(b"x" * 65536)

    with (
        Origin(flood) as origin,
        Proxy([origin], listener=replace(LISTENER, tls=TLS), material=PEM_FILES) as proxy,
        connected(proxy) as sock,
    ):
        sock.sendall(GET)
        until(lambda: proxy.is_write_blocked, "a clogged client")
        assert len(read_response(sock)[1]) == size


def test_curl_and_openssl_can_connect(tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    ca.write_bytes(PEM_FILES["ca"])
    with serving() as (proxy, _):
        curl = subprocess.run(
            ["curl", "-sS", "--cacert", ca, "--connect-to", f"a.example:443:127.0.0.1:{proxy.port}",
             "https://a.example/"],
            capture_output=True, check=False, timeout=DEADLINE_S,
        )  # fmt: skip
        assert curl.stdout == b"ok", curl.stderr
        client = subprocess.run(
            ["openssl", "s_client", "-connect", f"127.0.0.1:{proxy.port}", "-CAfile", ca,
             "-servername", "x.wild.example", "-verify_hostname", "x.wild.example",
             "-verify_return_error", "-quiet"],
            input=GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"),
            capture_output=True, check=False, timeout=DEADLINE_S,
        )  # fmt: skip
        assert client.stdout.endswith(b"ok"), client.stderr


# Other cases


def client_hello(name: str) -> bytes:
    """Return a ClientHello record."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = trusting_context().wrap_bio(incoming, outgoing, server_hostname=name)
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()


def test_non_ascii_sni_fails_without_a_traceback(capfd: pytest.CaptureFixture[str]) -> None:
    before = sys.unraisablehook
    try:
        suppress_sni_decode_tracebacks()
        with serving() as (proxy, _):
            for wire_bytes in (b"\xffxample.org", b"\xc3\xa9ample.org"):
                with proxy.connect() as sock:
                    sock.sendall(client_hello("example.org").replace(b"example.org", wire_bytes))
                    assert read_all(sock)[:2] == b"\x15\x03"
            until(lambda: handshakes(proxy, "failed") == 2, "a count")
    finally:
        sys.unraisablehook = before
    assert capfd.readouterr().err == ""


def test_handshake_may_arrive_byte_by_byte() -> None:
    with serving() as (proxy, _), proxy.connect() as raw:
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = trusting_context().wrap_bio(incoming, outgoing, server_hostname="a.example")
        reply = b""
        sent = False
        while b"\r\n\r\nok" not in reply:
            try:
                if not sent:
                    tls.do_handshake()
                    tls.write(GET)
                    sent = True
                reply += tls.read(65536)
            except ssl.SSLWantReadError:
                for byte in outgoing.read():
                    raw.send(bytes([byte]))
                incoming.write(raw.recv(65536))
        assert handshakes(proxy, "ok") == 1


def test_a_tunnel_from_tls_to_tls() -> None:
    asking = b"GET /ws HTTP/1.1\r\nHost: a.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"

    def echo(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello"
        )
        while data := connection.sock.recv(65536):
            connection.send(data)
        assert isinstance(connection.sock, ssl.SSLSocket)
        connection.sock.unwrap()

    with (
        tls_origin(echo) as origin,
        Proxy(
            [tls_endpoint(origin)],
            listener=replace(LISTENER, tls=TLS),
            upstream=upstream(),
            material=PEM_FILES,
        ) as proxy,
        connected(proxy) as sock,
    ):
        sock.sendall(asking)
        reply = b""
        while not reply.endswith(b"\r\n\r\nhello"):
            reply += sock.recv(65536)
        assert reply.startswith(b"HTTP/1.1 101 ")
        for size in (1, 20_000, 300_000):
            sock.sendall(b"x" * size)
            left = size
            while left:
                left -= len(sock.recv(65536))
        until(lambda: proxy.busy == 1, "a tunnel")
        sock.unwrap()
        until(lambda: proxy.busy == 0, "its end")


def test_stalled_handshakes_are_evicted_for_new_clients() -> None:
    limited = replace(LISTENER, tls=TLS, limits=ListenerLimits(connections=20))
    with (
        Origin(response_script(response(b"ok"))) as origin,
        Proxy([origin], listener=limited, material=PEM_FILES) as proxy,
        ExitStack() as stack,
    ):
        place = ("127.0.0.1", proxy.port)
        for _ in range(60):
            stack.enter_context(socket.create_connection(place, DEADLINE_S, ("127.0.0.9", 0)))
        with connected(proxy) as sock:
            assert ask(sock, GET)[1] == b"ok"


@pytest.mark.parametrize(("group", "is_accepted"), [(29, True), (23, True), (24, True), (260, False)])
def test_servers_accept_only_cheap_key_exchange_groups(group: int, is_accepted: bool) -> None:
    """The groups are X25519, P-256, P-384 and ffdhe8192. The system's OpenSSL config must not decide this."""
    extensions = {10: vector(group.to_bytes(2)), 13: vector(b"\4\3"), 43: vector(b"\3\4", 1), 51: vector(b"")}
    hello = in_records(hello_message(b"".join(extension(*each) for each in extensions.items())))
    script = f"""
import ssl, sys
from lb.net.tls import load_cert_and_key, new_context
context, incoming, outgoing = new_context(ssl.PROTOCOL_TLS_SERVER), ssl.MemoryBIO(), ssl.MemoryBIO()
load_cert_and_key(context, sys.stdin.buffer.read())
incoming.write({hello!r})
try:
    context.wrap_bio(incoming, outgoing, server_side=True).do_handshake()
except ssl.SSLError:
    print(outgoing.read()[0])
"""
    environment = {**os.environ, "OPENSSL_CONF": os.devnull}
    command = [sys.executable, "-c", script]
    result = subprocess.run(command, input=PEM_FILES["a"], env=environment, capture_output=True, check=True)
    assert int(result.stdout) == (22 if is_accepted else 21)  # A HelloRetryRequest, or an alert.
