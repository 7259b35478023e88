"""Metric series are added and removed with the config."""

import socket
import threading
from dataclasses import replace

from harness.wire.proxy import GET, Origin, Proxy, read_response, response, response_script, until
from lb.model import Endpoint, Listener, Route, Upstream


def install(proxy: Proxy, origin: Origin, build: str, listeners: tuple[Listener, ...] = ()) -> None:
    """Install a config whose only route and upstream have this name."""
    plans = replace(
        proxy._plans,
        listeners=(proxy.listener, *listeners),
        routes=(Route(build, upstream=build),),
        upstreams=(Upstream(build),),
    )
    endpoints: tuple[Endpoint, ...] = (Endpoint(origin.address, origin.address),)
    proxy.call(lambda: proxy.server.config.install(plans, {build: endpoints}, None))


def ask(sock: socket.socket) -> None:
    sock.sendall(GET)
    assert read_response(sock)[1] == b"ok"


def routes(proxy: Proxy) -> dict[str, float]:
    counts = proxy.reading.refresh().sum_by("lb_requests_total", "route")
    return {name: count for (name,), count in counts.items() if name}


def await_count(proxy: Proxy, route: str) -> None:
    until(lambda: routes(proxy).get(route) == 1, f"one request of {route}")


def test_series_of_removed_routes_are_evicted() -> None:
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        for build in range(12):
            extra = Listener(f"extra-{build}", (f"127.0.0.1:{build + 1}",))
            install(proxy, origin, f"build-{build}", (extra,))
            with proxy.connect() as sock:
                ask(sock)
            await_count(proxy, f"build-{build}")
        until(lambda: len(routes(proxy)) <= 4, "the oldest gone")
        assert "build-11" in routes(proxy)
        assert set(proxy.server._limits) <= {"web", "extra-11", "extra-10"}


def test_request_is_counted_under_the_config_it_started_with() -> None:
    """The request ends long after its route was removed, when its slot could have been reused."""
    go = threading.Event()

    with (
        Origin(response_script(response(), go)) as slow,
        Origin(response_script(response())) as quick,
        Proxy([slow]) as proxy,
        proxy.connect() as waits,
    ):
        install(proxy, slow, "first")
        waits.sendall(GET)
        until(lambda: slow.requests, "a request that runs")
        for build in range(12):
            install(proxy, quick, f"build-{build}")
            with proxy.connect() as sock:
                ask(sock)
            await_count(proxy, f"build-{build}")
        assert routes(proxy)["first"] == 0
        go.set()
        assert read_response(waits)[1] == b"ok"
        await_count(proxy, "first")
