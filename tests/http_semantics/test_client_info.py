"""Determining the client address from headers that only trusted proxies may set."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.client_info import direct_client, forwarded_client
from lb.net.cidr import Networks
from lb.net.ip import normalise_peer_ip, parse_client_ip

TRUST = Networks(["10.0.0.0/8", "192.0.2.7/32", "2001:db8::/32"])


@pytest.mark.parametrize(
    ("fields", "client"),
    [
        (b"", "10.0.0.1"),
        (b"X-Forwarded-For: 203.0.113.5", "203.0.113.5"),
        (b"X-Forwarded-For: 6.6.6.6, 203.0.113.5", "203.0.113.5"),
        (b"X-Forwarded-For: 203.0.113.5, 10.1.1.1", "203.0.113.5"),
        (b"X-Forwarded-For: 203.0.113.5\r\nX-Forwarded-For: 10.1.1.1,192.0.2.7", "203.0.113.5"),
        (b"X-Forwarded-For: 6.6.6.6, nonsense", "10.0.0.1"),
        (b"X-Forwarded-For: 203.0.113.5:4711", "203.0.113.5"),
        (b"X-Forwarded-For: [2001:DB8:0::9]:80", "2001:db8::9"),
        (b"X-Forwarded-For: 203.0.113.5, ::FFFF:10.1.1.1", "203.0.113.5"),
        (b"X-Forwarded-For: [::ffff:203.0.113.5]:80", "203.0.113.5"),
        (b"X-Forwarded-For: ::ffff:cb00:7105", "203.0.113.5"),
        (b"X-Forwarded-For: fe80::1%eth0", "fe80::1"),
        (b"X-Forwarded-For: [fe80::1%25eth0]:80", "fe80::1"),
        (b"X-Forwarded-For: 10.9.9.9", "10.9.9.9"),
        (b"X-Forwarded-For: ,", "10.0.0.1"),
    ],
)
def test_the_chain_is_walked_from_the_right(fields: bytes, client: str) -> None:
    peer = forwarded_client(b"\r\n" + fields + b"\r\n", direct_client("10.0.0.1"), TRUST)

    assert peer.address == client
    assert peer.forwarded_for.endswith(b"10.0.0.1")


def test_headers_from_a_trusted_proxy_are_forwarded() -> None:
    block = (
        b"\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: www.example.com"
        b"\r\nX-Request-ID: abc-1\r\nX-Forwarded-For: 203.0.113.5\r\n"
    )

    peer = forwarded_client(block, direct_client("10.0.0.1"), TRUST)

    assert (peer.proto, peer.host, peer.request_id) == (b"https", b"www.example.com", b"abc-1")
    assert peer.forwarded_for == b"203.0.113.5, 10.0.0.1"


@pytest.mark.parametrize(
    ("value", "chain"),
    [
        (b"203.0.113.5:4711", b"203.0.113.5"),
        (b"6.6.6.6:1, 203.0.113.5:4711,[2001:db8::1]:80", b"6.6.6.6:1, 203.0.113.5, 2001:db8::1"),
        (b"6.6.6.6:1,203.0.113.5", b"6.6.6.6:1,203.0.113.5"),
    ],
)
def test_addresses_are_forwarded_without_ports(value: bytes, chain: bytes) -> None:
    """With ports, Express, Koa, Werkzeug and Hypercorn treated each connection as a new client."""
    peer = forwarded_client(b"\r\nX-Forwarded-For: " + value + b"\r\n", direct_client("10.0.0.1"), TRUST)

    assert peer.forwarded_for == chain + b", 10.0.0.1"


@pytest.mark.parametrize(("value", "proto"), [(b"wss", b"https"), (b"ws", b"http")])
def test_traefik_websocket_schemes_are_understood(value: bytes, proto: bytes) -> None:
    peer = forwarded_client(b"\r\nX-Forwarded-Proto: " + value + b"\r\n", direct_client("10.0.0.1"), TRUST)

    assert peer.proto == proto


def test_odd_or_repeated_claims_are_dropped() -> None:
    block = (
        b"\r\nX-Forwarded-Proto: gopher\r\nX-Forwarded-Host: a\r\nX-Forwarded-Host: b"
        b"\r\nX-Request-ID: a b\r\n"
    )

    peer = forwarded_client(block, direct_client("10.0.0.1"), TRUST)

    assert (peer.proto, peer.host, peer.request_id) == (b"http", None, None)


@pytest.mark.parametrize(
    ("address", "trusted"),
    [
        ("10.1.2.3", True),
        ("::ffff:10.1.2.3", True),
        ("11.1.2.3", False),
        ("192.0.2.7", True),
        ("2001:db8::1", True),
        ("unix:", False),
        ("nonsense", False),
    ],
)
def test_trusted_network_membership(address: str, trusted: bool) -> None:
    assert (address in TRUST) is trusted
    assert (address in TRUST) is trusted, "and again, from memory"


def test_trusted_network_may_be_ipv4_mapped() -> None:
    assert "10.1.2.3" in Networks(["::ffff:10.0.0.0/104"])
    assert "11.1.2.3" not in Networks(["::ffff:10.0.0.0/104"])


@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("fe80::1%eth0", "fe80::1"),
        # An RFC 2765 translated address is not treated as IPv4.
        ("::ffff:0:c000:201", "::ffff:0:c000:201"),
    ],
)
def test_socket_peer_address_is_normalized(name: str, address: str) -> None:
    assert normalise_peer_ip(name) == address == str(parse_client_ip(name))


def test_unix_sockets_are_trusted_only_if_listed() -> None:
    assert "unix:" in Networks(["unix"])
    assert "unix:" not in Networks(["0.0.0.0/0"])
    assert not Networks([])


@given(st.binary(max_size=60).filter(lambda raw_bytes: b"\r" not in raw_bytes and b"\n" not in raw_bytes))
def test_headers_never_raise_and_are_ignored_past_an_untrusted_hop(value: bytes) -> None:
    block = b"\r\nX-Forwarded-For: " + value + b", 203.0.113.5\r\n"

    assert forwarded_client(block, direct_client("10.0.0.1"), TRUST).address == "203.0.113.5"
