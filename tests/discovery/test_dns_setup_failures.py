"""A temporary failure to import dnspython or to read a system file does not outlast its cause."""

import errno
from pathlib import Path
from typing import NoReturn

import pytest

from lb.discovery import dns
from lb.discovery.dns import DnsClient, LookupFailedError
from lb.support.lazy_import import LazyModule


def no_descriptors(*_: object, **__: object) -> NoReturn:
    raise OSError(errno.EMFILE, "Too many open files")


def not_installed(name: str) -> NoReturn:
    raise ModuleNotFoundError(name)


@pytest.mark.parametrize("failure", [no_descriptors, not_installed])
async def test_failed_import_is_retried(failure: object, monkeypatch: pytest.MonkeyPatch) -> None:
    client = DnsClient(["127.0.0.1:5353"])
    monkeypatch.setattr(dns, "dns", LazyModule("dns"))
    with monkeypatch.context() as patch:
        patch.setattr("lb.support.lazy_import.import_module", failure)
        with pytest.raises(LookupFailedError, match="cannot set up the DNS client"):
            await client("srv://_http._tcp.example")
    assert client._get_resolver() is not None


async def test_resolv_conf_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    monkeypatch.setattr(dns, "RESOLV_CONF", str(tmp_path / "resolv.conf"))
    client = DnsClient()
    with monkeypatch.context() as patch:
        patch.setattr("builtins.open", no_descriptors)
        with pytest.raises(LookupFailedError, match="Too many open files"):
            await client("srv://_http._tcp.example")
    assert client._get_resolver() is not None


async def test_hosts_file_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "hosts").write_text("192.0.2.1 app.example\n")
    client = DnsClient(["127.0.0.1:5353"], str(tmp_path / "hosts"))
    with monkeypatch.context() as patch:
        patch.setattr("builtins.open", no_descriptors)
        with pytest.raises(LookupFailedError, match="Too many open files"):
            await client("app.example")
    assert (await client("app.example")).addresses == ("192.0.2.1",)
