"""Route selection by TLS server name."""

import pytest

from lb.http.routes.sni_routing import build_sni_routers
from lb.model import Listener, ListenerTls, Route

HTTPS = Listener("web", (":443",), tls=ListenerTls(()))
TCP = Listener("db", (":5432",), protocol="tcp")
ROUTES = [
    Route("a-www", hosts=("www.example.com", "both.example.com"), path="/app"),
    Route("everything"),
    Route("wide", ("web",), ("*.example.com", "both.example.com"), passthrough=True),
    Route("narrow", ("web", "db"), ("*.eu.example.com",), passthrough=True),
    Route("rest", ("db",)),
]


@pytest.mark.parametrize(
    ("listener", "name", "route"),
    [
        ("web", "a.example.com", "wide"),
        ("web", "a.b.eu.example.com", "narrow"),
        ("web", "www.example.com", "a-www"),
        ("web", "both.example.com", "wide"),
        ("web", "example.com", None),
        ("web", ".example.com", None),
        ("web", "", None),
        ("db", "a.eu.example.com", "narrow"),
        ("db", "www.example.com", "rest"),
        ("db", "", "rest"),
    ],
)
def test_the_most_specific_host_wins(listener: str, name: str, route: str | None) -> None:
    found = build_sni_routers(ROUTES, [HTTPS, TCP], ["app"])[listener].find(name)

    assert (found and found.name) == route


def test_listener_without_host_routes_does_not_wait_for_the_client() -> None:
    routers = build_sni_routers([ROUTES[0], ROUTES[-1]], [HTTPS, TCP], ["app"])

    assert list(routers) == ["db"]
    assert not routers["db"].needs_hello
