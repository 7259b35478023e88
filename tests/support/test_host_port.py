"""Addresses are split into a host and a port, and joined again."""

import pytest

from lb.support.host_port import join_host_port, split_host_port


@pytest.mark.parametrize(
    ("address", "host", "port"),
    [
        ("a.example:80", "a.example", "80"),
        (":80", "", "80"),
        ("[::1]:80", "::1", "80"),
        ("[fe80::1%eth0]:80", "fe80::1%eth0", "80"),
    ],
)
def test_splitting_and_joining_are_inverse(address: str, host: str, port: str) -> None:
    assert split_host_port(address) == (host, port)
    assert join_host_port(host, port) == address


@pytest.mark.parametrize(("address", "host"), [("", ""), ("a", "a"), ("[::1]", "::1"), ("::1", "::1")])
def test_the_port_is_optional(address: str, host: str) -> None:
    assert split_host_port(address) == (host, "")


@pytest.mark.parametrize("address", ["[::1", "[::1].example", "[::1]80", "localhost:1:2", "localhost]"])
def test_no_part_of_a_malformed_address_is_taken_for_the_host(address: str) -> None:
    assert split_host_port(address) == (address, "")
