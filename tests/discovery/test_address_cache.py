"""Resolved addresses survive a restart, and unreadable saved data is ignored."""

from pathlib import Path

import pytest

from discovery.test_resolver import Changes, FakeDns
from lb.discovery import resolver as resolving
from lb.discovery.address_cache import NAMES_FILE, AddressCache
from lb.discovery.dns import LookupFailedError
from lb.discovery.resolver import Resolver


def test_saved_addresses_are_read_after_a_restart(tmp_path: Path) -> None:
    assert AddressCache(tmp_path).read() == {}
    AddressCache(tmp_path).write({"app": ["10.0.0.1"]})
    assert AddressCache(tmp_path).read() == {"app": ["10.0.0.1"]}

    (tmp_path / NAMES_FILE).write_bytes(b"{")
    assert AddressCache(tmp_path).read() == {}


async def test_never_resolved_name_delays_startup_temporarily(monkeypatch: pytest.MonkeyPatch) -> None:
    names = FakeDns(known=["10.0.0.1"])
    names.failures["silent"] = LookupFailedError(0, "no answer")
    resolver = Resolver(Changes(), names)
    resolver.watch(["known:80", "silent:80", "wrong:80"])
    assert await resolver.wait_first_lookups(30)

    assert resolver.first_never_resolved_name() == "silent", "an invalid name is not queried again"
    monkeypatch.setattr(resolving, "STARTUP_WAIT_S", 0.0)
    assert resolver.first_never_resolved_name() == ""
    await resolver.close()
