"""The controller follows a container's name. It runs with dnspython on a simulated clock and network."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import dns.exception
import dns.message
import dns.rcode
import dns.rrset
import pytest

from lb.discovery.dns import DnsClient
from lb.discovery.resolver import LOOKUPS_MAX, Resolver
from simulator.virtual_loop import VirtualLoop, pass_time

LOOP_FACTORY = VirtualLoop

SERVER, OUTSIDE, DEAD = "127.0.0.11", "192.0.2.1", "192.0.2.2"
LAN = "10.0.0.53"
OLD, NEW = "10.0.0.1", "10.0.0.2"
# Each environment's resolv.conf, and the name under which its server knows "app".
ENVIRONMENTS = {
    "docker": (f"search corp.test\nnameserver {SERVER}\noptions ndots:0", "app."),
    "embedded": (f"nameserver {SERVER}\noptions ndots:0", "app.shop."),
    "podman without its domain": (f"search corp.test\nnameserver {LAN}", "app.dns.podman."),
    "lan": (f"nameserver {LAN}", "app."),
    "podman with ndots": (f"search dns.podman\nnameserver {LAN}\noptions ndots:0", "app.dns.podman."),
    "docker with ndots": (f"search corp.test\nnameserver {SERVER}\noptions ndots:2", "app."),
    "podman": (f"search dns.podman corp.test\nnameserver {SERVER}\nnameserver {OUTSIDE}", "app.dns.podman."),
    "kubernetes": (f"search shop.svc.test\nnameserver {SERVER}\noptions ndots:5", "app.shop.svc.test."),
    "dead server": (f"nameserver {DEAD}\nnameserver {SERVER}", "app."),
}
FAILURES = ["NXDOMAIN", "SERVFAIL", "REFUSED", "silence"]
engines = pytest.mark.parametrize("network", ["docker", "docker with ndots", "podman"], indirect=True)


class Network:
    """DNS servers. Only `SERVER` and `LAN` have records. `used` lists the backend's successive endpoints."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.records = {(name, "A"): OLD}
        self.ttl = 600
        self.failure = ""
        self.silent: set[str] = set()  # Names and record types.
        self.packets_to_lose = 0
        self.closed = ""  # The server whose port is closed.
        self.names: list[str] = []  # The name in each query.
        self.used: list[list[str]] = []

    async def respond(self, query: dns.message.Message, server: str, **options: float) -> dns.message.Message:
        name, kind = str(query.question[0].name), query.question[0].rdtype.name
        self.names.append(name)
        if server == self.closed:
            raise ConnectionRefusedError
        is_lost = self.packets_to_lose > 0 and kind == "A"
        self.packets_to_lose -= is_lost
        if is_lost or self.failure == "silence" or server == DEAD or {name, kind} & self.silent:
            await pass_time(options["timeout"])
            raise dns.exception.Timeout
        reply = dns.message.make_response(query)
        if self.failure or server not in (SERVER, LAN) or (name, "A") not in self.records:
            reply.set_rcode(dns.rcode.from_text(self.failure or "NXDOMAIN"))
        elif address := self.records.get((name, kind)):
            reply.answer.append(dns.rrset.from_text(name, self.ttl, "IN", kind, address))
        return dns.message.from_wire(reply.to_wire())

    @asynccontextmanager
    async def resolving(self, previous: Resolver | None = None) -> AsyncIterator[Resolver]:
        def on_change() -> None:
            addresses = [each.removesuffix(":80") for each in resolver.resolved.get("app:80", ())]
            if self.used[-1:] != [addresses]:
                self.used.append(addresses)

        client = DnsClient(hosts="/nowhere")
        resolver = Resolver(on_change, client)
        if previous is not None:
            resolver.restore(previous.to_dict(), previous.containers)
        resolver.watch(["app:80"])
        try:
            await pass_time(0.9)  # The second lookup is about to start.
            yield resolver
        finally:
            await resolver.close()
            await client.close()


@pytest.fixture
def network(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Network:
    settings, name = ENVIRONMENTS[request.param]
    made = Network(name)
    (tmp_path / "resolv.conf").write_text(settings)
    monkeypatch.setattr("lb.discovery.dns.RESOLV_CONF", str(tmp_path / "resolv.conf"))
    monkeypatch.setattr("lb.discovery.dns._has_ipv6", lambda: True)
    monkeypatch.setattr("dns.asyncquery.udp", made.respond)
    clock = SimpleNamespace(time=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr("dns.asyncresolver.time", clock)
    monkeypatch.setattr("dns.resolver.time", clock)
    return made


@engines
@pytest.mark.parametrize("lost", [0, 1])
async def test_name_follows_its_address_within_two_seconds(network: Network, lost: int) -> None:
    async with network.resolving():
        await pass_time(0.2)
        network.records[network.name, "A"], network.packets_to_lose = NEW, lost
        await pass_time(1.9)

        assert network.used == [[OLD], [NEW]]


@engines
@pytest.mark.parametrize("silent", ["", "AAAA", "app.corp.test."])
async def test_first_negative_answer_discards_the_address(network: Network, silent: str) -> None:
    async with network.resolving():
        network.records, network.silent = {}, {silent}
        await pass_time(0.5)

        assert network.used == [[OLD], []]


@engines
@pytest.mark.parametrize("failure", FAILURES[1:])
async def test_failed_lookups_keep_the_endpoint_for_its_open_connections(
    network: Network, failure: str
) -> None:
    async with network.resolving() as resolver:
        network.failure = failure
        await pass_time(30)

        assert network.used == [[OLD]]
        assert resolver.containers_by_address == {"app:80": f"{network.name} {SERVER}:53"}
        assert resolver.lookup_problem("app:80")


@pytest.mark.parametrize(
    ("network", "name", "address", "ttl", "is_container"),
    [
        ("embedded", "app.shop", OLD, 600, True),
        ("embedded", "app.shop", OLD, 599, False),
        ("embedded", "app.shop", "8.8.8.8", 600, False),
        ("docker", "app", OLD, 600, True),
        ("docker", "app", "8.8.8.8", 600, True),
        ("docker", "app", OLD, 300, False),
        ("lan", "app", OLD, 600, False),
        ("podman", "app", OLD, 86400, True),
        ("podman with ndots", "app", OLD, 60, True),
        ("podman without its domain", "app", OLD, 86400, True),
    ],
    indirect=["network"],
)
async def test_name_is_a_containers_only_if_an_engine_answers_it(
    network: Network, name: str, address: str, ttl: int, is_container: bool
) -> None:
    network.records, network.ttl = {(network.name, "A"): address, (f"{name}.", "A"): address}, ttl
    client = DnsClient(hosts="/nowhere")

    found = await client(name)

    assert found.container.partition(" ")[0] == (network.name if is_container else "")
    assert found.ttl == 1 or not is_container
    await client.close()


@pytest.mark.parametrize("network", ["podman without its domain"], indirect=True)
async def test_podman_container_is_recognised_again_after_a_restart(network: Network) -> None:
    network.records["app.", "A"] = OLD
    async with network.resolving() as resolver:
        network.records = {}
        await pass_time(2)
        network.records = {("app.", "A"): NEW, (network.name, "A"): NEW}
        await pass_time(2)

        assert network.used == [[OLD], [], [NEW]]
        assert resolver.containers_by_address == {"app:80": f"{network.name} {LAN}:53"}


@pytest.mark.parametrize("network", ["lan"], indirect=True)
@pytest.mark.parametrize("response", ["NXDOMAIN", "silence", "another address"])
async def test_lan_name_is_rarely_tried_in_podmans_domain(network: Network, response: str) -> None:
    network.ttl, name = 1, "app.dns.podman."
    if response == "silence":
        network.silent = {name}
    elif response == "another address":
        network.records[name, "A"] = NEW
    async with network.resolving() as resolver:
        await pass_time(30)

        assert network.used == [[OLD]]
        assert not resolver.containers_by_address
        assert 1 <= network.names.count(name) <= 3


@pytest.mark.parametrize("network", ["podman"], indirect=True)
async def test_other_servers_cannot_deny_a_container_while_its_resolver_restarts(network: Network) -> None:
    async with network.resolving():
        network.closed = SERVER
        await pass_time(5)

        assert network.used == [[OLD]]


@engines
@pytest.mark.parametrize("failure", FAILURES)
async def test_container_is_found_within_two_seconds_of_its_start(network: Network, failure: str) -> None:
    network.failure = failure
    async with network.resolving() as resolver:
        for seconds_down in (4.2, 5.0, 5.8, 6.6, 7.4):
            network.failure = failure
            await pass_time(seconds_down)
            network.failure = ""
            await pass_time(2.0)

            assert network.used[-1] == [OLD]
            assert not resolver.lookup_problem("app:80")


@pytest.mark.parametrize("network", ["docker with ndots", "podman", "dead server"], indirect=True)
async def test_outage_of_other_servers_does_not_affect_a_container(network: Network) -> None:
    async with network.resolving():
        network.silent = {"app.corp.test."}
        await pass_time(15)

        assert network.used == [[OLD]]


@pytest.mark.parametrize("network", ["docker"], indirect=True)
async def test_unanswered_lookups_of_other_names_do_not_affect_a_container(network: Network) -> None:
    async with network.resolving() as resolver:
        network.silent = {f"host{number}.corp.test." for number in range(LOOKUPS_MAX)}
        resolver.watch(["app:80", *(f"{name}:80" for name in network.silent)])
        await pass_time(4)

        assert network.used == [[OLD]]


@pytest.mark.parametrize("network", ["docker", "podman"], indirect=True)
async def test_container_takes_its_name_back_from_a_search_domain(network: Network) -> None:
    network.records, network.ttl = {("app.corp.test.", "A"): OLD}, 300
    async with network.resolving():
        network.records[network.name, "A"], network.ttl = NEW, 600
        await pass_time(2)

        assert network.used == [[OLD], [NEW]]


@pytest.mark.parametrize("network", ["embedded"], indirect=True)
async def test_container_takes_its_alias_back_from_a_public_record(network: Network) -> None:
    client = DnsClient(hosts="/nowhere")
    assert (await client("app.shop")).container
    public = {(network.name, "A"): OUTSIDE, (network.name, "AAAA"): "2001:db8::1"}
    network.records, network.ttl = public, 300  # Docker forwards the queries.
    for _ in range(3):
        await pass_time(1)
        found = await client("app.shop")
        assert (found.addresses, found.container, found.ttl) == (tuple(public.values()), "", 1)

    network.records, network.ttl = {(network.name, "A"): NEW}, 600
    await pass_time(1)

    assert (await client("app.shop")).addresses == (NEW,)
    await client.close()


@engines
async def test_next_controller_knows_that_the_address_is_a_containers(network: Network) -> None:
    async with network.resolving() as previous:
        network.failure = "silence"
        async with network.resolving(previous) as resolver:
            assert resolver.resolved == {"app:80": (f"{OLD}:80",)}
            assert resolver.lasting_addresses() == {}
            assert resolver.containers_by_address == previous.containers_by_address != {}


@pytest.mark.parametrize("network", ["kubernetes"], indirect=True)
@pytest.mark.parametrize("failure", FAILURES)
async def test_short_name_in_a_search_domain_survives_an_outage(network: Network, failure: str) -> None:
    network.ttl = 5
    async with network.resolving() as resolver:
        await pass_time(3)
        assert len(network.names) == 2, "the TTL applies"
        network.failure = failure
        await pass_time(20)

        assert resolver.errors
        assert network.used == [[OLD]]
        assert resolver.lasting_addresses() == {"app": [OLD]}
