"""A real instance reports its routes, cache and failed requests to the dashboard and the CLI."""

from typing import Any

from click.testing import CliRunner

from e2e.conftest import Make
from harness.daemons.daemon import until
from harness.wire.proxy import Origin, response_script
from lb.cli.root import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
plugins = ["request_id"]
[route.pages]
cache = { default_ttl = "10m" }
upstream = { good = "100%%", bad = "0%%" }
plugins = ["compress"]
[route.broken]
path = "/broken"
upstream = "bad"
[upstream.good]
backends = ["%s"]
[upstream.bad]
backends = ["%s"]
"""


def test_routes_cache_and_errors_are_reported(daemon: Make) -> None:
    with (
        Origin(response_script(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")) as good,
        Origin(response_script(b"HTTP/1.1 500 Error\r\nContent-Length: 0\r\n\r\n")) as bad,
    ):
        one = daemon(CONFIG % (good.address, bad.address), workers=1).start()
        assert [one.ask(path).status for path in ("/", "/", "/", "/", "/broken")] == [200] * 4 + [500]

    def overview() -> Any:
        return one.admin("/v1/overview").json()

    def is_counted() -> bool:
        cache = overview()["cache"]
        return bool(cache["bytes"]) and cache["routes"][0]["results"] == {"miss": 1, "hit": 3}

    until(is_counted, lambda: str(overview()["cache"]))
    data = overview()
    assert [(each["name"], each["hit_ratio"]) for each in data["cache"]["routes"]] == [("pages", 0.75)]
    assert data["listeners"][0]["plugins"] == ["request_id"]
    assert [(each["match"], each["plugins"], each["to"]) for each in data["routes"] if each["name"]] == [
        ([], ["compress"], ["good"]),
        (["path /broken"], [], ["bad"]),
    ]
    [failed] = one.admin("/v1/requests").json()["requests"]
    result = CliRunner().invoke(
        lb, ["explain", failed["id"]], env={"LB_ADMIN": f"127.0.0.1:{one.admin_port}"}
    )
    assert "500, error from the backend" in result.output
