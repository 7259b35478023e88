"""Sites in the admin API and the CLI: maintenance mode, `lb explain`, metrics and the dashboard."""

import pytest
from click.testing import CliRunner, Result

from harness.admin_api import AdminHarness
from lb.cli.root import lb
from lb.config.load import load

pytestmark = pytest.mark.core

MAINTENANCE = "/v1/sites/shop/maintenance"
CONFIG = """
listener.web.address = "127.0.0.1:8080"
route.flat = { host = "flat.example", respond.status = 444 }

[site.shop]
host = "shop.example"
tls = false
backends = "127.0.0.1:9"
body_max = "1MiB"
response_timeout = "5m"
deny = "/.git/"
plugins = { use = "ip_filter", deny = "192.0.2.0/24" }
route.api = { path = "/api/", body_max = "2MiB" }
route.hooks = { path = "/hooks/", skip = ["ip_filter", "maintenance"] }

[site.blog]
host = "blog.example"
tls = false
files = "public"
route.docs.path = "/docs/"
"""


@pytest.fixture
def sites(admin_api: AdminHarness) -> AdminHarness:
    docs = admin_api.instance.path.parent / "public" / "docs"
    docs.mkdir(parents=True)
    (docs / "a.txt").write_text("a")
    configure(admin_api, CONFIG)
    return admin_api


def configure(admin_api: AdminHarness, text: str) -> None:
    instance = admin_api.instance
    instance.path.write_text(text)
    instance.config = load(str(instance.path), {}).config


def run(admin_api: AdminHarness, *words: str) -> Result:
    return CliRunner().invoke(lb, words, env={"LB_ADMIN": admin_api.address}, prog_name="lb")


def test_maintenance_mode_appears_in_status_metrics_and_overview(sites: AdminHarness) -> None:
    assert (
        run(sites, "maintenance", "on", "shop", "--exempt", "10.0.0.1", "--note", "new schema").exit_code == 0
    )

    [line] = [each for each in run(sites, "status").stdout.splitlines() if "lb maintenance off shop" in each]
    assert "site shop is in maintenance mode (except for 10.0.0.1/32)" in line
    assert "new schema" in line
    metrics = sites.get("/metrics").body.decode().splitlines()
    assert {'lb_site_maintenance{site="shop"} 1.0', 'lb_site_maintenance{site="blog"} 0.0'} <= set(metrics)
    assert 'lb_route_info{route="shop.api",site="shop"} 1.0' in metrics
    rows = {each["name"]: each for each in sites.get("/v1/overview").plain["routes"]}
    assert [name for name, row in rows.items() if row["in_maintenance"]] == ["shop", "shop.api"]
    assert (rows["blog.docs"]["site"], rows["flat"]["site"]) == ("blog", None)

    for _ in range(2):
        assert run(sites, "maintenance", "off", "shop").exit_code == 0
    assert sites.get("/v1/status").plain["maintenance"] == []


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["on", "shpo"], 'did you mean "shop"'),
        (["off", "shpo"], "the config has no site shpo"),
        (["on", "www.example.org"], "not a host name"),
        (["on", "shop.api"], "the config has no site"),
        (["on", "flat"], "the config has no site"),
        (["on", "shop", "--exempt", "office"], "is not a network"),
        (["on", "shop", "--exempt", "10.0.0.1/8"], "10.0.0.0/8"),
        (["on", "shop", *(f"--exempt=10.0.0.{each}" for each in range(65))], "at most 64"),
    ],
)
def test_invalid_maintenance_command_changes_nothing(
    sites: AdminHarness, words: list[str], message: str
) -> None:
    result = run(sites, "maintenance", *words)

    assert result.exit_code != 0
    assert message in result.stderr
    assert not sites.instance.store.registry.maintenance


@pytest.mark.parametrize("body", [{"exempt": "10.0.0.1"}, {"exempt": [1]}, {"exempt": [[]]}, {"deny": []}])
def test_invalid_maintenance_body_is_rejected(sites: AdminHarness, body: object) -> None:
    assert sites.ask("PUT", MAINTENANCE, body).status == 400


def test_maintenance_mode_of_a_removed_site_is_reported_and_can_be_ended(sites: AdminHarness) -> None:
    assert sites.ask("PUT", MAINTENANCE).status == 200
    configure(sites, CONFIG.replace("site.shop", "site.store"))

    assert "site shop, which is not in this config, is in maintenance" in run(sites, "status").stdout
    assert sites.ask("PUT", MAINTENANCE).status == 404
    assert sites.ask("DELETE", MAINTENANCE).status == 200
    assert not sites.instance.store.registry.maintenance


def test_explain_lists_one_site_and_what_its_route_inherits(sites: AdminHarness) -> None:
    lines = run(sites, "explain", "http://shop.example/hooks/a").stdout.splitlines()

    assert "site      shop" in lines
    routes = {each.split()[1] for each in lines if each.startswith("route ")}
    assert routes == {"shop:", "shop._deny:", "shop.api:", "shop.hooks:"}
    assert [each for each in lines if each.startswith(("inherits", "skips", "plugin"))] == [
        'inherits  upstream = "shop"',
        'inherits  body_max = "1MiB"',
        'inherits  response_timeout = "5m"',
        "skips     ip_filter, maintenance",
    ]


@pytest.mark.parametrize(
    ("url", "client", "status", "reason"),
    [
        ("shop.example/api/", "", 503, "site shop is in maintenance mode"),
        ("shop.example/api/", "192.0.2.1", 503, "site shop is in maintenance mode"),
        ("shop.example/api/", "10.0.0.1", None, "most specific match"),
        ("shop.example/hooks/", "", None, "most specific match"),
        ("shop.example/.git/a", "10.0.0.1", 403, "site.shop.deny"),
        ("blog.example/docs/a.txt", "", 503, "site blog is in maintenance mode"),
        ("blog.example/docs/a.txt", "10.0.0.1", 200, "a.txt"),
        ("flat.example/", "", 444, "without a response"),
    ],
)
def test_explain_during_maintenance(
    sites: AdminHarness, url: str, client: str, status: int | None, reason: str
) -> None:
    for site in ("shop", "blog"):
        assert sites.ask("PUT", f"/v1/sites/{site}/maintenance", {"exempt": ["10.0.0.0/8"]}).status == 200

    result = sites.ask(
        "POST", "/v1/explain", {"method": "GET", "url": f"http://{url}", "client": client}
    ).plain

    assert result["status"] == status
    assert reason in result["reason"]
    assert {each["name"].partition(".")[0] for each in result["routes"]} == {url.partition(".")[0]}


def test_explain_shows_no_skip_for_a_denied_path(sites: AdminHarness) -> None:
    output = run(sites, "explain", "http://shop.example/.git/a").stdout

    assert "site.shop.deny" in output
    assert "skips" not in output


def test_explain_asks_for_the_scheme_of_a_url(sites: AdminHarness) -> None:
    assert "include its scheme" in run(sites, "explain", "shop.example/a").stderr


def test_explain_names_the_route_if_a_plugin_responds(sites: AdminHarness) -> None:
    output = run(sites, "explain", "http://shop.example/api/", "--client", "192.0.2.1").stdout

    assert "the request matches route shop.api" in output
