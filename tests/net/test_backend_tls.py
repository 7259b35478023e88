"""Upstreams with equal TLS settings share a context, and no others do."""

import ssl
import subprocess
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trustme

from lb.net.backend_tls import backend_context

CA, OTHER_CA = trustme.CA(), trustme.CA()
PAIR = CA.issue_cert("client.example").private_key_and_cert_chain_pem.bytes()


def context_for(**changes: Any) -> ssl.SSLContext:
    return backend_context(**{"verify": True, "ca_certs": None, "pair": b"", "http2": False, **changes})


def trusts(client: ssl.SSLContext, authority: trustme.CA) -> bool:
    """Return whether `client` accepts a server whose certificate `authority` has issued."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("a.example").configure_cert(server)
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    connection = client.wrap_bio(to_client, to_server, server_hostname="a.example")
    for side in (connection, server.wrap_bio(to_server, to_client, server_side=True)):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        connection.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


@pytest.fixture(autouse=True)
def bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make `CA` the only CA of the system, and return the bundle. The system's CA directory is empty."""
    path = tmp_path / "bundle.pem"
    CA.cert_pem.write_to_path(path)
    (tmp_path / "certs").mkdir()
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "certs"))
    return path


def test_only_equal_settings_share_a_context() -> None:
    settings: list[dict[str, Any]] = [
        {},
        {"verify": False},
        {"ca_certs": b""},
        {"ca_certs": CA.cert_pem.bytes()},
        {"ca_certs": OTHER_CA.cert_pem.bytes()},
        {"pair": PAIR},
        {"http2": True},
    ]

    contexts = [context_for(**each) for each in settings]

    assert len(set(contexts)) == len(settings)
    assert [context_for(**each) for each in settings] == contexts
    assert [trusts(each, CA) for each in contexts] == [True, True, False, True, False, True, True]


def test_an_intermediate_ca_is_trusted_without_its_root_and_its_siblings() -> None:
    own, sibling = CA.create_child_ca(), CA.create_child_ca()

    context = context_for(ca_certs=own.cert_pem.bytes())

    assert [trusts(context, each) for each in (own, sibling, CA)] == [True, False, False]


def test_unused_context_is_freed() -> None:
    reference = weakref.ref(context_for())

    assert reference() is None


def test_changed_system_cas_get_a_new_context(bundle: Path) -> None:
    before = context_for()
    OTHER_CA.cert_pem.write_to_path(bundle.with_suffix(".new"))
    bundle.with_suffix(".new").rename(bundle)

    after = context_for()

    assert (trusts(before, CA), trusts(after, CA), trusts(after, OTHER_CA)) == (True, False, True)


@pytest.mark.slow
@pytest.mark.parametrize(("in_directory", "loaded"), [(CA, 0), (OTHER_CA, 1)])
def test_client_certificate_does_not_copy_cas_that_the_directory_has(
    tmp_path: Path, in_directory: trustme.CA, loaded: int
) -> None:
    in_directory.cert_pem.write_to_path(tmp_path / "certs" / "ca.pem")
    subprocess.run(["openssl", "rehash", str(tmp_path / "certs")], check=True)

    context = context_for(pair=PAIR)

    assert context.cert_store_stats()["x509"] == loaded
    assert trusts(context, CA)
    assert not trusts(context, trustme.CA())
