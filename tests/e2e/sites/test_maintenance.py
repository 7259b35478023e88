"""`lb maintenance` in running instances."""

import json
from pathlib import Path

from click.testing import CliRunner

from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, Daemon, HttpResponse, until
from lb.cli.root import lb

SHOP = """
[plugins]
use = { use = "headers", errors = true, response.set.X-Global = "yes" }

[listener.web]
address = "127.0.0.1:{port}"
ready_path = "/ready"
trusted_proxies = "127.0.0.1"

[site.shop]
host = "shop.example"
redirect_from = "www.shop.example"
tls = false
backends = "BACKEND"
cache.default_ttl = "1h"
error_pages.503 = "PAGE"
deny = "/private/"
plugins = [
  { use = "ip_filter", deny = "192.0.2.0/24" },
  { use = "headers", errors = true, response.set.Strict-Transport-Security = "max-age=600" },
  { use = "cors", origins = "https://app.example" },
]
route.files = { path = "/files/", files = "DIRECTORY" }
route.hooks = { path = "/hooks/", skip = "maintenance" }
route.ping = { query.do = "ping", skip = "maintenance" }

[site.blog]
host = "blog.example"
tls = false
upstream = "shop"
"""
ONLY_SITE = """
[listener.web]
address = "127.0.0.1:{port}"
[site.shop]
host = "*"
tls = false
backends = "BACKEND"
"""


def run(instance: Daemon, *words: str) -> str:
    result = CliRunner().invoke(lb, words, env={"LB_ADMIN": f"127.0.0.1:{instance.admin_port}"})
    assert result.exit_code == 0, result.stderr
    return result.stdout


def check_that_browsers_can_read_the_response(instance: Daemon) -> None:
    origin = "https://app.example"
    fields = {"Host": "shop.example", "Origin": origin, "Access-Control-Request-Method": "PUT"}
    for method, status in (("OPTIONS", 204), ("PUT", 503)):
        response = instance.ask("/", method, fields=fields)
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (status, origin)
        assert response.headers["Strict-Transport-Security"] == "max-age=600"


def test_maintenance_mode_closes_only_what_it_should(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    public = tmp_path / "public"
    public.mkdir()
    (public / "503.html").write_text("back soon")
    config = SHOP.replace("BACKEND", backends[0].address).replace("PAGE", str(public / "503.html"))
    instance = daemon(config.replace("DIRECTORY", str(public)), workers=1).start()

    def ask(path: str, client: str = "203.0.113.1", host: str = "shop.example") -> HttpResponse:
        return instance.ask(path, fields={"Host": host, "X-Forwarded-For": client})

    paths = ("/", "/cached", "/files/503.html")
    assert [ask(path).status for path in paths * 2] == [200] * 6  # The routes and responses are now cached.
    ambiguous = ("/?do=ping&do=order", "/?do=order&do=ping", "/?do=ping&DO=order", "/hooks;x")
    assert [ask(path).status for path in ambiguous] == [200] * 4

    run(instance, "maintenance", "on", "shop", "--exempt", "10.0.0.0/8")

    for path in paths * 2:
        assert ask(path, "10.0.0.1").status == 200
        assert ask(path).status == 503
    closed = ask("/", "192.0.2.1")  # The site's ip_filter does not run, but the global plugin does.
    assert (closed.status, closed.text) == (503, "back soon")
    headers = [closed.headers[name] for name in ("Retry-After", "Cache-Control", "X-Global")]
    assert headers == ["60", "no-store", "yes"]
    check_that_browsers_can_read_the_response(instance)
    for path in (
        "/hooks/../cached",
        "/hooks/%2e%2e/cached",
        "/hooks/..%2Fcached",
        "/hooks/..;/cached",
        "/hooksa",
    ):
        assert ask(path).status in (400, 503), path
    assert [ask(path).status for path in ambiguous] == [400] * 4
    assert [ask(path).status for path in ("/?do=ping&do=ping", "/hooks/a;x", "/?do=a&do=b")] == [
        200,
        200,
        503,
    ]
    question = {"method": "GET", "url": f"http://shop.example:{instance.port}{ambiguous[0]}"}
    assert instance.admin("/v1/explain", "POST", body=question).json()["status"] == 400
    assert ask("/", host="SHOP.example.:80").status == 503
    assert ask("http://shop.example/cached", host="blog.example").status == 503
    assert [ask(path).status for path in ("/hooks/a", "/ready", "/private/a")] == [200, 200, 403]
    assert ask("/hooks/a", "192.0.2.1").status == 403
    assert [ask("/", host=host).status for host in ("blog.example", "www.shop.example")] == [200, 308]
    lines = until(
        lambda: [each for each in instance.out.read_text().splitlines() if ":503" in each], "a line"
    )
    assert (json.loads(lines[0])["outcome"], json.loads(lines[0])["route"]) == ("maintenance", "shop")

    run(instance, "maintenance", "off", "shop")

    assert [ask(path).status for path in (*paths, *ambiguous)] == [200] * 7


def test_maintenance_mode_reaches_every_instance_and_survives_a_restart(
    group: MakeGroup, backends: list[Backend]
) -> None:
    cluster = group(ONLY_SITE.replace("BACKEND", backends[0].address), "ab").start()
    cluster.wait_on_all(lambda each: each.ask().status == 200, "a response from the backend")

    run(cluster["a"], "maintenance", "on", "shop", "--note", "new schema")

    cluster.wait_on_all(lambda each: each.ask().status == 503, "the maintenance response")
    other = cluster["b"]
    assert "via a: new schema); to end it" in run(other, "status")
    assert "site shop is in maintenance mode" in run(other, "events")
    until(lambda: "audit: site shop is in maintenance mode" in other.log(), "the audit entry")
    other.stop()
    other.start()
    assert other.ask().status == 503
