"""The events, the status and `lb explain` name the pool that serves, and say why."""

from contextlib import closing

from e2e.conftest import Make
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"

[site.shop]
host = "*"
tls = false
backends = "{main}"
health = {{ path = "/healthz", interval = "100ms", timeout = "10s", rise = 1, fall = 1 }}
"""
STANDBY = 'failover = "standby"\n[upstream.standby]\nbackends = "{}"\n'
RETURNED = "shop has returned to its regular backends: 1 is usable"


def await_events(one: Daemon, *expected: str) -> None:
    def events() -> tuple[str, ...]:
        changes = one.admin("/v1/changes").json()["changes"]
        return tuple(each["text"] for each in changes if each["kind"] == "failover")

    until(lambda: events() == expected, lambda: f"{expected}, instead of {events()}")


def test_a_failover_and_its_end_are_reported_once_across_an_upgrade(daemon: Make) -> None:
    with closing(Backend("main")) as main, closing(Backend("standby")) as standby:
        one = daemon(CONFIG.format(main=main.address) + STANDBY.format(standby.address), workers=1).start()
        served = "served by upstream standby: 1 backend of shop fails its health check"

        main.healthy = False
        await_events(one, f"shop is now {served}")
        assert served in lb(one, "events").out
        assert f"\n  {served}\n" in lb(one, "status").out
        assert one.admin("/v1/upstreams/shop").json()["served_by"]["upstream"] == "standby"

        assert lb(one, "upgrade").status == 0
        main.healthy = True
        await_events(one, f"shop is now {served}", RETURNED)
        assert one.admin("/v1/upstreams/shop").json()["served_by"] is None


def test_a_drain_moves_the_requests_to_a_backup_that_a_command_has_added(daemon: Make) -> None:
    with closing(Backend("main")) as main, closing(Backend("spare")) as spare:
        one = daemon(CONFIG.format(main=main.address), workers=1).start()
        assert lb(one, "backend", "add", "shop", spare.address, "--backup").status == 0
        served = "served by the backups of upstream shop: 1 regular backend of shop is drained"

        assert lb(one, "backend", "drain", "shop", main.address, "--force").status == 0
        await_events(one, f"shop is now {served}")
        assert f"\n  {served}\n" in lb(one, "status").out
        explained = lb(one, "explain", f"http://127.0.0.1:{one.port}/").out
        assert "backups   of shop serve: 1 regular backend of shop is drained\n" in explained

        assert lb(one, "backend", "enable", "shop", main.address).status == 0
        await_events(one, f"shop is now {served}", RETURNED)
