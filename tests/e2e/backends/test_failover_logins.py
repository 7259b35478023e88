"""The checks of `forward_auth` stay in their upstream, while its own visitors fail over."""

from contextlib import closing

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import Backend, until
from harness.ports import free_ports
from lb.builtin.forward_auth.messages import VIA

HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "10s", rise = 1, fall = 1 }'
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"

[route.login]
path = "/login/"
upstream = "login"
skip = "forward_auth"

[route.app]
upstream = "app"
plugins = {{ use = "forward_auth", upstream = "login", path = "/verify" }}

[upstream.app]
backends = "{app}"

[upstream.sorry]
backends = "{sorry}"

[upstream.login]
backends = [{login}]
failover = "sorry"
{health}
"""


@pytest.mark.parametrize("health", [HEALTH, ""], ids=["checked", "unchecked"])
def test_a_sorry_page_approves_no_login(daemon: Make, health: str) -> None:
    with (
        closing(Backend("app")) as app,
        closing(Backend("sorry")) as sorry,
        closing(Backend("login")) as login,
    ):
        text = CONFIG.format(app=app.address, sorry=sorry.address, login=f'"{login.address}"', health=health)
        one = daemon(text, workers=1).start()
        assert one.ask("/").text == "app"

        login.stop_listening()
        login.answer = lambda _: False
        until(lambda: one.ask("/login/").text == "sorry", "the failover of the login site's visitors")

        until(lambda: one.ask("/").status == 503, "the end of the service's last open connection")
        assert one.ask("/").status == 503


def test_a_backup_takes_over_the_checks(daemon: Make) -> None:
    with (
        closing(Backend("app")) as app,
        closing(Backend("login")) as login,
        closing(Backend("spare")) as spare,
    ):
        servers = f'"{login.address}", {{ address = "{spare.address}", backup = true }}'
        text = CONFIG.format(app=app.address, sorry=app.address, login=servers, health=HEALTH)
        one = daemon(text, workers=1).start()
        spare.status = "403 Forbidden"

        login.healthy = False

        until(lambda: one.ask("/").status == 403, "the spare server's verdict")


RELAY = """
[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "login"
trusted_proxies = "127.0.0.1"
trusted_headers = ["x-forwarded-uri"]

[upstream.login]
backends = "127.0.0.1:{port}"
failover = "sorry"

[upstream.sorry]
backends = "{sorry}"
"""


def test_a_check_that_arrives_through_a_listener_does_not_fail_over(daemon: Make) -> None:
    with closing(Backend("sorry")) as sorry:
        one = daemon(RELAY.format(port=free_ports(1)[0], sorry=sorry.address), workers=1).start()

        assert one.ask("/verify").text == "sorry"
        assert one.ask("/verify", fields={"Via": VIA}).status in (502, 503)
