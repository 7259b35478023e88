"""A worker's cache of the certificates of runtime host names."""

import ssl
from pathlib import Path

import pytest
import trustme

from lb.ipc.worker_messages import UnusableCertificate
from lb.proxy.sockets import host_contexts
from lb.proxy.sockets.host_contexts import HostCertificateSource, HostContexts
from lb.support.host_shards import certificate_path

CA = trustme.CA()


def cache_for(directory: Path, reports: list[UnusableCertificate]) -> HostContexts:
    source = HostCertificateSource()
    source.directory, source.report = str(directory), reports.append
    source.serves = lambda listener, name: name.endswith(".example")
    return HostContexts(source, "web", lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))


def store(directory: Path, name: str, content: bytes = b"") -> None:
    path = Path(certificate_path(str(directory), name))
    path.parent.mkdir(parents=True, exist_ok=True)
    (directory / "new").write_bytes(content or CA.issue_cert(name).private_key_and_cert_chain_pem.bytes())
    (directory / "new").replace(path)


def test_context_is_reused_until_its_file_is_replaced(tmp_path: Path) -> None:
    cache = cache_for(tmp_path, [])
    for name in ("a.example", "removed.test"):
        store(tmp_path, name)
    first = cache.find("a.example")

    assert first is cache.find("a.example") is not None
    assert cache.find("removed.test") is None
    store(tmp_path, "a.example")
    assert cache.find("a.example") not in (first, None)


def test_damaged_file_is_reported_once_and_does_not_replace_the_context(tmp_path: Path) -> None:
    reports: list[UnusableCertificate] = []
    cache = cache_for(tmp_path, reports)
    store(tmp_path, "a.example")
    first = cache.find("a.example")
    store(tmp_path, "a.example", b"junk")

    assert [cache.find(name) for name in ("a.example", "a.example", "b.example")] == [first, first, None]
    assert [each.name for each in reports] == ["a.example", "b.example"]


def test_evicted_context_keeps_its_name_while_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_contexts, "CONTEXTS_MAX", 1)
    cache = cache_for(tmp_path, [])
    for name in ("a.example", "b.example"):
        store(tmp_path, name)
    evicted = cache.find("a.example")
    cache.find("b.example")

    assert evicted is not None
    assert cache.names[evicted] == "a.example"
    assert cache.find("a.example") is not evicted
