"""One unanswered query or bad record neither stops nor delays the rest of a lookup."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest

from harness.daemons.daemon import WAIT_TIMEOUT_S
from harness.dns_server import DnsServer
from lb.discovery import dns as naming
from lb.discovery import resolver as resolving
from lb.discovery.dns import DnsClient, NoSuchNameError
from lb.discovery.resolver import Resolver

HOST, SERVICE = "app.test:80", "srv://_http._tcp.app.test"
A, AAAA, SRV = ("app.test.", "A"), ("app.test.", "AAAA"), ("_http._tcp.app.test.", "SRV")


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[DnsServer]:
    monkeypatch.setattr(naming, "_has_ipv6", lambda: True)
    monkeypatch.setattr(naming, "SERVER_TIMEOUT_S", 0.5)
    monkeypatch.setattr(naming, "QUERY_TIMEOUT_S", 10 * WAIT_TIMEOUT_S)  # A test that waits for it fails.
    monkeypatch.setattr(naming, "PARTIAL_TTL_S", 0.05)
    monkeypatch.setattr(resolving, "TTL_MIN", 0.05)
    with DnsServer(ttl=0) as made:
        made.records = {A: ["10.0.0.1"], AAAA: ["2001:db8::1"]}
        yield made


@asynccontextmanager
async def resolver_of(server: DnsServer) -> AsyncIterator[Resolver]:
    client = DnsClient([server.address], "/nowhere")
    made = Resolver(lambda: None, client)
    try:
        yield made
    finally:
        await made.close()
        await client.close()


async def resolves(resolver: Resolver, address: str, *endpoints: str) -> None:
    resolver.watch([address])
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WAIT_TIMEOUT_S
    while resolver.resolved.get(address) != endpoints:
        assert loop.time() < deadline, resolver.resolved
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(("silent", "first"), [(AAAA, "10.0.0.1:80"), (A, "[2001:db8::1]:80")])
async def test_one_type_is_used_at_once_and_the_other_when_it_arrives(
    server: DnsServer, silent: tuple[str, str], first: str
) -> None:
    async with resolver_of(server) as resolver:
        server.ttl, server.silent = 600, {silent}
        await resolves(resolver, HOST, first)
        server.silent = set()
        await resolves(resolver, HOST, "10.0.0.1:80", "[2001:db8::1]:80")


async def test_unanswered_record_type_keeps_its_addresses(server: DnsServer) -> None:
    async with resolver_of(server) as resolver:
        await resolves(resolver, HOST, "10.0.0.1:80", "[2001:db8::1]:80")
        server.silent = {AAAA}
        for ip in ("10.0.0.2", "10.0.0.3"):
            server.records[A] = [ip]
            await resolves(resolver, HOST, f"{ip}:80", "[2001:db8::1]:80")


async def test_restored_addresses_stay_until_their_type_gets_a_reply(server: DnsServer) -> None:
    async with resolver_of(server) as resolver:
        resolver.restore({"app.test": ["10.0.0.9", "[2001:db8::9]"]})
        server.silent = {A}
        await resolves(resolver, HOST, "10.0.0.9:80", "[2001:db8::1]:80")
        server.silent = set()
        await resolves(resolver, HOST, "10.0.0.1:80", "[2001:db8::1]:80")


async def test_unanswered_target_does_not_delay_others(server: DnsServer) -> None:
    async with resolver_of(server) as resolver:
        server.records |= {(f"{n}.test.", "A"): [f"10.0.1.{n}"] for n in range(3)}
        server.records[SRV] = ["1 1 80 0.test.", "1 1 80 1.test."]
        server.silent = {("0.test.", "A"), *((f"{n}.test.", "AAAA") for n in range(3))}
        await resolves(resolver, SERVICE, "10.0.1.1:80")
        server.silent.add(("1.test.", "A"))
        server.records[SRV] = ["1 1 80 0.test.", "1 1 80 1.test.", "1 1 80 2.test."]
        await resolves(resolver, SERVICE, "10.0.1.1:80", "10.0.1.2:80")
        server.records[SRV] = ["1 1 80 1.test."]
        await resolves(resolver, SERVICE, "10.0.1.1:80")


@pytest.mark.parametrize("bad", ["1 1 0 app.test.", "0 1 80 .", "0 1 80 missing.test."])
async def test_a_bad_record_is_skipped(server: DnsServer, bad: str) -> None:
    async with resolver_of(server) as resolver:
        server.records = {A: ["10.0.0.1"], SRV: [bad, "1 1 80 app.test."]}
        await resolves(resolver, SERVICE, "10.0.0.1:80")


async def test_name_is_removed_even_if_aaaa_is_unanswered(
    server: DnsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(naming, "SERVER_TIMEOUT_S", 2)
    monkeypatch.setattr(naming, "QUERY_TIMEOUT_S", 2)
    server.records, server.silent = {}, {AAAA}
    with pytest.raises(NoSuchNameError):
        await DnsClient([server.address], "/nowhere")("app.test")
