"""A relayed connection must not reach the admin API, loop, or carry plaintext through a TLS listener."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from harness.wire.proxy import DEADLINE_S, GET_CLOSE, LISTENER, Origin, Proxy, read_all, until
from harness.wire.tcp import TCP, echo, ending, greeting, logged, receive, tcp_proxy
from harness.wire.tls import TLS
from lb.model import Endpoint, ListenerTimeouts, Route, Upstream
from lb.proxy.sockets import deadlines

CANCEL = b"\0\0\0\x10\x04\xd2\x16\x2e" + bytes(8)
LONG_CANCEL = b"\0\0\0\x2c\x04\xd2\x16\x2e" + bytes(36)  # As from PostgreSQL 18.


@pytest.fixture(autouse=True)
def _fast_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


def endpoints(*addresses: str) -> tuple[Endpoint, ...]:
    return tuple(Endpoint(each, each) for each in addresses)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "https://127.0.0.1"])
def test_listener_does_not_relay_to_itself(host: str, caplog: pytest.LogCaptureFixture) -> None:
    with tcp_proxy() as proxy:
        proxy.install(endpoints=endpoints(f"{host}:{proxy.port}"))

        assert proxy.talk(b"") == b""
        assert [ending(line) for line in logged(proxy)] == [(502, "backend_refused", "proxy")]
        assert "this is listener web of this instance" in caplog.text


def test_connection_is_retried_on_a_backend_that_does_not_loop() -> None:
    with greeting(b"g") as origin, tcp_proxy() as proxy:
        proxy.install(endpoints=endpoints(f"127.0.0.1:{proxy.port}", origin.address))
        for _ in range(2):
            with proxy.connect() as client:
                assert receive(client, 1) == b"g"


@contextmanager
def chained(last: str | None) -> Iterator[Proxy]:
    """Run a listener that relays to a second one, which relays to `last`, or else back to the first."""
    sock = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{sock.getsockname()[1]}"
    with tcp_proxy() as proxy:
        second = replace(TCP, name="second", addresses=(address,), upstream="last")
        config = replace(
            proxy._plans, listeners=(proxy.listener, second), upstreams=(Upstream("app"), Upstream("last"))
        )
        backends = {"app": endpoints(address), "last": endpoints(last or proxy.listener.addresses[0])}
        proxy.call(lambda: proxy.server.config.install(config, backends, None))
        proxy.call(lambda: proxy.listeners.open(address, 0, sock))
        yield proxy
    assert not proxy.server.worker.own_sockets._hops


def test_listener_may_relay_to_another_listener() -> None:
    with greeting(b"g") as origin, chained(origin.address) as proxy, proxy.connect() as client:
        assert receive(client, 1) == b"g"


def test_loop_through_two_listeners_ends() -> None:
    with chained(None) as proxy:
        assert proxy.talk(b"") == b""
        assert sorted(line["status"] for line in logged(proxy, 2)) == [200, 502]


def test_request_loop_ends_even_without_via() -> None:
    with Proxy([], upstream=Upstream("app", via=False)) as proxy:
        proxy.install(endpoints=endpoints(proxy.listener.addresses[0]))

        assert proxy.talk(GET_CLOSE).startswith(b"HTTP/1.1 508 ")


def test_admin_port_is_not_connected_to(caplog: pytest.LogCaptureFixture) -> None:
    with Origin(echo) as admin, tcp_proxy(admin) as proxy:
        proxy.install(replace(proxy._plans, control_addresses=(admin.address,)))

        assert proxy.talk(b"") == b""
        assert not admin.connections
        assert "this is the admin API" in caplog.text


def test_open_connection_is_cut_if_the_admin_api_stops_requiring_tokens() -> None:
    with greeting(b"g") as admin, tcp_proxy(admin) as proxy, proxy.connect() as client:
        assert receive(client, 1) == b"g"
        proxy.install(replace(proxy._plans, control_addresses=(admin.address,)))

        assert ending(logged(proxy)[0]) == (200, "denied", "proxy")


def test_link_that_changes_just_before_the_connect_does_not_reach_the_admin_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, link = tmp_path / "admin", tmp_path / "link"
    monkeypatch.setattr(deadlines, "TICK_S", 3600.0)  # Without a tick, the first result stays cached.
    with (
        socket.create_server(str(path), family=socket.AF_UNIX) as admin,
        tcp_proxy(*endpoints(f"unix:{link}")) as proxy,
    ):
        proxy.install(replace(proxy._plans, control_addresses=(f"unix:{path}",)))
        own = proxy.server.worker.own_sockets
        assert proxy.call(lambda: own.owner_of(f"unix:{link}")) is None
        link.symlink_to(path)

        assert proxy.talk(GET_CLOSE) == b""
        admin.settimeout(DEADLINE_S)
        with admin.accept()[0] as connection:
            assert read_all(connection) == b""


@contextmanager
def tls_only(**options: object) -> Iterator[tuple[Proxy, socket.socket]]:
    """Run a TCP listener with TLS, and yield it with its backend's listening socket."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        backend = endpoints(f"127.0.0.1:{server.getsockname()[1]}")
        with tcp_proxy(*backend, **{"listener": replace(TCP, tls=TLS), **options}) as proxy:  # type: ignore[arg-type]
            yield proxy, server


@pytest.mark.parametrize("message", [CANCEL, LONG_CANCEL])
@pytest.mark.parametrize("sender", ["client", "backend"])
def test_cancel_request_is_the_only_plaintext(message: bytes, sender: str) -> None:
    with tls_only() as (proxy, server), proxy.connect() as client:
        client.sendall(message[:10])
        proxy.await_ticks(2)
        client.sendall(message[10:])
        with server.accept()[0] as backend:
            assert receive(backend, len(message)) == message
            (client if sender == "client" else backend).sendall(b"more")

            assert (read_all(backend), read_all(client)) == (b"", b"")


def test_cancel_request_to_another_kind_of_server_times_out() -> None:
    listener = replace(TCP, tls=TLS, timeouts=ListenerTimeouts(header=0.5))
    with tls_only(listener=listener) as (proxy, _):
        assert proxy.talk(CANCEL) == b""


@pytest.mark.parametrize(
    "data",
    [CANCEL + b"more", b"\0\0\xff\xff" + CANCEL[4:] + bytes(65519), b"\0\0\0\x08" + CANCEL[4:8]],
    ids=["suffix", "long", "short"],
)
def test_imitation_of_a_cancel_request_is_not_relayed(data: bytes) -> None:
    with Origin(echo) as origin, tcp_proxy(origin, listener=replace(TCP, tls=TLS)) as proxy:
        proxy.talk(data)
        until(lambda: not proxy.clients)
        assert not origin.connections


@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_passthrough_route_without_hosts_does_not_take_plaintext(protocol: str) -> None:
    listener = replace(LISTENER, tls=TLS, protocol=protocol)
    route = Route("all", ("web",), upstream="app", passthrough=True)
    with Origin(echo) as origin, tcp_proxy(origin, listener=listener, routes=[route]) as proxy:
        assert b"this port requires TLS" in proxy.talk(GET_CLOSE)
        assert not origin.connections
