"""Access rules hold behind an undeclared proxy, and for a page with a format suffix."""

from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from click.testing import CliRunner

from e2e.conftest import Shared
from e2e.sites.test_maintenance import run
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until
from lb.cli.root import lb

SITE = """
[listener.web]
address = "127.0.0.1:{port}"
LISTENER

[site.shop]
host = "*"
tls = false
backends = "BACKEND"
"""
BY_ADDRESS = """
route.office = { path = "/office/", plugins = { use = "ip_filter", allow = "127.0.0.0/8" } }
route.staff = { path = "/staff/", plugins = { use = "basic_auth", file = "USERS", exempt = "127.0.0.1" } }
route.api = { path = "/api/", plugins = { use = "rate_limit", rate = "1/h", exempt = "127.0.0.1" } }
"""
RELAYED = {"X-Forwarded-For": "198.51.100.9"}


def explain(instance: Daemon, path: str, sender: str = "127.0.0.1") -> str:
    words = [
        "explain",
        "--client",
        sender,
        "-H",
        "X-Real-IP: 198.51.100.9",
        f"http://shop.example{path}",
    ]
    return CliRunner().invoke(lb, words, env={"LB_ADMIN": f"127.0.0.1:{instance.admin_port}"}).stdout


def test_an_undeclared_proxy_does_not_lend_its_access(
    shared: Shared, farm: list[Backend], tmp_path: Path
) -> None:
    (tmp_path / "users").write_text("ann:$2b$04$KIPCnnvPCMbk7SXPglpxBeLaAabwTL0HrSi4anTlxnUas7qVOpwVm\n")
    config = (SITE + BY_ADDRESS).replace("BACKEND", farm[0].address).replace("USERS", str(tmp_path / "users"))
    paths = ("/office/", "/staff/", "/api/") * 2

    instance = shared(config.replace("LISTENER", ""))
    assert [instance.ask(each).status for each in paths] == [200] * 6
    assert [instance.ask(each, fields=RELAYED).status for each in paths] == [403, 401, 200] * 2
    until(lambda: "add it to listener.web.trusted_proxies" in instance.log())
    assert "relays a request of" in explain(instance, "/office/")
    run(instance, "maintenance", "on", "shop", "--exempt", "127.0.0.1")
    assert [instance.ask("/", fields=each).status for each in ({}, RELAYED)] == [200, 503]
    assert "relays a request of" in explain(instance, "/")

    instance = shared(config.replace("LISTENER", "trusted_proxies = []"))
    assert [instance.ask(each, fields=RELAYED).status for each in paths] == [200] * 6
    run(instance, "maintenance", "off", "shop")


def test_listing_a_cdn_does_not_vouch_for_another_proxy(shared: Shared, farm: list[Backend]) -> None:
    rule = 'plugins = { use = "ip_filter", allow = "127.0.1.0/24" }'
    config = (SITE + rule).replace("BACKEND", farm[0].address)
    instance = shared(config.replace("LISTENER", 'trusted_proxies = "203.0.113.0/24"'))

    for headers, status in (({}, 200), (RELAYED, 403)):
        with closing(HTTPConnection("127.0.0.1", instance.port, WAIT_TIMEOUT_S, ("127.0.1.2", 0))) as client:
            client.request("GET", "/", headers=headers)
            assert client.getresponse().status == status
    assert "or else list its own address in the rule" in explain(instance, "/", "127.0.1.2")


def test_a_denied_page_has_no_format_but_may_have_a_file(
    shared: Shared, farm: list[Backend], tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text("static")
    rules = f"""files = "{tmp_path}"
deny = "/config"
route.old = {{ path = "/v1/", plugins = {{ use = "rewrite", strip_prefix = "/v1" }} }}
"""
    instance = shared(SITE.replace("BACKEND", farm[0].address).replace("LISTENER", "") + rules)

    assert instance.ask("/config.json").text == "static"
    paths = ("/config.xml", "/v1/config.xml", "/config.js")
    assert [instance.ask(each).status for each in paths * 2] == [404, 403, 200] * 2
    assert instance.ask("/config.js", "POST").status == 403
    assert "404" in explain(instance, "/config.xml")
