"""Backends given by name follow DNS changes, and are retained if DNS fails (fault 12)."""

import os
import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, Daemon, Load, until
from harness.dns_server import DnsServer
from harness.ports import free_ports
from lb.discovery.address_cache import AddressCache
from lb.discovery.container_names import DOCKER_RESOLVER, DOCKER_TTL_S


@pytest.fixture
def dns() -> Iterator[DnsServer]:
    with DnsServer(ttl=1) as server:
        yield server


@pytest.fixture
def docker() -> Iterator[DnsServer]:
    """A server whose answers are like Docker's own."""
    with DnsServer(DOCKER_TTL_S, (DOCKER_RESOLVER, 0)) as server:
        yield server


def config_of(*addresses: str) -> str:
    backends = ", ".join(f'"{address}"' for address in addresses)
    return (
        '[listener.web]\naddress = "127.0.0.1:{port}"\n'
        f'[upstream.app]\nbackends = [{backends}]\nkeepalive = {{ idle_timeout = "100ms" }}\n'
    )


def answers(one: Daemon, count: int = 8) -> set[str]:
    return {one.ask().text for _ in range(count)}


def same_port(wheres: str) -> list[Backend]:
    """Create backends on several addresses with one port, since address records have no port."""
    with ExitStack() as stack:
        first, *others = wheres.split()
        made = [Backend(first, first)]
        stack.callback(made[0].close)
        for where in others:
            made.append(Backend(where, where, made[0].port))
            stack.callback(made[-1].close)
        stack.pop_all()
        return made


def test_backends_follow_dns_and_survive_a_dns_failure(dns: DnsServer, daemon: Make) -> None:
    backends = same_port("127.0.0.2 127.0.0.3 127.0.0.4")
    two, three, four = (backend.name for backend in backends)
    try:
        dns.records = {("app.test.", "A"): [two, three]}
        address = f"app.test:{backends[0].port}"
        one = daemon(config_of(address), node=f'resolver = ["{dns.address}"]').start()
        assert answers(one) == {two, three}, "all addresses are used"
        path = f"/v1/upstreams/app/backends/{address}"
        assert len(one.admin(path).json()["endpoints"]) == 2

        dns.records = {("app.test.", "A"): [three, four]}
        until(lambda: answers(one) == {three, four}, "the change is followed")

        for failure in ("SERVFAIL", "silence", "NXDOMAIN"):
            dns.trouble = failure
            asked = dns.asked.total()
            until(lambda: dns.asked.total() >= asked + 2, f"more questions: {failure}")  # noqa: B023
            assert answers(one) == {three, four}
        assert "keeping its last known addresses" in one.log()

        saved = AddressCache(one.data_dir)
        until(lambda: set(saved.read().get("app.test", ())) == {three, four}, "the addresses are saved")
        dns.trouble = "SERVFAIL"
        one.end()
        one.start()
        assert answers(one) == {three, four}, "the addresses survive a restart"

        dns.trouble = ""
        dns.records = {("app.test.", "A"): [two]}
        until(lambda: answers(one) == {two}, "traffic continues")
        assert "app.test resolves again" in one.log()
    finally:
        for backend in backends:
            backend.close()


def test_requests_to_a_removed_address_complete(dns: DnsServer, daemon: Make) -> None:
    backends = same_port("127.0.0.2 127.0.0.3")
    old, new = backends
    try:
        dns.records = {("app.test.", "A"): [old.name]}
        address = f"app.test:{old.port}"
        one = daemon(config_of(address), node=f'resolver = ["{dns.address}"]').start()
        with ThreadPoolExecutor() as pool:
            running = pool.submit(one.ask, "/hold")
            assert old.holding.wait(WAIT_TIMEOUT_S)
            dns.records = {("app.test.", "A"): [new.name]}
            until(lambda: answers(one) == {new.name}, "the change is followed")
            assert not running.done()
            old.hold.set()
            assert running.result(WAIT_TIMEOUT_S).text == old.name
    finally:
        for backend in backends:
            backend.close()


def test_container_address_survives_handovers_but_needs_an_answer(
    docker: DnsServer, daemon: Make, backends: list[Backend]
) -> None:
    app = backends[0]
    docker.records = {("app.", "A"): ["127.0.0.1"], ("real.test.", "A"): ["127.0.0.1"]}
    docker.aliases["other.test."] = "real.test.", DOCKER_TTL_S  # Docker forwards this name.
    config = config_of(f"app:{app.port}").replace("[upstream.app]", 'upstream = "app"\n[upstream.app]')
    config += '[upstream.other]\nbackends = "other.test:80"\n'
    one = daemon(config, node=f'resolver = ["{docker.address}"]').start()

    load = Load(one.port, 1, fresh=True)
    try:
        assert one.admin("/v1/config/reload", "POST").status == 200
        one.send(signal.SIGUSR2)
        one.wait_upgraded()
        os.kill(one.controller(), signal.SIGKILL)
        one.ready()
        load.wait_for_more(10)
    finally:
        load.stop()
    assert load.failures == []
    assert until(AddressCache(one.data_dir).read, "the addresses are saved").keys() == {"other.test"}

    with ThreadPoolExecutor() as pool:
        running = pool.submit(one.ask, "/hold")
        assert app.holding.wait(WAIT_TIMEOUT_S)
        docker.trouble = "SERVFAIL"
        os.kill(one.controller(), signal.SIGKILL)  # The next one must know that the name is a container's.
        one.ready()
        until(lambda: one.ask().status == 503, "no new connection opens")
        app.hold.set()
        assert running.result(WAIT_TIMEOUT_S).text == app.name


@pytest.mark.parametrize("name", ["blog", "blog.internal"])
def test_worker_without_a_controller_refuses_a_reused_address(
    docker: DnsServer, daemon: Make, backends: list[Backend], name: str
) -> None:
    app = backends[0]
    docker.records = {(f"{name}.", "A"): ["127.0.0.1"]}
    config = config_of(f"{name}:{app.port}").replace('idle_timeout = "100ms"', "idle_max = 0")
    one = daemon(config, workers=1, node=f'resolver = ["{docker.address}"]').start()
    os.kill(one.controller(), signal.SIGSTOP)
    assert one.ask().text == app.name

    docker.records = {}

    assert one.ask().status == 503
    assert app.connections == 1


def test_failed_lookup_is_not_a_failed_health_check(
    docker: DnsServer, daemon: Make, backends: list[Backend]
) -> None:
    app = backends[0]
    docker.records = {("app.", "A"): ["127.0.0.1"]}
    config = config_of(f"app:{app.port}") + 'health = { path = "/healthz", interval = "100ms", fall = 1 }\n'
    one = daemon(config, workers=1, node=f'resolver = ["{docker.address}"]').start()
    until(lambda: "is healthy" in one.log(), "the first check")

    docker.trouble = "SERVFAIL"
    until(lambda: "keep their health status" in one.log(), "a check without an answer")
    checks, asked = app.checks, docker.asked.total()
    until(lambda: docker.asked.total() > asked + 5, "further checks")
    assert app.checks == checks, "another container could get the check's credentials"
    assert "is unhealthy" not in one.log()

    app.stop_listening()
    until(lambda: "is unhealthy" in one.log(), "a closed port still fails the check")


def test_health_check_of_the_guide_stops_requests_to_another_application(
    daemon: Make, backends: list[Backend]
) -> None:
    page = (ROOT / "docs/reference/discovery.md").read_text()
    [advice] = re.findall(r"^health = [^\n]*body.*?(?=```)", page, re.MULTILINE | re.DOTALL)
    app = backends[0]
    app.name = "shop"
    one = daemon(config_of(f"127.0.0.1:{app.port}") + advice.replace("}", ', interval = "200ms" }')).start()
    until(lambda: one.ask().text == "shop", "the right application")

    app.name = "private"

    until(lambda: one.ask().status == 503, "the requests stop")


def test_srv_records_supply_ports(dns: DnsServer, daemon: Make, backends: list[Backend]) -> None:
    service = ("_http._tcp.app.test.", "SRV")
    dns.records = {
        service: [f"1 1 {backend.port} here.test." for backend in backends],
        ("here.test.", "A"): ["127.0.0.1"],
    }
    config = config_of("srv://_http._tcp.app.test")
    one = daemon(config, node=f'resolver = ["{dns.address}"]').start()
    assert answers(one) == {"a", "b"}
    dns.records[service] = [f"1 1 {backends[1].port} here.test."]
    until(lambda: answers(one) == {"b"}, "the change is followed")


def test_next_srv_priority_is_a_backup_but_never_a_primary(
    dns: DnsServer, daemon: Make, backends: list[Backend]
) -> None:
    records = [f"{priority} 1 {each.port} here.test." for priority, each in enumerate(backends)]
    dns.records = {("_a._tcp.app.test.", "SRV"): records, ("_b._tcp.app.test.", "SRV"): records}
    dns.records["here.test.", "A"] = ["127.0.0.1"]
    check = 'health = { type = "tcp", interval = "100ms" }\n'
    config = config_of("srv://_a._tcp.app.test").replace("[upstream.app]", 'upstream = "app"\n[upstream.app]')
    database = f'[upstream.db]\nbackends = "srv://_b._tcp.app.test"\nprimary = "elect"\n{check}'
    listener = f'[listener.db]\naddress = "127.0.0.1:{free_ports(1)[0]}"\nprotocol = "tcp"\nupstream = "db"\n'
    one = daemon(config + check + database + listener, node=f'resolver = ["{dns.address}"]').start()
    until(lambda: answers(one) == {"a"}, "the first priority serves alone")
    [backend] = one.admin("/v1/upstreams/db").json()["backends"]
    assert [each["address"] for each in backend["endpoints"]] == [f"127.0.0.1:{backends[0].port}"]

    backends[0].stop_listening()

    until(lambda: answers(one) == {"b"}, "the standby takes over")


def test_a_session_stays_with_one_address_of_a_name(dns: DnsServer, daemon: Make) -> None:
    backends = same_port("127.0.0.2 127.0.0.3 127.0.0.4")
    names, port = [backend.name for backend in backends], backends[0].port
    dns.records = {("app.test.", "A"): names}
    sticky = '[plugins]\nuse = [{ use = "sticky", secret = "a secret of some length" }]\n'
    try:
        config = sticky + config_of(f"app.test:{port}")
        one = daemon(config, node=f'resolver = ["{dns.address}"]').start()
        cookies: dict[str, str] = {}

        def all_visited() -> bool:
            got = one.ask()
            cookies[got.text] = got.headers["Set-Cookie"].partition(";")[0]
            return len(cookies) == len(names)

        until(all_visited, "every address has a visitor")
        for name, cookie in [*cookies.items()] * 3:
            again = one.ask(fields={"Cookie": cookie})
            assert (again.text, again.headers["Set-Cookie"]) == (name, None)

        dns.records = {("app.test.", "A"): names[1:]}
        orphan = {"Cookie": cookies[names[0]]}
        moved = until(lambda: one.ask(fields=orphan).headers["Set-Cookie"], "a new cookie")
        assert moved.partition(";")[0] in {cookies[name] for name in names[1:]}
    finally:
        for backend in backends:
            backend.close()


def test_status_warns_while_a_public_site_reaches_a_protected_container(
    docker: DnsServer, daemon: Make
) -> None:
    def warnings() -> list[str]:
        alarms = one.admin("/v1/status").json()["alarms"]
        return [each["text"] for each in alarms if each["alarm"] == "container-shared"]

    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
    for site, name in (("blog", "app"), ("staff", "staff")):
        config += f'[site.{site}]\nhost = "{site}.test"\ntls = false\nbackends = "{name}:80"\n'
    config += 'plugins = { use = "ip_filter", allow = "192.0.2.0/24" }\n'
    docker.records = {("app.", "A"): ["127.0.0.2", "127.0.0.3"], ("staff.", "A"): ["127.0.0.3"]}
    one = daemon(config, node=f'resolver = "{docker.address}"').start()

    [text] = until(warnings, "the warning")
    assert "app:80 and staff:80 both resolve to the container at 127.0.0.3:80" in text
    assert "avoids a protected container" in text
    assert "127.0.0.3:80 is a container of the protected upstream" in one.admin("/v1/upstreams/blog").text

    docker.records["app.", "A"] = ["127.0.0.2"]
    until(lambda: not warnings(), "the end of the warning")
