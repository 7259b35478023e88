"""Determining the client address from headers that only trusted proxies may set."""

from itertools import permutations, product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.http.client_info import ClientCertificate, ClientInfo, direct_client, replace_cert_vary_with_star
from lb.http.message import RequestFields, header_values
from lb.http.proxy_trust import ENTRY_CHARS_MAX, HOPS_MAX, ProxyTrust
from lb.http1.parser import parse_request_fields, parse_response_head
from lb.model import Listener, ListenerTls
from lb.net.cidr import Networks
from lb.net.ip import is_canonical_ipv4, normalise_peer_ip, pack_canonical_ip, parse_client_ip

PROXIES = ("10.0.0.0/8", "192.0.2.7/32", "2001:db8::/32")
TRUST = Networks(PROXIES)
HOST_AND_ID = ("x-forwarded-host", "x-request-id")


def client_of(block: bytes, peer: str = "10.0.0.1", **settings: Any) -> ClientInfo:
    listener = Listener("web", (), trusted_proxies=PROXIES, **settings)
    return ProxyTrust(listener).client_of(block, direct_client(peer))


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
    peer = client_of(b"\r\n" + fields + b"\r\n")

    assert peer.address == client
    assert peer.forwarded_for.endswith(b"10.0.0.1")


def test_headers_from_a_trusted_proxy_are_forwarded() -> None:
    block = (
        b"\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: www.example.com"
        b"\r\nX-Request-ID: abc-1\r\nX-Forwarded-For: 203.0.113.5\r\n"
    )

    peer = client_of(block, trusted_headers=HOST_AND_ID)

    assert (peer.proto, peer.host, peer.request_id) == (b"https", b"www.example.com", b"abc-1")
    assert peer.forwarded_for == b"203.0.113.5, 10.0.0.1"
    assert (client_of(block).host, client_of(block).request_id) == (None, None), "only if they are listed"


@pytest.mark.parametrize(
    ("value", "chain"),
    [
        (b"203.0.113.5:4711", b"203.0.113.5"),
        (b"6.6.6.6:1, 203.0.113.5:4711,[2001:db8::1]:80", b"203.0.113.5, 2001:db8::1"),
        (b"6.6.6.6:1,203.0.113.5", b"203.0.113.5"),
    ],
)
def test_addresses_are_forwarded_without_ports(value: bytes, chain: bytes) -> None:
    """With ports, Express, Koa, Werkzeug and Hypercorn treated each connection as a new client."""
    peer = client_of(b"\r\nX-Forwarded-For: " + value + b"\r\n")

    assert peer.forwarded_for == chain + b", 10.0.0.1"


@pytest.mark.parametrize(("value", "proto"), [(b"wss", b"https"), (b"ws", b"http")])
def test_traefik_websocket_schemes_are_understood(value: bytes, proto: bytes) -> None:
    peer = client_of(b"\r\nX-Forwarded-Proto: " + value + b"\r\n")

    assert peer.proto == proto


def test_odd_or_repeated_claims_are_dropped() -> None:
    block = (
        b"\r\nX-Forwarded-Proto: gopher\r\nX-Forwarded-Host: a/b\r\nX-Request-ID: a\r\nX-Request-ID: b\r\n"
    )

    peer = client_of(block, trusted_headers=HOST_AND_ID)

    assert (peer.proto, peer.host, peer.request_id) == (b"http", None, None)


@pytest.mark.parametrize(
    ("value", "is_kept"), [(b"a" * 128, True), (b"a" * 129, False), (b"a b", False), (b"caf\xe9", False)]
)
def test_request_id_is_kept_only_if_it_is_short_and_printable(value: bytes, is_kept: bool) -> None:
    peer = client_of(b"\r\nX-Request-ID: " + value + b"\r\n", trusted_headers=HOST_AND_ID)

    assert peer.request_id == (value if is_kept else None)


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

    assert client_of(block).address == "203.0.113.5"


@pytest.mark.parametrize(
    ("header", "lines", "client"),
    [
        (None, "", ""),
        (None, "X-Forwarded-For: 10.2.2.2, nonsense", ""),
        (None, "X-Forwarded-For:", ""),
        ("x-forwarded-for", "", ""),
        ("x-forwarded-for", "X-Forwarded-For: 6.6.6.6, 203.0.113.5, 10.1.1.1", "203.0.113.5"),
        ("cf-connecting-ip", "CF-Connecting-IP: 203.0.113.5\r\nX-Forwarded-For: 6.6.6.6", "203.0.113.5"),
        ("cf-connecting-ip", "X-Forwarded-For: 6.6.6.6", ""),
        ("cf-connecting-ip", "CF-Connecting-IP: unix:", ""),
        ("cf-connecting-ip", "CF-Connecting-IP: 6.6.6.6, 203.0.113.5", ""),
        ("cf-connecting-ip", "CF-Connecting-IP: 6.6.6.6\r\nCF-Connecting-IP: 203.0.113.5", ""),
        ("cf-connecting-ip", "CF-Connecting-IP: 2001:db9::1:443", "2001:db9::1:443"),
        ("x-real-ip", "X-Real-IP: fe80::1%eth0", "fe80::1"),
        ("x-real-ip", "X-Real-IP: fe80::1%eth0, 203.0.113.5", ""),
        ("x-real-ip", "X-Real-IP: fe80::1%eth0 203.0.113.5", ""),
        ("x-real-ip", "X-Real-IP: [fe80::1%eth0, 203.0.113.5]", ""),
        ("x-real-ip", "X-Real-IP: [2001:db9::1]:443", "2001:db9::1"),
        ("x-real-ip", "X-Real-IP: 2001:db9::1:46532", "2001:db9::1"),
        ("cloudfront-viewer-address", "CloudFront-Viewer-Address: 203.0.113.5:46532", "203.0.113.5"),
        ("cloudfront-viewer-address", "CloudFront-Viewer-Address: 203.0.113.5", "203.0.113.5"),
        ("cloudfront-viewer-address", "CloudFront-Viewer-Address: 169.254.0.5%eth0", "169.254.0.5"),
        ("cloudfront-viewer-address", "CloudFront-Viewer-Address: 2001:db9::1:443", "2001:db9::1"),
        ("cloudfront-viewer-address", "CloudFront-Viewer-Address: 2001:db9:0:0:0:0:0:1:443", "2001:db9::1"),
    ],
)
def test_address_comes_only_from_its_source(header: str | None, lines: str, client: str) -> None:
    info = client_of(f"\r\n{lines}\r\n".encode(), client_ip_header=header)

    for each in (info, info.with_original_host(b"a")):
        assert (each.verified_address, each.address) == (client, client or "10.0.0.1")
        assert each.real_ip == b"\r\nX-Real-IP: " + (client or "0.0.0.0").encode()
    assert info.forwarded_for.split(b",")[0] == info.forwarded_address.encode()


@pytest.mark.parametrize(
    ("chain", "values", "scheme"),
    [
        ("203.0.113.5", ["HTTPS"], b"https"),
        ("203.0.113.5", ["https", "https"], b"https"),
        ("203.0.113.5", ["https, http"], b"http"),
        ("203.0.113.5", ["http", "https"], b"https"),
        ("10.6.6.6, 203.0.113.5", ["https, http"], b"http"),
        ("203.0.113.5, 10.1.1.1", ["https"], b"https"),
        ("203.0.113.5, 10.1.1.1", ["https, http"], b"https"),
        ("203.0.113.5, 10.1.1.1", ["https", "http", "https"], b"http"),
        ("203.0.113.5, 10.1.1.1", ["junk,,", "https,http"], b"https"),
    ],
)
def test_scheme_is_that_of_the_outermost_trusted_proxy(chain: str, values: list[str], scheme: bytes) -> None:
    lines = "".join(f"\r\nX-Forwarded-Proto: {each}" for each in values)

    assert client_of(f"\r\nX-Forwarded-For: {chain}{lines}\r\n".encode()).proto == scheme


@pytest.mark.parametrize(
    ("chain", "values", "host"),
    [
        ("203.0.113.5", ["forged.example, shop.example"], b"shop.example"),
        ("203.0.113.5", ["forged.example,"], None),
        ("203.0.113.5, 10.1.1.1", ["shop.example:8443"], b"shop.example:8443"),
        ("203.0.113.5, 10.1.1.1", ["shop.example", "shop.internal"], b"shop.example"),
        ("203.0.113.5, 10.1.1.1", ["forged.example, shop.example, shop.internal"], b"shop.example"),
    ],
)
def test_host_is_that_of_the_outermost_trusted_proxy(
    chain: str, values: list[str], host: bytes | None
) -> None:
    lines = "".join(f"\r\nX-Forwarded-Host: {each}" for each in values)
    block = f"\r\nX-Forwarded-For: {chain}{lines}\r\n".encode()

    assert client_of(block, trusted_headers=HOST_AND_ID).host == host


def test_forwarded_for_does_not_count_the_proxies_if_it_is_not_the_source() -> None:
    block = b"\r\nX-Real-IP: 6.6.6.6\r\nX-Forwarded-For: 6.6.6.6, 10.6.6.6\r\nX-Forwarded-Proto: https, http"

    assert client_of(block, client_ip_header="x-real-ip").proto == b"http"


@pytest.mark.parametrize(
    ("header", "value", "scheme"),
    [
        ("cloudfront-forwarded-proto", "http", b"http"),
        ("cloudfront-forwarded-proto", "", b"http"),
        ("cf-visitor", '{"scheme":"https"}', b"https"),
        ("x-forwarded-ssl", "on", b"https"),
    ],
)
def test_scheme_comes_only_from_the_named_header(header: str, value: str, scheme: bytes) -> None:
    other = "https" if scheme == b"http" else "http"
    block = f"\r\nX-Forwarded-Proto: {other}\r\n{header}: {value}\r\n".encode()

    assert client_of(block, scheme_header=header).proto == scheme


def test_fixed_scheme_applies_only_to_requests_through_a_trusted_proxy() -> None:
    block = b"\r\nX-Forwarded-Proto: http\r\nX-Forwarded-For: 6.6.6.6\r\n"
    relayed = client_of(block, "203.0.113.5", scheme="https", proxy_protocol=True)

    assert client_of(block, scheme="https").proto == b"https"
    assert client_of(block, "203.0.113.5", scheme="https").proto == b"http"
    assert (relayed.proto, relayed.address, relayed.trusted) == (b"https", "203.0.113.5", False)


def test_proxy_protocol_without_a_fixed_scheme_keeps_that_of_the_connection() -> None:
    assert client_of(b"\r\n", "203.0.113.5", proxy_protocol=True).proto == b"http"


def test_a_trusted_proxy_without_an_address_has_an_unknown_client() -> None:
    info = client_of(b"\r\nX-Real-IP: 203.0.113.5\r\n").with_original_host(b"a")

    assert (info.address, info.verified_address, info.may_be_proxy) == ("10.0.0.1", "", True)
    assert not client_of(b"\r\nX-Forwarded-For: junk\r\n").may_be_proxy
    assert not client_of(b"\r\n", client_ip_header="x-real-ip").may_be_proxy


def test_an_address_in_a_proxy_header_is_known_even_if_it_is_in_a_trusted_network() -> None:
    assert client_of(b"\r\n", proxy_protocol=True).verified_address == "10.0.0.1"


@pytest.mark.parametrize("line", [b"", b"X-Forwarded-For: 203.0.113.5\r\n"])
def test_no_header_is_trusted_after_a_proxy_header_without_an_address(line: bytes) -> None:
    peer = direct_client("10.0.0.1")
    peer.is_unreported = True
    trust = ProxyTrust(Listener("web", (), trusted_proxies=PROXIES, trusted_headers=HOST_AND_ID))

    info = trust.client_of(b"\r\nX-Forwarded-Proto: https\r\n" + line, peer)

    assert (info.verified_address, info.proto, info.is_unreported) == ("", b"http", True)
    assert not info.trusted_headers


def test_address_is_unknown_if_the_entry_behind_the_trusted_proxies_is_invalid() -> None:
    info = client_of(b"\r\nX-Forwarded-For: nonsense, 10.2.2.2\r\n")

    assert (info.verified_address, info.address) == ("", "10.2.2.2")


@pytest.mark.parametrize(("proxies", "client"), [(HOPS_MAX - 1, "203.0.113.5"), (HOPS_MAX, "")])
def test_address_is_unknown_behind_too_many_proxies(proxies: int, client: str) -> None:
    assert client_of(b"\r\nX-Forwarded-For: 203.0.113.5" + b", 10.2.2.2" * proxies).verified_address == client


@pytest.mark.parametrize(("length", "client"), [(ENTRY_CHARS_MAX, "fe80::1"), (ENTRY_CHARS_MAX + 1, "")])
def test_address_is_unknown_if_its_entry_is_too_long(length: int, client: str) -> None:
    assert client_of(b"\r\nX-Forwarded-For: " + b"fe80::1%".ljust(length, b"e")).verified_address == client


@pytest.mark.parametrize(
    ("peer", "tls", "passed"),
    [
        ("10.0.0.1", None, [b"Remote-User", b"Client-Cert"]),
        ("10.0.0.1", ListenerTls(()), [b"Remote-User", b"Client-Cert"]),
        ("10.0.0.1", ListenerTls((), client_auth="request", pass_client_cert=True), [b"Remote-User"]),
        ("203.0.113.5", None, []),
    ],
)
def test_only_a_trusted_proxy_passes_the_listed_identity_headers(
    peer: str, tls: ListenerTls | None, passed: list[bytes]
) -> None:
    names = [b"Remote-User", b"Remote-Email", b"Client-Cert"]
    fields = parse_request_fields(b"\r\nHost: a\r\n" + b"".join(name + b": 1\r\n" for name in names), 10)
    listed = ("remote-user", "client-cert")
    listener = Listener("web", (), trusted_proxies=PROXIES, trusted_headers=listed, tls=tls)

    info = ProxyTrust(listener).accept_request(fields, direct_client(peer))

    assert [name for name in names if name in fields.forwarded] == passed
    assert info.trusted is bool(passed)


def test_rewriting_the_host_keeps_what_a_trusted_proxy_has_reported() -> None:
    info = client_of(b"\r\nX-Request-Id: abc\r\n", trusted_headers=HOST_AND_ID)

    copy = info.with_original_host(b"a.example")

    assert (copy.host, copy.request_id, copy.trusted) == (b"a.example", b"abc", True)
    assert copy.trusted_headers == {b"x-forwarded-host", b"x-request-id"}


def test_treating_a_request_as_https_changes_only_a_copy() -> None:
    info = client_of(b"\r\n").with_original_host(b"a.example")

    copy = info.as_https()

    assert (info.proto, copy.proto) == (b"http", b"https")
    assert (copy.address, copy.host, copy.unasked_name) == (info.address, b"a.example", None)


def test_unix_socket_client_has_no_address_for_backends() -> None:
    info = direct_client("unix:")

    assert (info.forwarded_for, info.real_ip) == (b"unknown", b"")


def test_certificate_is_described_to_plugins_and_backends() -> None:
    sans = ("DNS:a.example", "URI:a, b")
    certificate = ClientCertificate(b"der", b"CN=a", sans, common_name="a")

    assert (certificate.der, certificate.subject) == (b"der", b"CN=a")
    assert (certificate.sans, certificate.common_name) == (sans, "a")
    assert certificate.header_lines.split(b"\r\n") == [
        b"",
        b"X-Client-Cert-Subject: CN=a",
        rb"X-Client-Cert-SAN: DNS:a.example, URI:a\2C\20b",
        b"Client-Cert: :ZGVy:",
    ]


def test_certificate_headers_are_omitted_if_they_are_empty_or_disabled() -> None:
    assert ClientCertificate(b"", b"", ()).header_lines == b""
    assert ClientCertificate(b"der", b"", (), pass_der=False).header_lines == b""


@pytest.mark.parametrize(
    ("received", "sent"),
    [
        ([], []),
        ([b"Accept, X-Client-Cert-Other"], [b"Accept, X-Client-Cert-Other"]),
        ([b"Accept", b"Origin, Client-Cert"], [b"*"]),
        ([b"x-client-cert-subject"], [b"*"]),
    ],
)
def test_response_that_varies_by_certificate_is_not_reused(received: list[bytes], sent: list[bytes]) -> None:
    lines = b"".join(b"Vary: %b\r\n" % each for each in received)
    head = parse_response_head(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n" + lines + b"\r\n", None)

    assert header_values(replace_cert_vary_with_star(head).fields.forwarded, b"vary") == sent


@given(st.ip_addresses().map(str), st.integers(0, 40), st.text("0aF:.% \0\xb2", max_size=2))
def test_the_fast_address_parser_accepts_only_canonical_text(valid: str, at: int, piece: str) -> None:
    text = valid[:at] + piece + valid[at:]

    packed = pack_canonical_ip(text)

    assert packed is None or (packed, text) == (parse_client_ip(text).packed, str(parse_client_ip(text)))
    assert valid.startswith("::") or pack_canonical_ip(valid) is not None


def test_the_address_parsers_agree_on_ipv4() -> None:
    parts = ("", "0", "00", "01", "9", "100", "255", "256", "1.1", "/", "1:", " 1", "\xb2")
    for text in (".".join(each) for count in range(5) for each in product(parts, repeat=count)):
        assert is_canonical_ipv4(text.encode("latin-1")) == (pack_canonical_ip(text) is not None), text


def test_the_address_parsers_agree_on_every_run_of_zeros() -> None:
    for groups in product(("0", "ffff"), repeat=8):
        address = parse_client_ip(":".join(groups))
        assert pack_canonical_ip(str(address)) == (None if str(address).startswith("::") else address.packed)


@pytest.mark.parametrize("end", [b"", b"\r\n", b"\r\n\r\n"])
def test_the_position_of_the_cookies_hides_no_forwarding_header(end: bytes) -> None:
    for lines in permutations([b"cookie: a=b", b"x-forwarded-for: 203.0.113.5", b"x-forwarded-proto: https"]):
        client = client_of(b"\r\n" + b"\r\n".join(lines) + end)
        assert (client.address, client.proto) == ("203.0.113.5", b"https")


def test_an_invalid_entry_ends_the_chain_even_if_every_address_is_trusted() -> None:
    trust = ProxyTrust(Listener("web", (), trusted_proxies=("0.0.0.0/0", "::/0")))

    info = trust.client_of(b"\r\nX-Forwarded-For: 6.6.6.6, nonsense\r\n", direct_client("10.0.0.1"))

    assert (info.address, info.verified_address) == ("10.0.0.1", "")


@pytest.mark.parametrize(
    ("settings", "reads_all"),
    [
        ({}, False),
        ({"client_ip_header": "cf-connecting-ip"}, False),
        ({"client_ip_header": "visitor"}, True),
        ({"scheme_header": "visitor-scheme"}, True),
        ({"trusted_headers": ("visitor",)}, True),
    ],
)
def test_all_lines_are_searched_only_for_a_header_that_the_parser_does_not_collect(
    settings: dict[str, Any], reads_all: bool
) -> None:
    trust = ProxyTrust(Listener("web", (), trusted_proxies=PROXIES, **settings))
    peer, name = direct_client("10.0.0.1"), settings.get("client_ip_header", "x-forwarded-for")
    fields = RequestFields(f"\r\n{name}: 203.0.113.5\r\n".encode())
    assert trust.client_of_request(fields, peer).address == "203.0.113.5"

    fields.proxy_lines = f"\r\n{name}: 203.0.113.6".encode()  # Another address shows which lines are read.

    assert trust.client_of_request(fields, peer).address == ("203.0.113.5" if reads_all else "203.0.113.6")
