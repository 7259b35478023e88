"""A real daemon relays TCP: Redis, the command line, registered backends, upgrades and rollouts."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.conftest import Make, Shared
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, free_ports, until
from harness.daemons.programs import lb
from harness.daemons.tcp_servers import background, run, tcp_config, wait_for_port, write_certificate
from harness.needs import program
from harness.wire.tcp import read_to_end, receive
from lb.cli.observe.top_view import TopViewState
from lb.registry.validate import TTL_MIN


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a Redis server."""
    [port], directory = free_ports(1), tmp_path_factory.mktemp("redis")
    command = [program("redis-server"), "--port", port, "--bind", "127.0.0.1", "--save", ""]
    with background(command, directory / "redis.log", cwd=directory):
        wait_for_port(port)
        yield f"127.0.0.1:{port}"


def connect(daemon: Daemon) -> socket.socket:
    """Open a connection to Redis through the daemon."""
    sock = socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S)
    ping(sock)
    return sock


def ping(sock: socket.socket) -> None:
    sock.sendall(b"PING\r\n")
    assert receive(sock, 7) == b"+PONG\r\n"


def test_redis_is_served_with_tls_termination(shared: Shared, redis: str, tmp_path: Path) -> None:
    pem = write_certificate(tmp_path / "a.pem", "redis.test")
    tls = f'tls = {{ cert = "{pem}", key = "{pem}" }}'
    one = shared(tcp_config(redis, listener=tls, upstream='health = { type = "tcp" }'))
    client = [
        program("redis-cli"),
        "-p",
        one.port,
        "--tls",
        "--cacert",
        tmp_path / "ca.pem",
        "--sni",
        "redis.test",
    ]
    value = "0123456789" * 200_000

    assert run(*client, "-x", "SET", "big", input=value).stdout == "OK\n"
    assert run(*client, "GET", "big").stdout == value + "\n"

    line = json.loads(
        until(lambda: [each for each in one.out.read_text().splitlines() if "redis.test" in each])[0]
    )
    explained = lb(one, "explain", line["id"]).out
    assert explained.startswith("TCP redis.test\n")
    assert "closed    by the client" in explained
    assert "gets the connection after Accord has terminated TLS" in explained


def test_explain_describes_connections(shared: Shared, redis: str) -> None:
    route = '[route.a]\nlistener = "tcp"\nhost = "*.a.test"\npassthrough = true\nupstream = "app"\n'
    one = shared(tcp_config(redis, upstream=route + 'allow = "10.0.0.1"'))

    passed = lb(one, "explain", f"tcp://x.a.test:{one.port}")
    assert (passed.status, redis in passed.out) == (0, True)
    assert "route a gets the connection without being decrypted" in passed.out
    other = lb(one, "explain", f"tcp://b.test:{one.port}").out
    assert "requires the server name *.a.test, not b.test" in other
    assert "the default upstream of listener tcp gets the connection unchanged" in other
    refused = lb(one, "explain", f"tcp://x.a.test:{one.port}", "--client", "10.0.0.2")
    assert (refused.status, "not in route.a.allow" in refused.out) == (1, True)


def test_overview_shows_open_connections_which_survive_a_reload(shared: Shared, redis: str) -> None:
    one = shared(tcp_config(redis))
    with connect(one) as sock:
        one.write(tcp_config(redis, upstream='balance = "least_requests"'))
        assert lb(one, "reload").status == 0
        ping(sock)

        until(lambda: one.admin("/v1/overview").json()["upstreams"][0]["active"] == 1, "the connection")
        view = TopViewState()
        view.overview = one.admin("/v1/overview").json()
        assert view.overview["listeners"][0]["protocol"] == "tcp"
        assert any("TCP connections/s" in line.text for line in view.body_lines(120))


def test_connections_of_an_expired_lease_end_after_drain_force(shared: Shared, redis: str) -> None:
    config = tcp_config(upstream='drain = { soft_timeout = "500ms", timeout = "500ms" }')
    one = shared(config.replace("backends = []", ""))
    path = f"/v1/upstreams/app/backends/{redis}"
    assert one.admin(path, "PUT", body={}).status in (200, 201)
    with connect(one) as sock:
        # The last active backend of an upstream never expires.
        assert one.admin("/v1/upstreams/app/backends/127.0.0.1:1", "PUT", body={}).status == 201
        assert one.admin(path, "PUT", body={"ttl": f"{TTL_MIN}s"}).status == 200

        assert read_to_end(sock) == (b"", "reset")
        assert one.admin(path).status == 404


def test_upgrade_accepts_new_connections_and_ends_old_ones(daemon: Make, redis: str) -> None:
    one = daemon(tcp_config(redis), workers=1, node='drain_timeout = "1s"').start()
    with connect(one) as old:
        assert lb(one, "upgrade").status == 0
        one.wait_upgraded()
        with connect(one) as new:
            assert read_to_end(old) == (b"", "reset")
            ping(new)
    until(lambda: '"outcome":"shutdown"' in one.out.read_text(), "the old connection's log line")
