"""Each kind of unusual host is recognised, and an ordinary host has no other readings."""

from __future__ import annotations

import pytest

from lb.http.routes.host_readings import other_host_readings


@pytest.mark.parametrize("host", ["a.example,b", "a.example;b", "%61.example", ".a.example", "a.example.."])
def test_unusual_host_is_also_read_as_its_plain_name(host: str) -> None:
    assert "a.example" in other_host_readings(host)


def test_ipv6_address_is_also_read_in_canonical_form() -> None:
    assert other_host_readings("[0::1]") == ["[::1]"]


@pytest.mark.parametrize("host", ["a.example", "a.example.", "192.0.2.1", ""])
def test_ordinary_host_has_no_other_readings(host: str) -> None:
    assert other_host_readings(host) == []
