"""The server names for which a listener asks for a client certificate."""

from dataclasses import replace

import pytest

from lb.http.routes.client_cert_hosts import ClientCertHosts
from lb.http.routes.runtime_hosts import HostRules, RuntimeHosts
from lb.model import Route, RuntimeHostConfig, RuntimeSite, runtime_pattern
from lb.support.host_shards import shard_of

SHOP, PARTNERS = "shop.example", "partners.example"
PUBLIC = Route("shop", hosts=(SHOP,), upstream="app")


def protected(*hosts: str, path: str | None = None) -> Route:
    return Route("partners", hosts=hosts, path=path, upstream="app", requires_client_cert=True)


@pytest.mark.parametrize(
    ("routes", "asked"),
    [
        ([PUBLIC], []),
        ([PUBLIC, protected(PARTNERS)], [PARTNERS]),
        ([PUBLIC, protected(SHOP, path="/admin")], [SHOP]),
        ([PUBLIC, protected("*.example")], [PARTNERS]),
        ([replace(PUBLIC, path="/public"), protected("*.example")], [SHOP, PARTNERS]),
        ([replace(PUBLIC, methods=("GET",)), protected("*.example")], [SHOP, PARTNERS]),
        ([replace(PUBLIC, headers=(("x-beta", "1"),)), protected("*.example")], [SHOP, PARTNERS]),
        ([PUBLIC, protected()], [PARTNERS, "customer.test", ""]),
        ([protected("192.0.2.1", PARTNERS)], [PARTNERS, ""]),
        ([protected("[::1]")], [""]),
        ([PUBLIC, protected(runtime_pattern("tenants"))], ["customer.test"]),
    ],
)
def test_names_that_need_a_certificate(routes: list[Route], asked: list[str]) -> None:
    runtime = RuntimeHosts()
    runtime.rules = HostRules(RuntimeHostConfig(sites=(RuntimeSite("tenants", allow=("*",)),)))
    runtime.shards = {shard_of("customer.test"): {"customer.test": "tenants 1"}}
    hosts = ClientCertHosts(runtime)
    for route in routes:
        hosts.add(route)
    assert [name for name in (SHOP, PARTNERS, "customer.test", "") if hosts.includes(name)] == asked
    assert hosts.is_empty == (not asked)
