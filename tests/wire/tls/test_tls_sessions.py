"""Session tickets across workers and key rotations, and contexts that are built on first use."""

import errno
import gc
import math
import ssl
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from h2.connection import H2Connection
from h2.events import ConnectionTerminated

from harness.wire.proxy import LISTENER, Proxy, until
from harness.wire.tls import (
    CA,
    CLIENT,
    GET,
    PEM_FILES,
    REQUIRE,
    TLS,
    ask,
    connected,
    handshakes,
    peer_dns_names,
    serving,
    trusting_context,
)
from lb.model import TICKET_LIFETIME_S, CertificateRef, ListenerTls, TicketSecrets
from lb.net.openssl import load_context_control
from lb.net.tls import load_cert_and_key
from lb.proxy import worker_state
from lb.proxy.clients import tls_contexts
from lb.proxy.sockets import session_tickets

FIRST, SECOND, THIRD = (
    TicketSecrets(*pair, time.monotonic()) for pair in (("a", ""), ("b", "a"), ("c", "b"))
)


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def client(request: pytest.FixtureRequest) -> ssl.SSLContext:
    context = trusting_context(CLIENT)
    context.maximum_version = request.param
    return context


def visit(
    proxy: Proxy, secrets: TicketSecrets, client: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[bool, ssl.SSLSession | None]:
    """Send a request to a worker that has `secrets`. Return whether it resumed, and the new session."""
    proxy.server.worker.ticket_secrets = secrets
    with connected(proxy, context=client, session=session) as sock:
        assert ask(sock)[1] == b"ok"
        return bool(sock.session_reused), sock.session


def share_revocations(one: Proxy, two: Proxy) -> None:
    """Make the second proxy use the first one's shared table, like two workers of one instance."""
    two.server.config.tls[LISTENER.name]._revocations = one._tables.table("tls")


def install_tls(proxy: Proxy, tls: ListenerTls) -> None:
    proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, tls=tls),)))


@pytest.mark.parametrize("policy", [TLS, REQUIRE], ids=["open", "mtls"])
def test_session_resumes_on_another_worker(policy: ListenerTls, client: ssl.SSLContext) -> None:
    with serving(policy) as (one, _), serving(policy) as (two, origin):
        share_revocations(one, two)
        _, session = visit(one, FIRST, client)
        assert visit(two, FIRST, client, session)[0]
        assert (b"X-Client-Cert-Subject" in origin.requests[0]) == (policy is REQUIRE)


def test_ticket_survives_one_rotation_but_not_two(client: ssl.SSLContext) -> None:
    with serving() as (proxy, _):
        _, old = visit(proxy, FIRST, client)
        resumed, renewed = visit(proxy, SECOND, client, old)
        assert resumed
        _, fresh = visit(proxy, SECOND, client)

        assert not visit(proxy, THIRD, client, old)[0]
        assert visit(proxy, THIRD, client, fresh)[0]
        if client.maximum_version == ssl.TLSVersion.TLSv1_3:  # TLS 1.2 keeps its first ticket.
            assert visit(proxy, THIRD, client, renewed)[0]


@pytest.mark.parametrize(
    ("issuer", "name"),
    [(TLS, LISTENER.name), (replace(REQUIRE, client_auth="request"), LISTENER.name), (TLS, "other")],
)
def test_ticket_does_not_replace_a_required_client_certificate(
    issuer: ListenerTls, name: str, client: ssl.SSLContext
) -> None:
    anonymous = trusting_context()
    anonymous.maximum_version = client.maximum_version
    with serving(issuer, replace(LISTENER, name=name)) as (lenient, _), serving(REQUIRE) as (strict, origin):
        _, session = visit(lenient, FIRST, anonymous)
        for secrets in (FIRST, SECOND):
            with pytest.raises(ssl.SSLError, match=r"CERTIFICATE_REQUIRED|HANDSHAKE_FAILURE"):
                visit(strict, secrets, anonymous, session)
        assert not origin.requests


def test_ticket_is_ignored_after_the_client_ca_changes(client: ssl.SSLContext) -> None:
    with serving(REQUIRE) as (proxy, _):
        _, session = visit(proxy, FIRST, client)
        install_tls(proxy, replace(REQUIRE, client_ca="other"))
        with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
            visit(proxy, FIRST, client, session)


@pytest.mark.parametrize(
    ("before", "after"),
    [(REQUIRE, replace(REQUIRE, client_ca="other")), (TLS, REQUIRE)],
    ids=["client_ca", "client_auth"],
)
def test_open_connection_ends_after_client_authentication_changes(
    before: ListenerTls, after: ListenerTls
) -> None:
    with serving(before) as (proxy, _), connected(proxy, context=trusting_context(CLIENT)) as sock:
        install_tls(proxy, replace(before, certificates=before.certificates[:1]))
        assert b"connection: close" not in ask(sock)[0].lower(), "other changes keep the connection"

        install_tls(proxy, after)
        assert b"connection: close" in ask(sock)[0].lower()
        assert not sock.recv(1)


def test_idle_http2_connection_ends_after_the_client_ca_changes() -> None:
    context, peer = trusting_context(CLIENT), H2Connection()
    context.set_alpn_protocols(["h2"])
    peer.initiate_connection()
    with serving(REQUIRE) as (proxy, _), connected(proxy, context=context) as sock:
        sock.sendall(peer.data_to_send())
        events = peer.receive_data(sock.recv(4096))
        install_tls(proxy, replace(REQUIRE, client_ca="other"))
        while data := sock.recv(4096):
            events += peer.receive_data(data)
    assert {each.error_code for each in events if isinstance(each, ConnectionTerminated)} == {0}


def test_ticket_is_ignored_by_another_listener_with_the_same_settings(client: ssl.SSLContext) -> None:
    with serving() as (one, _), serving(TLS, replace(LISTENER, name="other")) as (two, _):
        assert not visit(two, FIRST, client, visit(one, FIRST, client)[1])[0]


def test_handshake_in_progress_keeps_its_client_ca() -> None:
    """Otherwise it would be verified by the new CA, and get a ticket that is valid for the old one."""
    with serving(replace(REQUIRE, client_ca="other")) as (proxy, origin), proxy.connect() as raw:
        until(lambda: proxy.clients == 1, "the connection")
        install_tls(proxy, REQUIRE)
        with (
            pytest.raises(ssl.SSLError, match="UNKNOWN_CA"),
            trusting_context(CLIENT).wrap_socket(raw, server_hostname="a.example") as sock,
        ):
            ask(sock)
        assert not origin.requests


def test_expired_client_certificate_is_refused_once_for_all_workers(
    client: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(REQUIRE) as (one, _), serving(REQUIRE) as (two, _):
        share_revocations(one, two)
        _, session = visit(one, FIRST, client)
        assert visit(two, FIRST, client, session)[0]

        monkeypatch.setattr(tls_contexts, "time", lambda: math.inf)
        with connected(one, context=client, session=session) as sock, suppress(OSError):
            sock.sendall(GET)
            assert not sock.recv(1)
        until(lambda: handshakes(one, "failed") == 1, "the refusal")
        monkeypatch.undo()

        resumed, fresh = visit(two, FIRST, client, session)
        assert not resumed
        assert visit(one, FIRST, client, fresh)[0]


def intermediate_ca(lifetime: timedelta) -> trustme.CA:
    """Return a CA below the test CA that expires after `lifetime`."""
    child = CA.create_child_ca()
    template = x509.load_pem_x509_certificate(child.cert_pem.bytes())
    key = serialization.load_pem_private_key(CA.private_key_pem.bytes(), None)
    now = datetime.now(UTC)
    child._certificate = x509.CertificateBuilder(
        template.issuer,
        template.subject,
        template.public_key(),
        template.serial_number,
        now - lifetime,
        now + lifetime,
        list(template.extensions),
    ).sign(key, hashes.SHA256())  # type: ignore[arg-type]
    return child


def test_sessions_end_on_all_workers_when_an_intermediate_ca_expires(
    client: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    intermediate_ca(timedelta(days=1)).issue_cert("client.example").configure_cert(client)
    with serving(REQUIRE) as (one, _), serving(REQUIRE) as (two, _):
        share_revocations(one, two)
        _, session = visit(one, FIRST, client)
        assert visit(two, FIRST, client, session)[0]

        monkeypatch.setattr(worker_state, "clock_gettime", lambda _: time.time() + 2 * 86_400)
        until(lambda: not visit(two, FIRST, client, session)[0], "a full handshake")


def test_sessions_with_client_certificates_end_when_a_worker_is_replaced(client: ssl.SSLContext) -> None:
    """The new worker does not know when their chains expire."""
    with serving(REQUIRE) as (old, _), serving(REQUIRE) as (new, _):
        assert not visit(new, FIRST, client, visit(old, FIRST, client)[1])[0]


def test_workers_rotate_their_own_keys_while_the_controller_is_down(
    client: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_age_of_secret(periods: float) -> None:
        monkeypatch.setattr(tls_contexts, "monotonic", lambda: FIRST.created + periods * TICKET_LIFETIME_S)

    with serving() as (one, _), serving() as (two, _):
        set_age_of_secret(1.9)
        _, shared = visit(one, FIRST, client)
        assert visit(two, FIRST, client, shared)[0]

        set_age_of_secret(2.1)
        resumed, own = visit(one, FIRST, client, shared)
        assert not resumed
        assert visit(one, FIRST, client, own)[0]
        assert not visit(two, FIRST, client, own)[0]

        set_age_of_secret(3.1)
        assert not visit(one, FIRST, client, own)[0]


@pytest.fixture(params=["unknown version", "other library", "no library", "no symbol"])
def without_key_setter(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    target, value = {
        "unknown version": ("lb.net.openssl.PYTHON_VERSION_MAX", (3, 0)),
        "other library": ("ssl.OPENSSL_VERSION_NUMBER", 1),
        "no library": ("ctypes.PyDLL", lambda _: open("/nonexistent")),  # noqa: SIM115
        "no symbol": ("ctypes.PyDLL", lambda _: object()),
    }[request.param]
    monkeypatch.setattr(target, value)
    load_context_control.cache_clear()
    session_tickets.find_key_setter.cache_clear()
    yield
    session_tickets.find_key_setter.cache_clear()


@pytest.mark.usefixtures("without_key_setter")
def test_without_openssl_access_each_worker_rotates_its_own_key(caplog: pytest.LogCaptureFixture) -> None:
    client = trusting_context()
    with serving() as (one, _), serving() as (two, _):
        _, session = visit(one, FIRST, client)
        assert visit(one, FIRST, client, session)[0]
        assert not visit(two, FIRST, client, session)[0]
        assert not visit(one, SECOND, client, session)[0]
    assert caplog.text.count("cannot share TLS session tickets between workers") == 1


def test_first_context_outlives_a_rotation_during_the_handshake() -> None:
    """After a HelloRetryRequest, OpenSSL would call the SNI callback of a freed object."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        trusting_context().wrap_bio(incoming, outgoing, server_hostname="a.example").do_handshake()
    with serving() as (proxy, _), proxy.connect() as raw:
        raw.sendall(outgoing.read())
        assert raw.recv(1)
        base = weakref.ref(proxy.server.config.tls[LISTENER.name]._bases["none"])
        visit(proxy, SECOND, trusting_context())
        gc.collect()
        assert base() is not None


def test_certificate_is_loaded_once_when_a_client_first_needs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded: list[bytes] = []

    def load(context: ssl.SSLContext, pem: bytes) -> None:
        loaded.append(pem)
        load_cert_and_key(context, pem)

    def served(name: str) -> set[str]:
        with connected(proxy, name) as sock:
            return peer_dns_names(sock)

    monkeypatch.setattr(tls_contexts, "load_cert_and_key", load)
    with serving() as (proxy, _):
        assert not loaded
        assert served("x.wild.example") == served("y.wild.example") == {"*.wild.example"}
        assert served("a.example") == {"a.example"}

        renewed = (CertificateRef("new", ("a.example",)), TLS.certificates[1])
        install_tls(proxy, replace(TLS, certificates=renewed))
        assert served("x.wild.example") == {"*.wild.example"}
        assert served("a.example") == {"a.example", "new.example"}
        assert loaded == [PEM_FILES["wild"], PEM_FILES["a"], PEM_FILES["new"]]
        assert len(proxy.server.config.tls[LISTENER.name]._contexts.groups) == 2


def test_failure_to_load_a_certificate_fails_only_that_handshake(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    with serving() as (proxy, _):
        monkeypatch.setattr(tls_contexts, "load_cert_and_key", fail)
        with pytest.raises(ssl.SSLError, match="INTERNAL_ERROR"), connected(proxy):
            pass
        assert "the certificate for 'a.example' could not be loaded" in caplog.text
        monkeypatch.undo()
        with connected(proxy) as sock:
            assert ask(sock)[1] == b"ok"
