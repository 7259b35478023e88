"""Limits on backend addresses registered through the API, which the proxy will connect to."""

from collections.abc import Iterator

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import Backend, Daemon, until
from harness.dns_server import DnsServer

AGENT, NEAR, DEPLOY = (
    {"Authorization": f"Bearer {who}-0123456789abcdef"} for who in ("agent", "near", "deploy")
)
TOKENS = "".join(
    f'[[admin.tokens]]\nname = "{name}"\ntoken = "{name}-0123456789abcdef"\n{terms}\n'
    for name, terms in {
        "deploy": 'role = "admin"',
        "agent": 'role = "register"\nupstreams = "app"\nnetworks = []',
        "near": 'role = "register"\nupstreams = "app"\nnetworks = "127.0.0.2"',
    }.items()
)
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = []
health = { type = "tcp", interval = "100ms" }
"""


@pytest.fixture
def dns() -> Iterator[DnsServer]:
    with DnsServer(ttl=1) as server:
        yield server


def put(one: Daemon, address: str, who: dict[str, str]) -> int:
    body = {"ttl": "60s"}
    path = f"/v1/upstreams/app/backends/{address}"
    return one.admin(path, "PUT", body=body, fields=who).status


def test_registered_addresses_cannot_reach_forbidden_targets(
    dns: DnsServer, daemon: Make, backends: list[Backend]
) -> None:
    [first, _] = backends
    dns.records = {("app.test.", "A"): ["127.0.0.1"]}
    one = daemon(CONFIG, node=f'resolver = ["{dns.address}"]').start()
    one.write(TOKENS + CONFIG)
    assert one.admin("/v1/config/reload", "POST", body={}).status == 200

    named = f"app.test:{first.port}"
    for address in (first.address, f"[::ffff:127.0.0.1]:{first.port}", named):
        assert put(one, address, AGENT) in (200, 201)
        assert put(one, address, NEAR) in (200, 201)

    def reason(address: str) -> str:
        return str(one.admin(f"/v1/upstreams/app/backends/{address}", fields=DEPLOY).json()["reason"])

    until(lambda: f"127.0.0.1:{first.port} is outside" in reason(named), "the name is resolved")
    asked = dns.asked.total()
    until(lambda: dns.asked.total() >= asked + 2, "a check would have been due")
    assert one.ask().status == 503
    assert first.connections == 0, "not even by a check"

    # A writer may register local addresses, such as a sidecar, but not an admin API.
    for address in (f"127.0.0.1:{one.admin_port}", f"app.test:{one.admin_port}"):
        assert put(one, address, DEPLOY) in (200, 201)
        assert one.ask("/livez").status == 503
        assert "admin" in reason(address)
    assert put(one, named, DEPLOY) == 200
    until(lambda: one.ask().text == first.name, "it is served")


def test_admin_api_behind_a_listener_requires_a_token(daemon: Make) -> None:
    """A config file may proxy to the admin API, so remote requests then appear to be local."""
    one = daemon(CONFIG).start()
    one.write(CONFIG.replace("backends = []", f'backends = ["127.0.0.1:{one.admin_port}"]'))
    assert one.admin("/v1/config/reload", "POST", body={}).status == 200
    host = f"127.0.0.1:{one.admin_port}"

    until(lambda: one.ask("/", fields={"Host": host}).status == 200, "the dashboard's page")
    for fields in ({}, {"Connection": "close, via, x-forwarded-for, x-forwarded-proto"}):
        response = one.ask("/v1/status", fields={"Host": host, **fields})
        assert response.status == 401, response.text
    assert one.admin("/v1/status").status == 200


SHARED_NETWORK = """
[[admin.tokens]]
name = "ci"
token = "ci-0123456789abcdef"
role = "deploy"
upstreams = "app"
networks = "127.0.0.0/8"
[listener.web]
address = "127.0.0.1:{port}"
[route]
app = { upstream = "app" }
staff = { host = "staff.example", upstream = "staff" }
[upstream.app]
health = { type = "tcp", interval = "100ms" }
[upstream.staff]
backends = ["STAFF"]
"""


def test_a_token_loses_an_endpoint_that_another_upstream_resolves_to(
    dns: DnsServer, daemon: Make, backends: list[Backend]
) -> None:
    [first, _] = backends
    dns.records = {("staff.test.", "A"): ["127.0.0.1"]}
    config = TOKENS.replace("127.0.0.2", "127.0.0.0/8") + SHARED_NETWORK
    one = daemon(CONFIG, node=f'resolver = ["{dns.address}"]').start()
    one.write(config.replace("STAFF", "staff.test:1"))
    assert one.admin("/v1/config/reload", "POST", body={}).status == 200
    assert put(one, first.address, NEAR) == 201
    until(lambda: one.ask().text == first.name, "the token's backend is served")

    one.write(config.replace("STAFF", f"staff.test:{first.port}"))
    reloaded = one.admin("/v1/config/reload", "POST", body={}, fields=DEPLOY)
    assert reloaded.status == 200
    assert one.ask().status == 503
    assert one.ask(fields={"Host": "staff.example"}).text == first.name
    shown = one.admin(f"/v1/upstreams/app/backends/{first.address}", fields=DEPLOY).json()
    assert "is a backend of upstream staff" in shown["reason"]

    body, ci = {"addresses": [f"127.0.0.2:{first.port}"]}, {"Authorization": "Bearer ci-0123456789abcdef"}
    refused = one.admin("/v1/deploys/app", "POST", body=body, fields=ci)
    assert (refused.status, "is a backend of upstream staff" in refused.text) == (409, True)

    dns.records = {("staff.test.", "A"): ["192.0.2.1"]}
    until(lambda: one.ask().text == first.name, "the token's backend is served again")


def test_a_token_gains_no_scope_from_a_renewal_or_a_label(daemon: Make, backends: list[Backend]) -> None:
    [staff, _] = backends
    tokens = TOKENS.replace("127.0.0.2", "127.0.0.0/8") + (
        '[[admin.tokens]]\nname = "both"\ntoken = "both-0123456789abcdef"\nrole = "register"\n'
        'upstreams = ["app", "staff"]\nnetworks = "127.0.0.0/8"\n'
    )
    both, ci = ({"Authorization": f"Bearer {who}-0123456789abcdef"} for who in ("both", "ci"))
    one = daemon(CONFIG).start()
    one.write(tokens + SHARED_NETWORK.replace("STAFF", staff.address))
    assert one.admin("/v1/config/reload", "POST", body={}).status == 200

    path, body = "/v1/upstreams/app/backends/web", {"address": staff.address, "ttl": "60s"}
    assert one.admin(path, "PUT", body=body, fields=NEAR).status == 201
    assert one.admin(path, "PUT", body={"ttl": "90s"}, fields=both).status == 200
    assert "is a backend of upstream staff" in one.admin(path, fields=DEPLOY).json()["reason"]
    assert one.admin(path, "PUT", body=body, fields=both).status == 200
    until(lambda: one.ask().text == staff.name, "the token that names the address may share it")

    drained = {"address": staff.address, "state": "draining", "labels": {"v": "1"}}
    assert one.admin("/v1/upstreams/app/backends/old", "PUT", body=drained, fields=DEPLOY).status == 201
    refused = one.admin("/v1/deploys/app", "POST", body={"label": "v=1", "expect": 1}, fields=ci)
    assert (refused.status, "is a backend of upstream staff" in refused.text) == (409, True)
