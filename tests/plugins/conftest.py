"""Fixtures for the tests of the bundled plugins."""

from typing import Any

import pytest

from lb.http.client_info import ClientInfo, direct_client
from lb.http.proxy_trust import ProxyTrust
from lb.model import Listener


@pytest.fixture
def behind_shop_example(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each test request come from a trusted proxy that reports the host `shop.example`."""
    listener = Listener("web", (), trusted_proxies=("0.0.0.0/0",), trusted_headers=("x-forwarded-host",))

    def proxied_client(*args: Any) -> ClientInfo:
        return ProxyTrust(listener).client_of(b"\r\nX-Forwarded-Host: Shop.Example\r\n", direct_client(*args))

    monkeypatch.setattr("lb.testing.direct_client", proxied_client)
