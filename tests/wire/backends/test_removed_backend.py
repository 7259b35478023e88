"""A pending connection does not outlive its backend, whose address may pass to another service."""

import socket
from collections.abc import Iterator

import pytest

from harness.wire.proxy import GET_CLOSE, Origin, Proxy, read_all, response, response_script, until
from harness.wire.tcp import greeting, receive, tcp_proxy
from lb.model import Endpoint, Upstream, UpstreamTimeouts

PATIENT = UpstreamTimeouts(connect=3600.0)


@pytest.fixture
def silent() -> Iterator[Endpoint]:
    """A backend that drops every SYN, because its backlog is full."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        yield Endpoint("silent", f"127.0.0.1:{full.getsockname()[1]}")


def test_request_moves_to_the_replacement(silent: Endpoint) -> None:
    with (
        Origin(response_script(response(b"new"))) as origin,
        Proxy([silent], upstream=Upstream("app", timeouts=PATIENT)) as proxy,
        proxy.connect() as client,
    ):
        client.sendall(GET_CLOSE)
        until(lambda: proxy.running == 1, "the request is connecting")
        proxy.install(endpoints=[Endpoint("new", origin.address)])

        assert read_all(client).endswith(b"new")


def test_http2_request_stops_waiting(silent: Endpoint) -> None:
    upstream = Upstream("app", timeouts=PATIENT, protocol="h2")
    with Proxy([silent], upstream=upstream) as proxy, proxy.connect() as client:
        client.sendall(GET_CLOSE)
        until(lambda: proxy.running == 1, "the request is connecting")
        proxy.install(endpoints=[])

        assert read_all(client).startswith(b"HTTP/1.1 503")


def test_tcp_connection_moves_to_the_replacement(silent: Endpoint) -> None:
    with (
        greeting(b"new") as origin,
        tcp_proxy(silent, upstream=Upstream("app", timeouts=PATIENT)) as proxy,
        proxy.connect() as client,
    ):
        until(lambda: proxy.running == 1, "the relay is connecting")
        proxy.install(endpoints=[Endpoint("new", origin.address)])

        assert receive(client, 3) == b"new"
