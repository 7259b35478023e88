"""TLS between members, and rotation of secrets and certificates while connected."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trustme

from cluster.transport.harness import (
    WAIT_TIMEOUT_S,
    Instance,
    RawClient,
    TcpProxy,
    claim_of,
    instances,
    make_instances,
    message,
    until,
    with_secret,
)
from lb.cluster.transport import connection, peers
from lb.cluster.transport.connection import PeerConnection, PeerRefused, PeerUnreachable
from lb.cluster.transport.handshake import ConnectionPurpose
from lb.cluster.transport.security import PeerCredentials, cert_names
from lb.config.files.certificates import BadCertificateError
from lb.errors import OperatorError

CA, OTHER_CA = trustme.CA(), trustme.CA()
NEW, OLD = b"the new secret", b"the old secret"


class Files:
    """A member's TLS files; `put` replaces them."""

    def __init__(self, workdir: Path, name: str, ca: trustme.CA = CA) -> None:
        self.cert, self.key = workdir / f"{name}.pem", workdir / f"{name}.key"
        self.ca = workdir / f"{name}-ca.pem"
        self.put(name, ca)
        self.trust(CA)

    def put(self, name: str, ca: trustme.CA = CA) -> None:
        made = ca.issue_cert(name, common_name=name)
        self.cert.write_bytes(b"".join(each.bytes() for each in made.cert_chain_pems))
        self.key.write_bytes(made.private_key_pem.bytes())

    def trust(self, *cas: trustme.CA) -> None:
        self.ca.write_bytes(b"".join(each.cert_pem.bytes() for each in cas))

    def security(self) -> PeerCredentials:
        return PeerCredentials.tls(str(self.cert), str(self.key), str(self.ca))


def members(workdir: Path, *names: str) -> list[Instance]:
    return [
        Instance(claim_of(name, number), Files(workdir, name).security())
        for number, name in enumerate(names, 1)
    ]


async def test_members_with_cluster_certificates_connect(tmp_path: Path) -> None:
    a, b = members(tmp_path, "a", "b")
    async with instances(a, b), TcpProxy(b.address) as wire:
        a.connect_to(b, by={"b": wire.address})
        await until(lambda: a.reaches(b) and b.reaches(a))
        sent = [message(1, 2, n) + b"x" * size for n, size in enumerate((0, 9, 1 << 20, 3))]
        assert all(a.peers.send(2, each) for each in sent)
        assert b.peers.send(1, message(2, 1))
        await until(lambda: len(b.received) == len(sent) and a.received)

        assert [data for _, data in b.received] == sent
        assert await a.call(b.address, "status", {}, WAIT_TIMEOUT_S)
        assert b"accrdgrp" not in wire.dialled[0]


@pytest.mark.parametrize(
    ("shows", "by", "why"),
    [
        # The claimed name differs from the certificate.
        ("c", CA, "the cluster member's certificate is for c, not b"),
        ("b", OTHER_CA, ""),  # Another CA: TLS fails before any claim is made.
    ],
)
async def test_mismatched_certificate_is_rejected(
    shows: str, by: trustme.CA, why: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (a,) = members(tmp_path, "a")
    files = Files(tmp_path, "b")
    files.put(shows, by)
    b = Instance(claim_of("b", 2), files.security())
    async with instances(a, b):
        for caller, other in ((a, b), (b, a)):
            for _ in range(2):
                with pytest.raises((PeerRefused, PeerUnreachable)) as refused:
                    await caller.call(other.address, "identity", {}, WAIT_TIMEOUT_S)
                assert why in str(refused.value)
        a.connect_to(b)
        b.connect_to(a)
        await until(lambda: any("cannot" in text or "refuse" in text for text in warnings_in(caplog)))
        assert not a.peers.connected
        assert not b.peers.connected

    if why:
        assert sum("127.0.0.1" in text and why in text for text in warnings_in(caplog)) >= 1
    else:
        assert (
            sum("TLS handshake with 127.0.0.1 failed: " in text for text in warnings_in(caplog)) == 2
        )  # One on each.
        assert any(
            "TLS handshake with 127.0.0.1:" in text and "issuer" in text for text in warnings_in(caplog)
        )


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


def client_context(**changes: Any) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    CA.configure_trust(context)
    context.check_hostname = False
    for name, value in changes.items():
        setattr(context, name, value)
    return context


async def test_missing_certificate_old_tls_and_plaintext_are_rejected(tmp_path: Path) -> None:
    (a,) = members(tmp_path, "a")
    async with instances(a):
        host, port = a.address.split(":")
        # With TLS 1.3, the client sees the rejection only after its side of the handshake.
        reader, writer = await asyncio.open_connection(host, int(port), ssl=client_context())
        with suppress(ssl.SSLError, ConnectionResetError):
            assert not await reader.read(100)
        writer.close()
        with pytest.warns(DeprecationWarning, match="TLSv1_1"):
            old = client_context(maximum_version=ssl.TLSVersion.TLSv1_1)
        CA.issue_cert("b").configure_cert(old)
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            await asyncio.open_connection(host, int(port), ssl=old)
        plain = await RawClient.to(a.address)
        await plain.write_bytes(b"\x10\0\0\0\1accrdgrp")
        await plain.wait_closed()
        b = Instance(claim_of("b", 2), with_secret())
        async with instances(b):
            for caller, other in ((a, b), (b, a)):
                with pytest.raises((PeerRefused, PeerUnreachable), match=r"`cluster\.tls`"):
                    await caller.call(other.address, "identity", {}, WAIT_TIMEOUT_S)


async def test_new_certificate_and_ca_are_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(peers, "CERT_CHECK_INTERVAL_S", 0.05)

    caplog.set_level(logging.INFO)
    files, others = Files(tmp_path, "a"), Files(tmp_path, "b")
    a = Instance(claim_of("a", 1), files.security())
    b = Instance(claim_of("b", 2), others.security())
    async with instances(a, b):
        a.connect_to(b)
        await until(lambda: a.reaches(b))
        before = set(a.peers._connections)
        files.cert.write_text("half a")
        await until(lambda: warnings_in(caplog))
        assert await a.call(b.address, "identity", {}, WAIT_TIMEOUT_S), "the old pair serves"
        files.put("a", OTHER_CA)
        await until(lambda: "reloaded the cluster certificates" in caplog.text)
        with pytest.raises((PeerRefused, PeerUnreachable)):
            await a.call(b.address, "identity", {}, WAIT_TIMEOUT_S)
        others.trust(CA, OTHER_CA)
        await until(lambda: caplog.text.count("reloaded the cluster certificates") == 2)
        assert await a.call(b.address, "identity", {}, WAIT_TIMEOUT_S)
        assert before <= a.peers._connections, "existing connections stay open"
    assert sum("keeping the previous ones" in text for text in warnings_in(caplog)) == 1


async def test_tls_peer_that_never_reads_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The send queue is limited with TLS too, and the connection is fully closed."""
    monkeypatch.setattr(peers, "WRITE_STALL_TIMEOUT_S", 0.5)
    monkeypatch.setattr(connection, "QUEUE_BYTES_MAX", 1 << 20)
    a, b = members(tmp_path, "a", "b")
    async with instances(a, b), TcpProxy(b.address) as wire:
        a.connect_to(b, by={"b": wire.address})
        await until(lambda: a.reaches(b))
        wire.hold(back=False)
        body, sent = message(1, 2) + b"x" * 100_000, 0
        while a.peers.send(2, body):
            sent += 1
            assert sent < 1000
            await asyncio.sleep(0)
        (way,) = a.peers._connections
        assert way.queued_bytes <= 1 << 20
        await until(way.is_closed)
        assert way.reason is None


def test_failed_reload_reports_the_error_and_keeps_the_old_state(tmp_path: Path) -> None:
    files = Files(tmp_path, "a")
    security = files.security()
    before = security.contexts
    assert not security.reload()
    files.key.unlink()
    with pytest.raises(BadCertificateError, match="no such file"):
        security.reload()
    assert security.contexts is before
    files.put("a")
    assert security.reload()
    assert security.contexts is not before
    with pytest.raises(OperatorError):
        PeerCredentials.tls(str(tmp_path / "no"), str(files.key), str(files.ca))
    assert not PeerCredentials.none().reload()


def test_contexts_are_strict(tmp_path: Path) -> None:
    ours = Files(tmp_path, "a").security().contexts
    drawn = with_secret().contexts
    for context in (ours.server, ours.client, drawn.server, drawn.client):
        assert context.minimum_version == ssl.TLSVersion.TLSv1_3
        assert not context.num_tickets or context is ours.client or context is drawn.client
    for context in (ours.server, ours.client):
        assert context.verify_mode == ssl.CERT_REQUIRED
        assert len(context.get_ca_certs()) == 1, "the group's own and none of the system's"


def test_each_start_generates_a_new_certificate() -> None:
    assert with_secret().contexts.fingerprint != with_secret().contexts.fingerprint


async def test_secrets_change_while_members_are_connected() -> None:
    """
    Add the new secret, make it first, then remove the old one. Members stay connected at each step,
    and connections that used the removed secret are reopened.
    """
    a, b = make_instances(2, lambda: PeerCredentials.secret((OLD,)))
    async with instances(a, b):
        a.connect_to(b)
        b.connect_to(a)
        # One connection is enough to reach a peer, so wait for both directions.
        await until(lambda: len(links(a)) == len(links(b)) == 2 and a.reaches(b) and b.reaches(a))
        for secrets in ((OLD, NEW), (NEW, OLD)):
            for each in (a, b):
                before = links(each)
                each.security.update_from(PeerCredentials.secret(secrets))
                assert await a.call(b.address, "identity", {}, WAIT_TIMEOUT_S)
                assert await b.call(a.address, "identity", {}, WAIT_TIMEOUT_S)
                assert links(each) == before
        for each in (a, b):
            each.security.update_from(PeerCredentials.secret((NEW,)))
        await until(lambda: a.reaches(b) and b.reaches(a) and only_new(a) and only_new(b))


def links(instance: Instance) -> set[PeerConnection]:
    found = instance.peers._connections
    return {each for each in found if not each.is_closed() and each.purpose is ConnectionPurpose.LINK}


def only_new(instance: Instance) -> bool:
    secrets = [each.secret for each in links(instance)]
    return secrets == [NEW, NEW]


@pytest.mark.parametrize(
    "other", [PeerCredentials.none, lambda: PeerCredentials.secret((b"one", b"two", b"three"))]
)
def test_incompatible_or_empty_security_settings_are_rejected(other: Callable[[], PeerCredentials]) -> None:
    security = with_secret()
    with pytest.raises(OperatorError):
        security.update_from(other())
    with pytest.raises(OperatorError):
        PeerCredentials.secret(())
    with pytest.raises(OperatorError):
        PeerCredentials.secret((b"",))


def test_secrets_are_never_shown() -> None:
    assert "battery" not in repr(with_secret())


def test_names_are_read_from_a_certificate() -> None:
    certificate = {
        "subject": ((("organizationName", "x"),), (("commonName", "a"),)),
        "subjectAltName": (("DNS", "a"), ("DNS", "a.example"), ("IP Address", "127.0.0.1")),
    }

    assert cert_names(certificate) == ("a", "a.example")
    assert cert_names({}) == ()
