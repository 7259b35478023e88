"""`/v1/overview/sites`, which has the data of the dashboard's Sites view."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trustme

from admin import dashboard_fixture
from admin.conftest import admin_with_tokens, bearer
from admin.test_sites import configure
from harness.admin_api import AdminHarness
from lb.model import Health
from lb.support.json_types import JsonDict

pytestmark = pytest.mark.core

SITES = "/v1/overview/sites"
HASH = "$2b$04$" + "a" * 53
CREDENTIAL = "Bearer sk-0123456789abcdef0123456789"
CONFIG = f"""
listener.web = {{ address = "127.0.0.1:8080", plugins = {{ use = "rate_limit", rate = "9/s" }} }}
listener.inner = {{ address = "127.0.0.1:8081" }}
route.flat = {{ host = "flat.example", respond.status = 204 }}

[site.shop]
host = ["shop.example", "*.shop.example"]
redirect_from = "old.example"
tls = false
backends = ["127.0.0.1:9001", "127.0.0.1:9002"]
health.path = "/healthz"
deny = "/.git/"
plugins = [{{ use = "ip_filter", deny = "192.0.2.0/24" }}, "compress"]
route.admin = {{ path = "/admin/", plugins = {{ use = "basic_auth", users.ops = "{HASH}" }} }}
route.hooks = {{ path = "/hooks/", header.authorization = "{CREDENTIAL}", skip = "ip_filter" }}
route.assets = {{ path = "/assets/", cache = true }}

[site.customers]
listener = "web"
runtime_hosts.allow = "*"
tls = false
respond.status = 204
"""


@pytest.fixture
def sites(admin_api: AdminHarness) -> AdminHarness:
    configure(admin_api, CONFIG)
    return admin_api


def rows(admin_api: AdminHarness, query: str = "") -> dict[str, JsonDict]:
    return {each["name"]: each for each in admin_api.get(f"{SITES}?{query}").plain["sites"]}


def test_site_has_its_hosts_protection_and_backends(sites: AdminHarness) -> None:
    sites.set_health("shop", "127.0.0.1:9001", Health.HEALTHY)
    sites.set_health("shop", "127.0.0.1:9002", Health.UNHEALTHY, "refused")

    shop, customers = (rows(sites)[name] for name in ("shop", "customers"))

    assert (shop["hosts"], shop["redirect_from"]) == (["shop.example", "*.shop.example"], ["old.example"])
    assert (shop["routes"], shop["upstreams"], shop["usable"], shop["total"]) == (4, ["shop"], 1, 2)
    assert shop["problems"] == ["Upstream shop has 1 of 2 backends usable."]
    # The listener's rate limit does not protect the shop, which is also served on another listener.
    exempt, *others = shop["protection"]
    assert exempt.startswith("ip_filter except on path /hooks/ and header authorization = ")
    assert others == ["basic_auth on /admin/", "deny /.git/"]
    assert customers["protection"] == ["rate_limit"]
    assert (customers["hosts"], customers["runtime_hosts"]) == ([], ["*"])
    assert (customers["handler"], customers["problems"]) == ("204 response", [])


def test_one_site_has_its_routes_and_upstreams_but_no_secret(sites: AdminHarness) -> None:
    response = sites.get(f"{SITES}?site=shop")

    page = response.plain
    assert [(each["name"], each["protection"], each["cached"]) for each in page["routes"]] == [
        ("shop._redirect", [], False),
        ("shop._deny", ["deny"], False),
        ("shop.admin", ["ip_filter", "basic_auth"], False),
        ("shop.hooks", [], False),
        ("shop.assets", ["ip_filter"], True),
        ("shop", ["ip_filter"], False),
    ]
    assert [len(each["backends"]) for each in page["upstreams"]] == [2]
    assert HASH.encode() not in response.body
    assert b"0123456789abcdef" not in response.body
    assert sites.get(f"{SITES}?site=flat").plain["sites"] == []
    # The sample data of the browser tests matches the real response.
    staged = dashboard_fixture.sites()
    assert staged.keys() == page.keys()
    assert staged["sites"][0].keys() == page["sites"][0].keys()


def test_sites_are_found_by_any_of_their_names(sites: AdminHarness) -> None:
    assert sites.ask("PUT", "/v1/sites/customers/hosts/alice.example.org").status == 201

    for find, expected in {
        "": ["customers", "shop"],
        "CUST": ["customers"],
        "old.ex": ["shop"],
        "eu.shop.example": ["shop"],
        "alice.example.org": ["customers"],
        "flat": [],
    }.items():
        assert list(rows(sites, f"find={find}")) == expected, find


def test_site_with_a_problem_is_not_cut_off_by_the_limit(sites: AdminHarness) -> None:
    assert sites.ask("PUT", "/v1/sites/shop/maintenance", {}).status < 300

    page = sites.get(f"{SITES}?limit=1").plain

    assert [(each["name"], each["in_maintenance"]) for each in page["sites"]] == [("shop", True)]
    assert (page["matching"], page["total"]) == (2, 2)


def test_site_shows_the_certificate_that_clients_get(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    instance, ca = admin_api.instance, trustme.CA()
    names = {"default": ["*.example.com"], "own": ["*.example.com"], "wrong": ["other.example"]}
    statuses: list[Any] = []
    for stem, covered in names.items():
        path = instance.path.with_name(f"{stem}.pem")
        ca.issue_cert(*covered).private_key_and_cert_chain_pem.write_to_path(path)
        statuses.append(dashboard_fixture.certificate(30, *covered) | {"cert": str(path)})
    status = instance.status
    monkeypatch.setattr(instance, "status", lambda: replace(status(), certificates=statuses))

    def site(name: str, host: str, stem: str) -> str:
        tls = f'{{ cert = "{stem}.pem", key = "{stem}.pem" }}' if stem else "false"
        return f'site.{name} = {{ host = "{host}", tls = {tls}, respond.status = 204 }}\n'

    configure(
        admin_api,
        'listener.secure = { address = ":8443", tls = { cert = "default.pem", key = "default.pem" } }\n'
        + site("own", "a.example.com", "own")
        + site("borrowing", "b.example.com", "")
        + site("uncovered", "c.example.org", "wrong")
        + site("rest", "*", ""),
    )

    found = rows(admin_api)

    assert {
        name: [Path(each["cert"]).stem for each in row["certificates"]] for name, row in found.items()
    } == {
        "own": ["own"],
        "borrowing": ["default", "own"],
        "uncovered": [],
        "rest": ["default"],
    }
    assert found["uncovered"]["problems"] == ["No certificate covers c.example.org."]


def test_only_tokens_that_may_read_everything_see_sites(tmp_path: Path) -> None:
    with admin_with_tokens(tmp_path) as api:
        statuses = {role: api.get(SITES, **bearer(role)).status for role in ("read", "register", "deploy")}

        assert statuses == {"read": 200, "register": 403, "deploy": 403}
        assert api.get(SITES).status == 401
