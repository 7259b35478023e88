"""The format of a `deny_file` or an `allow_file`, and lookups in its packed form."""

from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.net.packed_networks import ALLOW_FILE, DENY_FILE, V6, PackedNetworks, pack_list, parse_list


def packed(text: str, setting: str = DENY_FILE) -> PackedNetworks:
    return PackedNetworks(memoryview(pack_list(text.encode(), setting)))


@pytest.mark.parametrize(
    ("setting", "text", "inside", "outside"),
    [
        (DENY_FILE, "; Spamhaus\n192.0.2.0/24 ; SBL1\n# 192.0.3.0\n", "192.0.2.255", "192.0.3.0"),
        (DENY_FILE, "\ufeff192.0.2.1\r\n\r\n\t192.0.2.1 # é", "192.0.2.1", "192.0.2.2"),
        (DENY_FILE, "192.0.2.1/24", "192.0.2.0", "192.0.3.0"),
        (DENY_FILE, "::ffff:192.0.2.1", "192.0.2.1", "::1"),
        (ALLOW_FILE, "::ffff:192.0.2.0/120\n", "192.0.2.9", "192.0.3.0"),
        (DENY_FILE, "2001:db8::1", "2001:db8::ffff:0:0:0", "2001:db8:0:1::"),
        (DENY_FILE, "2001:db8::1/128", "2001:db8::1", "2001:db8::2"),
        (ALLOW_FILE, "2001:db8::1\r\n", "2001:db8::1", "2001:db8::2"),
        (DENY_FILE, "64:ff9b::192.0.2.1", "192.0.2.1", "64:ff9b::192.0.2.2"),
        (ALLOW_FILE, "64:ff9b::192.0.2.1\n", "64:ff9b::192.0.2.1", "192.0.2.1"),
        (DENY_FILE, "::/8", "::1", "192.0.2.1"),
    ],
)
def test_accepted_entries(setting: str, text: str, inside: str, outside: str) -> None:
    numbers = [int(ip_address(each)) + V6 * (":" in each) for each in (inside, outside)]

    assert list(map(packed(text, setting).has, numbers)) == [True, False]


@pytest.mark.parametrize("setting", [DENY_FILE, ALLOW_FILE])
@pytest.mark.parametrize(
    "line",
    [
        "<html>",
        "192.0.2",
        "192.0.2.1/",
        "192.0.2.1/33",
        "::1/-1",
        "1.1.1.1 2.2.2.2",
        "\0",
        "0.0.0.0/0",
        "::ffff:0:0/96",
    ],
)
def test_error_has_the_number_of_the_line_but_not_its_text(setting: str, line: str) -> None:
    with pytest.raises(ValueError, match=r"^line 2 [A-Za-z ]+(: the file is not UTF-8.*)?$"):
        packed(f"# first\n{line}\n", setting)


@pytest.mark.parametrize(
    ("line", "cause"), [('"192.0.2.1"', "quotes"), ("192.0.2.1,", "commas"), ("192.0.2.1\u200b", "invisible")]
)
def test_error_names_what_a_spreadsheet_or_a_page_has_added(line: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        packed(line)


def test_allow_file_must_not_have_host_bits() -> None:
    with pytest.raises(ValueError, match="line 1 has host bits"):
        packed("192.0.2.1/24\n", ALLOW_FILE)


def test_a_cut_allow_file_is_invalid_or_has_only_whole_entries() -> None:
    whole = b"\xef\xbb\xbf198.51.100.57\r\n# office\n128.0.0.0/16 ; VPN\n2001:db8::15\n"
    ipv4, ipv6 = parse_list(whole, ALLOW_FILE)

    for length in range(len(whole)):
        with suppress(ValueError):
            cut_ipv4, cut_ipv6 = parse_list(whole[:length], ALLOW_FILE)
            assert {*cut_ipv4, *cut_ipv6} <= {*ipv4, *ipv6}, whole[:length]


@pytest.mark.parametrize("blank", ["", "\n", "\ufeff \r\n"])
def test_a_blank_file_is_an_empty_list_only_if_that_admits_nobody(blank: str) -> None:
    assert packed(blank, ALLOW_FILE).entries == 0
    assert packed(blank + "#").entries == 0
    with pytest.raises(ValueError, match="empty"):
        packed(blank)


def test_entries_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.net.packed_networks.ENTRIES_MAX", 2)

    assert packed("#\n#\n192.0.2.1\n::2").entries == 2
    with pytest.raises(ValueError, match="more than 2 entries"):
        packed("192.0.2.1\n::2\n::3")


def test_any_damage_is_detected() -> None:
    data = pack_list(b"192.0.2.1\n2001:db8::1", DENY_FILE)
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(ValueError, match="damaged"):
                PackedNetworks(memoryview(damaged))


@st.composite
def crowded_networks(draw: st.DrawFn) -> IPv4Network | IPv6Network:
    """Draw networks that often overlap, touch each other, or end with the address space or a /64."""
    bits = draw(st.sampled_from([32, 128]))
    address = (draw(st.sampled_from([0, 1 << bits // 2])) + draw(st.integers(-9, 9))) % (1 << bits)
    length = draw(st.integers(1, bits) | st.integers(bits - 3, bits))
    return (IPv4Network if bits == 32 else IPv6Network)((address, length), strict=False)


@given(st.lists(crowded_networks(), min_size=1, max_size=10))
def test_lookup_agrees_with_ipaddress(networks: list[IPv4Network | IPv6Network]) -> None:
    found = packed("\n".join(map(str, networks)))
    for network in networks:
        first, last = int(network[0]), int(network[-1])
        for number in (first - 1, first, last, last + 1):
            address = type(network[0])(number % (1 << network.max_prefixlen))
            expected = any(address in each for each in networks)
            assert found.has(int(address) + V6 * (network.version == 6)) == expected
