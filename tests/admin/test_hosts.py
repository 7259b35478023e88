"""Runtime host names in the config, the admin API and the CLI."""

from dataclasses import replace
from pathlib import Path

import pytest

from admin.test_sites import configure, run
from harness.admin_api import AdminHarness
from lb.admin.endpoints.route_rows import describe_route_conditions
from lb.admin.peers.peer_calls import config_hash
from lb.cluster.log.registry_store import NoQuorum
from lb.config.load import ConfigErrors, load
from lb.registry.commands import Command, Reply
from lb.registry.host_commands import HostOrder, RecordHostOrders
from lb.registry.hosts import Host, HostFailure, HostState, HostTable
from lb.registry.serialize import to_dict
from lb.storage.data_format import DATA_FORMAT
from lb.support.wall_clock import wall_time
from registry.harness import BY
from registry.test_hosts import ISSUED

pytestmark = pytest.mark.core

CONFIG = """
listener.web.address = "127.0.0.1:8080"
listener.secure.address = "127.0.0.1:8443"
listener.secure.tls.self_signed = ["intranet.example.org", "*.corp.example.org"]
route.flat = { host = ["flat.example.org", "*.flat.example.org"], respond.status = 404 }

[site.customers]
host = "app.example.org"
backends = "127.0.0.1:9"
runtime_hosts = { allow = "*", points_to = "edge.example.org" }

[site.apps]
backends = "127.0.0.1:9"
runtime_hosts.allow = ["*.apps.example.org"]
tls.self_signed = "*.apps.example.org"

[site.plain]
backends = "127.0.0.1:9"
runtime_hosts.allow = "*"
tls = false
"""
TOKENS = """
[admin]
tokens = [
  { name = "one", token = "one-0123456789abcdef0123456789", role = "register", sites = "plain" },
  { name = "two", token = "two-0123456789abcdef0123456789", role = "register", sites = "plain" },
]
"""
ONE, TWO = (f"Bearer {name}-0123456789abcdef0123456789" for name in ("one", "two"))
SHOP = "/v1/sites/plain/hosts/shop.example.org"


@pytest.fixture
def hosts(admin_api: AdminHarness) -> AdminHarness:
    configure(admin_api, CONFIG)
    return admin_api


def test_names_are_refused_with_a_reason(hosts: AdminHarness) -> None:
    for site, name, reason in [
        ("customers", "APP.example.org.", "routes app.example.org"),
        ("customers", "a.b.flat.example.org", "routes *.flat.example.org"),
        ("customers", "intranet.example.org", "uses intranet.example.org"),
        ("customers", "a.corp.example.org", "uses *.corp.example.org"),
        ("customers", "edge.example.org", "uses edge.example.org"),
        ("customers", "a.b.apps.example.org", "site apps reserves"),
        ("customers", "db.internal", "not a public name"),
        ("customers", "192.0.2.1", "IP address"),
        ("customers", "runtime:apps", "not a valid host name"),
        ("customers", "%E2%84%AA.example.org", "non-ASCII"),
        ("apps", "shop.example.org", "matches only *.apps.example.org"),
        ("apps", "a.b.apps.example.org", "no certificate"),
        ("other", "shop.example.org", "no site other with runtime_hosts"),
    ]:
        response = hosts.ask("PUT", f"/v1/sites/{site}/hosts/{name}", {})
        assert 400 <= response.status < 500
        assert reason in response.plain["detail"]
    assert not hosts.instance.store.registry.hosts


def test_the_placeholder_for_runtime_names_is_never_shown_as_a_host(
    hosts: AdminHarness, tmp_path: Path
) -> None:
    text = CONFIG.replace(
        "[site.customers]", 'route.ping = { path = "/ping", respond.status = 204 }\n[site.z]'
    )
    text = text.replace("route.flat", "# route.flat").replace('host = "app.example.org"', "")
    configure(hosts, text)
    assert hosts.ask("PUT", SHOP, {}).status == 201
    (tmp_path / "shown.toml").write_text(text)

    loaded = load(str(tmp_path / "shown.toml"), {})
    warnings = str(loaded.warnings)
    routes = str([describe_route_conditions(each) for each in loaded.config.route.values()])

    assert "every path on the runtime hosts of site" in warnings
    assert "one of the runtime hosts of site plain" in routes
    assert "runtime:" not in warnings + routes + str(hosts.ask("GET", "/v1/sites").plain)


def test_unknown_site_is_not_found(hosts: AdminHarness) -> None:
    response = hosts.ask("PUT", "/v1/sites/custmers/hosts/shop.example.org", {})

    assert response.status == 404
    assert 'did you mean "customers"' in response.plain["hint"]


def test_site_without_tls_accepts_a_name_that_is_not_public(hosts: AdminHarness) -> None:
    assert hosts.ask("PUT", "/v1/sites/plain/hosts/db.internal", {}).status == 201


def test_name_of_the_dashboard_is_refused(hosts: AdminHarness) -> None:
    configure(hosts, CONFIG + '[admin]\nhosts = "LB.example.org"')

    response = hosts.ask("PUT", "/v1/sites/customers/hosts/lb.example.org", {})

    assert response.status == 422
    assert "uses lb.example.org" in response.plain["detail"]


def test_register_token_does_not_learn_how_a_name_resolves(hosts: AdminHarness) -> None:
    name, reason = "db.example.org", "the name resolves to 10.1.2.3; point it to edge.example.org"
    configure(hosts, CONFIG + TOKENS.replace('"plain"', '"customers"'))
    hosts.ask("PUT", f"/v1/sites/customers/hosts/{name}", {}, Authorization=ONE)
    failure = HostFailure(HostState.WAITING_FOR_DNS, 0, 1, 61, reason)
    hosts.propose(RecordHostOrders(orders=(HostOrder(name, failure=failure),), by=BY, at=1.0))

    shown = hosts.ask("GET", f"/v1/hosts/{name}", Authorization=ONE).plain
    [listed] = hosts.ask("GET", "/v1/hosts", Authorization=ONE).plain["hosts"]

    assert shown["reason"] == listed["reason"] == "the name does not point to edge.example.org"
    configure(hosts, CONFIG)
    assert hosts.ask("GET", f"/v1/hosts/{name}").plain["reason"] == reason


def test_deploy_token_sees_no_names(hosts: AdminHarness) -> None:
    hosts.ask("PUT", SHOP, {})
    configure(
        hosts,
        CONFIG
        + TOKENS.replace('"register", sites = "plain"', '"deploy", upstreams = "plain", networks = []'),
    )

    listed = hosts.ask("GET", "/v1/hosts", Authorization=ONE).plain

    assert (listed["hosts"], listed["total"], listed["sites"]) == ([], 0, [])
    assert hosts.ask("GET", "/v1/hosts/shop.example.org", Authorization=ONE).status == 404


def test_commands_add_show_move_and_remove_a_name(hosts: AdminHarness) -> None:
    waited = run(hosts, "host", "add", "customers", "Shop.example.org.", "--wait", "10ms")
    assert "still pending" in waited.output
    assert run(hosts, "host", "retry", "customers", "shop.example.org").exit_code == 0
    assert (
        "already belongs to site customers" in run(hosts, "host", "add", "plain", "shop.example.org").output
    )
    assert run(hosts, "host", "add", "plain", "shop.example.org", "--force", "--wait", "30s").exit_code == 0
    assert run(hosts, "host", "add", "apps", "a.apps.example.org", "--wait", "30s").exit_code == 0
    assert "shop.example.org" in run(hosts, "host", "list", "plain", "--state", "ready").output
    assert "ready" in run(hosts, "host", "show", "plain", "shop.example.org").output
    elsewhere = run(hosts, "host", "show", "customers", "shop.example.org")
    assert (elsewhere.exit_code, "belongs to site plain" in elsewhere.output) == (14, True)
    assert run(hosts, "host", "show", "plain", "shop.example.org", "more").exit_code == 2
    explained = hosts.ask("POST", "/v1/explain", {"method": "GET", "url": "http://shop.example.org:8080/"})
    assert explained.plain["route"] == "plain"

    configure(hosts, CONFIG.partition("[site.plain]")[0])
    assert "inactive" in run(hosts, "host", "show", "shop.example.org").output
    assert run(hosts, "host", "remove", "plain", "shop.example.org").exit_code == 0
    assert list(hosts.instance.store.registry.hosts) == ["a.apps.example.org"]


def test_unchanged_config_has_no_differences(hosts: AdminHarness) -> None:
    result = run(hosts, "config", "diff", "-c", str(hosts.instance.path), "--admin", hosts.address)

    assert result.exit_code == 0, result.output
    assert "runtime" not in result.output


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ('allow = "*",', 'allow = "*.org",', 'customers.runtime_hosts.allow ["*"] -> ["*.org"]'),
        ("edge.example.org", "cdn.example.org", 'points_to ["edge.example.org"] -> ["cdn.example.org"]'),
    ],
)
def test_changed_rules_are_a_difference(hosts: AdminHarness, old: str, new: str, line: str) -> None:
    path = hosts.instance.path
    path.write_text(path.read_text().replace(old, new))

    result = run(hosts, "config", "diff", "-c", str(path), "--admin", hosts.address)

    assert result.exit_code == 1
    assert line in result.output
    assert config_hash(load(str(path), {}).config) != config_hash(hosts.instance.config)


def test_status_and_metrics_count_names_and_show_problems(
    hosts: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "hosts " not in run(hosts, "status").output
    names = [f"{each}.example.org" for each in ("new", "bad1", "bad2", "old")]
    hosts.ask("PATCH", "/v1/sites/customers/hosts", {"add": names})
    hosts.ask("PUT", SHOP, {})
    expires = int(wall_time()) + 3600
    failure = HostFailure(HostState.FAILED, 1, 1, 61, "CAA forbids it")
    orders = [HostOrder(name, failure=failure) for name in names[1:3]]
    orders.append(HostOrder(names[3], replace(ISSUED, not_after=expires), failure))
    hosts.propose(RecordHostOrders(orders=tuple(orders), by=BY, at=1.0))
    assert "hosts      2 failed, 2 ready, 1 pending" in run(hosts, "status").output

    configure(hosts, CONFIG.partition("[site.plain]")[0])
    status = run(hosts, "status").output
    assert "old.example.org of site customers cannot be renewed: CAA forbids it\n" in status
    assert "bad1.example.org of site customers has failed: CAA forbids it (and 1 more; see" in status
    assert "shop.example.org of site plain is inactive: the config has no site plain" in status
    assert {
        'lb_runtime_hosts{site="customers",state="failed"} 2.0',
        'lb_runtime_hosts{site="plain",state="inactive"} 1.0',
        'lb_runtime_hosts{site="apps",state="ready"} 0.0',
        "lb_runtime_hosts_failing_renewal 1.0",
    } <= set(hosts.get("/metrics").body.decode().splitlines())

    monkeypatch.setattr("lb.admin.stats.host_status.wall_time", lambda: expires)
    assert "old.example.org of site customers has failed" in run(hosts, "status").output


MANY = HostTable().with_edits({f"n{each}.example.org": Host("plain", "", 1) for each in range(2_500)})


def test_restore_of_many_names_is_one_write_if_it_fits(hosts: AdminHarness) -> None:
    store = hosts.instance.memory_store
    backup = {"format": DATA_FORMAT, **to_dict(replace(store.registry, hosts=MANY))}
    store.proposed.clear()

    assert hosts.ask("POST", "/v1/cluster/restore", backup).status == 200

    assert [each.kind for each in store.proposed] == ["restore"]
    assert store.registry.hosts == MANY


def test_restore_in_batches_is_checked_before_its_first_write(
    hosts: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.admin.writes.ATOMIC_HOSTS_MAX", 2_000)
    store, saved = hosts.instance.memory_store, MANY.with_edits({"z.example.org": Host("plain", "", -1)})
    backup = {"format": DATA_FORMAT, **to_dict(replace(store.registry, hosts=saved))}
    store.proposed.clear()

    assert hosts.ask("POST", "/v1/cluster/restore", backup).code == "invalid"
    assert not store.proposed


def test_interrupted_restore_says_so_and_can_be_repeated(
    hosts: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = hosts.instance.memory_store
    store.entry_bytes_max = 8_000
    backup = {"format": DATA_FORMAT, **to_dict(replace(store.registry, hosts=MANY))}
    propose = store.propose

    async def lose_quorum_after_one_batch(command: Command) -> Reply:
        if store.registry.hosts:
            raise NoQuorum("there is no quorum")
        return await propose(command)

    with monkeypatch.context() as patch:
        patch.setattr(store, "propose", lose_quorum_after_one_batch)
        stopped = hosts.ask("POST", "/v1/cluster/restore", backup)
    assert "except for some of its host names: there is no quorum" in stopped.plain["detail"]

    assert hosts.ask("POST", "/v1/cluster/restore", backup).status == 200
    assert store.registry.hosts == MANY


def test_register_token_is_limited_to_its_sites_and_its_own_names(hosts: AdminHarness) -> None:
    configure(hosts, CONFIG + TOKENS)
    assert hosts.ask("PUT", SHOP, {}, Authorization=ONE).status == 201

    for method, path, status in [
        ("PUT", SHOP, 409),
        ("DELETE", SHOP, 409),
        ("POST", SHOP + "/retry", 409),
        ("PUT", SHOP + "?force=true", 403),
        ("PUT", "/v1/sites/customers/hosts/new.example.org", 403),
        ("PUT", "/v1/upstreams/plain/backends/10.0.0.1:80", 403),
    ]:
        assert hosts.ask(method, path, {}, Authorization=TWO).status == status
    assert hosts.ask("GET", "/v1/hosts/shop.example.org", Authorization=TWO).status == 404
    assert [hosts.ask("GET", "/v1/hosts", Authorization=each).plain["total"] for each in (ONE, TWO)] == [1, 0]


def test_sync_works_in_batches_and_rejects_a_truncated_or_invalid_file(
    hosts: AdminHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.cli.traffic.hosts.PAGE_ROWS", 500)
    names = [f"n{number}.example.org" for number in range(1_200)]

    def sync(lines: list[str], *options: str) -> str:
        (tmp_path / "names.txt").write_text("\n".join(lines))
        return run(hosts, "host", "sync", "plain", str(tmp_path / "names.txt"), *options).output

    assert "1,200 added" in sync(["# customers", "", *names])
    assert "remove 1,100 of the 1,200" in sync(names[:100])
    assert "names.txt:1201" in sync([*names, "*.example.org"])
    assert "0 added, 1,100 removed" in sync(names[:100], "--force")
    assert set(hosts.instance.store.registry.hosts) == set(names[:100])


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('runtime_hosts.allow = "*"\nhost = "*"\ntls = false', "already takes all names"),
        ('runtime_hosts.allow = "*"\nredirect_from = "a.example"', "the site has none"),
        ('runtime_hosts.allow = "*.a.example"\nhost = "*.example"\ntls = false', "takes precedence"),
        ('runtime_hosts = { allow = "*", points_to = "a.example" }\ntls = false', "points_to has no effect"),
        ('runtime_hosts = { allow = "*", own_backends = true }', "own_backends"),
        ('host = "a.example"\n[route.r]\nruntime_hosts.allow = "*"\nupstream = "a"', "runtime_hosts"),
        ("runtime_hosts.allow = []", "must not be empty"),
        ('runtime_hosts.allow = "*"\n[route.r]\nhost = ["runtime:a"]\nrespond.status = 404', "is not a host"),
    ],
)
def test_config_errors(tmp_path: Path, text: str, error: str) -> None:
    (tmp_path / "lb.toml").write_text(f'[site.a]\nbackends = "127.0.0.1:9"\n{text}')

    with pytest.raises(ConfigErrors) as raised:
        load(str(tmp_path / "lb.toml"), {})

    assert error in str(raised.value)


def test_hosts_max_limits_a_register_token(admin_api: AdminHarness) -> None:
    configure(admin_api, CONFIG + TOKENS.replace('sites = "plain"', 'sites = "plain", hosts_max = 1'))
    blog = SHOP.replace("shop", "blog")

    assert admin_api.ask("PUT", SHOP, {}, Authorization=ONE).status == 201
    assert "hosts_max" in admin_api.ask("PUT", blog, {}, Authorization=ONE).plain["hint"]
    assert admin_api.ask("PUT", blog, {}, Authorization=TWO).status == 201
