"""A private address gives no access to the public clients whom it relays."""

from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from lb.http.client_info import direct_client
from lb.http.proxy_trust import HOPS_MAX, ProxyTrust
from lb.http.relayed_clients import relayed_stranger
from lb.model import Listener
from lb.net.cidr import Networks
from lb.testing import call

WEB: Final = Listener("web", ())
STRANGER: Final = "198.51.100.9"
FRIEND: Final = "192.0.2.4"
PLUGINS: Final = Path(__file__).parents[2] / "plugins"


@pytest.mark.parametrize(
    ("lines", "stranger"),
    [
        (f"X-Forwarded-For: {STRANGER}", STRANGER),
        (f"x-forwarded-for: {STRANGER}:4711, 10.0.0.3", STRANGER),
        (f"X-Forwarded-For: {FRIEND}\r\nX-Forwarded-For: {STRANGER}", STRANGER),
        (f"X-Forwarded-For: {'10.0.0.3,' * HOPS_MAX * 2}{STRANGER}", STRANGER),
        (f"X-Forwarded-For: {FRIEND}\r\nX-Real-IP: ::ffff:{STRANGER}", STRANGER),
        (f'Forwarded: for="junk, by=10.0.0.3;For={STRANGER}', STRANGER),
        ('Forwarded: proto=https; for="[2001:DB8::9]:443"', "2001:db8::9"),
        (f"X-Forwarded-For: {FRIEND}, 172.16.0.9, 100.64.0.1, fd00::1, ::1", ""),
        ("X-Forwarded-For: unknown\r\nForwarded: for=_hidden\r\nX-Real-IP:", ""),
        (f"Forwarded: by={STRANGER}\r\nX-Other: {STRANGER}", ""),
    ],
)
def test_every_forwarding_header_can_name_a_stranger(lines: str, stranger: str) -> None:
    networks = Networks(["10.0.0.0/8", FRIEND])
    block = f"\r\n{lines}\r\n".encode()

    assert relayed_stranger(WEB, direct_client("10.1.1.1"), block, networks) == stranger


@pytest.mark.parametrize(
    ("sender", "network", "is_refused"),
    [
        ("10.1.1.1", "10.0.0.0/8", True),
        ("fd00::1", "fd00::/8", True),
        ("127.0.0.1", "127.0.0.1", True),
        ("::1", "::1", True),
        ("unix:", "unix", True),
        ("10.1.1.1", "10.1.1.1", False),
        ("fd00::1", "fd00::1", False),
        ("203.0.113.1", "203.0.113.0/24", False),
    ],
)
def test_only_private_ranges_and_local_senders_are_doubted(
    sender: str, network: str, is_refused: bool
) -> None:
    block, networks = f"\r\nX-Real-IP: {STRANGER}\r\n".encode(), Networks([network])
    request = f"GET /\nX-Real-IP: {STRANGER}"

    assert bool(relayed_stranger(WEB, direct_client(sender), block, networks)) == is_refused
    assert not relayed_stranger(replace(WEB, has_no_proxies=True), direct_client(sender), block, networks)
    for config in ({"allow": [network]}, {"deny": ["0.0.0.0/0", "::/0"], "exempt": [network]}):
        outcome = call(PLUGINS / "ip_filter.py", request, config=config, client=sender)
        assert (outcome.reply is not None) == is_refused


@pytest.mark.parametrize(
    ("peer", "chain", "is_refused"),
    [
        ("10.1.1.1", STRANGER, True),
        ("10.1.1.1", "10.2.2.2", False),
        ("127.0.0.1", STRANGER, False),
        ("172.16.0.9", f"{STRANGER}, 10.1.1.1", False),
    ],
)
def test_a_list_of_proxies_vouches_only_for_those_proxies(peer: str, chain: str, is_refused: bool) -> None:
    listener = Listener("web", (), trusted_proxies=("172.16.0.9",))
    block, networks = f"\r\nX-Forwarded-For: {chain}\r\n".encode(), Networks(["10.0.0.0/8", "127.0.0.1"])
    info = ProxyTrust(listener).client_of(block, direct_client(peer))

    assert bool(relayed_stranger(listener, info, block, networks)) == is_refused
    assert not relayed_stranger(replace(listener, proxy_protocol=True), info, block, networks)


@pytest.mark.parametrize(("entry", "is_refused"), [("10.0.0.0/8", True), ("10.1.1.1", False)])
def test_an_allow_file_follows_the_same_rule(tmp_path: Path, entry: str, is_refused: bool) -> None:
    (tmp_path / "allowed").write_text(f"{entry}\n{FRIEND}\n")
    config = {"allow_file": [str(tmp_path / "allowed")]}

    def refuses(client: str) -> bool:
        request = f"GET /\nX-Real-IP: {client}"
        return call(PLUGINS / "ip_filter.py", request, config=config, client="10.1.1.1").reply is not None

    assert (refuses(STRANGER), refuses(FRIEND)) == (is_refused, False)
