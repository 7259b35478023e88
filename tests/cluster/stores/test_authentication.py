"""Stores that require a client certificate, a user name and a password."""

import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from cluster.stores.test_journals import read
from harness.store_servers import Etcd, Redis, Server, ZooKeeper
from lb.cluster.stores import zookeeper
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import Journal, StoreError
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.config.sections.store import StoreTls

PASSWORD = "a-password-of-the-tests"


@dataclass(frozen=True)
class Certificates:
    """PEM files of a CA and the certificates that it signed."""

    directory: Path

    def make(self) -> None:
        ca = trustme.CA()
        ca.cert_pem.write_to_path(self.file("ca.pem"))
        for name in ("server", "client"):
            pair = ca.issue_cert("127.0.0.1")
            # The only format that Java also reads.
            key = load_pem_private_key(pair.private_key_pem.bytes(), None).private_bytes(
                Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
            )
            Path(self.file(f"{name}.key")).write_bytes(key)
            chain = pair.cert_chain_pems[0].bytes()
            Path(self.file(f"{name}.pem")).write_bytes(chain)
            Path(self.file(f"{name}-both.pem")).write_bytes(key + chain)

    def file(self, name: str) -> str:
        return str(self.directory / name)

    @property
    def of_client(self) -> StoreTls:
        return StoreTls(ca=self.file("ca.pem"), cert=self.file("client.pem"), key=self.file("client.key"))


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    made = Certificates(tmp_path)
    made.make()
    return made


def secured(kind: str, by: Certificates) -> Server:
    """Return a TLS-only server that requires client certificates from its CA."""
    cert, key, ca = by.file("server.pem"), by.file("server.key"), by.file("ca.pem")
    if kind == "etcd":
        files = ("--cert-file", cert, "--key-file", key, "--trusted-ca-file", ca)
        return Etcd(by.directory, *files, "--client-cert-auth")
    if kind == "redis":
        files = ("--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", ca)
        redis = Redis(by.directory, *files, "--port", "0")
        redis.more += ("--tls-port", str(redis.port))
        redis.more += ("--user", "default", "off")
        redis.more += ("--user", "lb", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        return redis
    return ZooKeeper(
        by.directory,
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
        f"ssl.keyStore.location={by.file('server-both.pem')}",
        f"ssl.trustStore.location={ca}",
    )


@asynccontextmanager
async def journal_at(
    server: Server, tls: StoreTls, user: str, password: str, host: str = "127.0.0.1"
) -> AsyncIterator[Journal]:
    """Create an unopened journal."""
    url = server.url.replace("127.0.0.1", f"{user}@{host}" if user else host)
    config = ClusterConfig(address="127.0.0.1:1", store=url, store_password=password, store_tls=tls)
    journal = create_journal(config)
    try:
        yield journal
    finally:
        await journal.close()


# Client libraries leak resources after a failed handshake.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("kind", ["etcd", "redis", "zookeeper"])
async def test_client_and_server_verify_each_others_certificates(
    kind: str, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = secured(kind, certificates)
    user, password = ("", "") if kind == "etcd" else ("lb", PASSWORD)
    ca = certificates.file("ca.pem")

    with server.running():
        async with journal_at(server, certificates.of_client, user, password) as journal:
            await journal.open()
            await journal.append("one", b"1")
            assert len(await read(journal, 0, 1)) == 1
        # kazoo retries until the timeout.
        monkeypatch.setattr(zookeeper, "CALL_TIMEOUT_S", 2.0)
        for wrong in (StoreTls(), StoreTls(ca=ca)):
            async with journal_at(server, wrong, user, password) as stranger:
                with pytest.raises(StoreError):
                    await stranger.open()
        async with journal_at(server, certificates.of_client, user, password, "localhost") as misnamed:
            with pytest.raises(StoreError, match="not valid for 'localhost'"):
                await misnamed.open()
        monkeypatch.setenv("SSL_CERT_FILE", ca)  # The server's CA is now one of the system's.
        trustme.CA().cert_pem.write_to_path(certificates.file("other-ca.pem"))
        pinned = certificates.of_client.model_copy(update={"ca": certificates.file("other-ca.pem")})
        async with journal_at(server, pinned, user, password) as distrustful:
            with pytest.raises(StoreError, match="certificate verify failed"):
                await distrustful.open()
        monkeypatch.undo()
        monkeypatch.setenv("SSL_CERT_FILE", ca)
        without_ca = certificates.of_client.model_copy(update={"ca": ""})
        async with journal_at(server, without_ca, user, password) as journal:
            await journal.open()
        if user:
            async with journal_at(server, certificates.of_client, user, "wrong") as stranger:
                with pytest.raises(StoreError, match=r"password|(?i:auth)"):
                    await stranger.open()
    gc.collect()
