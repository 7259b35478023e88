"""HTTP/3 clients lose no request while the daemon's processes and addresses change."""

import os
import signal
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from time import monotonic

import pycurl
import pytest

from e2e.conftest import Make
from e2e.http3.test_http3 import HTTP3_ONLY, PAGE, Origin, assert_no_errors, fetch, held_downloads
from e2e.http3.test_http3 import config as config  # noqa: PLC0414  # A fixture.
from e2e.http3.test_http3 import pytestmark as pytestmark  # noqa: PLC0414
from e2e.lifecycle.test_systemd import activate
from e2e.lifecycle.test_upgrade import change, of
from harness.daemons.daemon import BREATH, Daemon, copy_of_package, free_ports, is_alive, until
from harness.daemons.programs import lb
from lb.net.quic_steering import covers, id_prefix, socket_index
from lb.supervisor.udp_sockets import report_small_buffer
from quic.harness import Client, udp_socket, waiting_datagrams
from quic.peer import Peer, head, request

REQUEST_TIMEOUT_S = 20  # This is less than the idle timeout, after which libcurl would silently retry.


def new_handle(port: int) -> pycurl.Curl:
    """Return a client that keeps its connection."""
    handle = pycurl.Curl()
    options = {"URL": f"https://127.0.0.1:{port}/", "HTTP_VERSION": HTTP3_ONLY, "TIMEOUT": REQUEST_TIMEOUT_S}
    for name, value in (options | {"SSL_VERIFYPEER": 0, "SSL_VERIFYHOST": 0, "POSTFIELDS": b"a"}).items():
        handle.setopt(getattr(pycurl, name), value)
    return handle


class Load:
    """Clients that send POST requests until `stopping` is set. Half of them reconnect for each request."""

    CLIENTS = 4

    def __init__(self, port: int) -> None:
        self.done: Counter[int] = Counter()  # The successful requests of each client.
        self.failures: list[str] = []
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self._run, args=(port, n)) for n in range(self.CLIENTS)]

    def wait_for_more(self) -> None:
        """Wait until each client has had several more responses."""
        goal = Counter({number: self.done[number] + 8 for number in range(self.CLIENTS)})
        until(lambda: self.done >= goal, lambda: f"more responses; failures: {self.failures[-3:]}")

    def _run(self, port: int, number: int) -> None:
        with closing(new_handle(port)) as handle:
            handle.setopt(pycurl.FORBID_REUSE, number % 2)
            handle.setopt(pycurl.FAILONERROR, 1)
            while not self.stopping.wait(2 * BREATH):
                try:
                    handle.perform_rb()
                except pycurl.error as error:
                    self.failures.append(f"client {number}: {error}")
                else:
                    self.done[number] += 1


@contextmanager
def lossless_load(port: int) -> Iterator[Load]:
    """Send requests during the block, and check that none has failed."""
    load = Load(port)
    for thread in load.threads:
        thread.start()
    try:
        load.wait_for_more()
        yield load
        load.wait_for_more()
    finally:
        load.stopping.set()
        for thread in load.threads:
            thread.join()
    assert load.failures == []


def reload(instance: Daemon, config: str) -> None:
    instance.write(config)
    response = instance.admin("/v1/config/reload", "POST")
    assert response.status == 200, response.text


def upgrade(instance: Daemon, workers: int) -> None:
    """Upgrade to another number of workers, and wait until the old ones have exited."""
    old = instance.workers()
    instance.workers_count = workers
    instance.write(instance.config)
    until(lambda: instance.admin("/v1/upgrade", "POST").status < 300, "the upgrade to start")
    instance.wait_upgraded()
    until(lambda: not any(map(is_alive, old)), "the old workers to exit")


@pytest.mark.parametrize(
    "counts", [(2,), pytest.param((3, 1, 2), marks=pytest.mark.long("only repeats the upgrade"))]
)
def test_reloads_and_upgrades_under_load(daemon: Make, config: str, counts: tuple[int, ...]) -> None:
    instance = daemon(config, workers=1).start()
    with lossless_load(instance.port) as load:
        for workers in counts:
            reload(instance, config + f"limits.header_count = {100 + workers}\n")
            load.wait_for_more()
            upgrade(instance, workers)
            load.wait_for_more()
    assert_no_errors(instance)


def test_failed_upgrade_under_load(daemon: Make, config: str, tmp_path: Path) -> None:
    package = copy_of_package(tmp_path)
    instance = daemon(config, environ=of(package)).start()
    ready, failure = "self._channel.send(msg.ControllerReady())", 'self.fail("a test")'
    with lossless_load(instance.port) as load:
        with held_downloads(instance.port):
            change(package, "supervisor/upgrade_new.py", old=ready, new=failure)
            result = lb(instance, "upgrade")
            assert (result.status, "a test" in result.err) == (1, True)
            load.wait_for_more()
        with udp_socket(instance.port) as sock:  # The failed version's socket is unused again.
            stray = b"\x40" + id_prefix(instance.workers_count) + bytes(40)
            until(lambda: sock.send(stray) and waiting_datagrams(sock), "a stateless reset")
        change(package, "supervisor/upgrade_new.py", old=failure, new=ready)
        upgrade(instance, 3)
    assert_no_errors(instance)


def is_refused(port: int) -> bool:
    try:
        fetch(port, TIMEOUT=2)
    except pycurl.error:
        return True
    return False


def test_drain_waits_for_a_handshake(daemon: Make, config: str) -> None:
    instance = daemon(config + 'timeouts.header = "1m"\n', workers=1, node='shutdown_delay = "0s"').start()
    peer = Peer(monotonic())
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.1", instance.port))
        sock.settimeout(REQUEST_TIMEOUT_S)

        def exchange() -> bool:
            for datagram in peer.datagrams(monotonic()):
                sock.send(datagram)
            peer.receive(sock.recv(2048), monotonic())
            return peer.is_established

        until(exchange, "the client's side of the handshake")  # Its last message has not been sent.
        instance.send(signal.SIGTERM)
        until(lambda: is_refused(instance.port), "new clients to be refused")
        response = peer.responses[peer.open(head(request()))]
        while not response.ended and peer.close_code is None:
            exchange()
        assert response.body == PAGE
    assert_no_errors(instance)


def test_killed_worker_and_graceful_stop(daemon: Make, config: str) -> None:
    instance = daemon(config, workers=1, node='shutdown_delay = "0s"').start()
    with closing(new_handle(instance.port)) as persistent:
        persistent.perform_rb()
        [old] = instance.workers()
        os.kill(old, signal.SIGKILL)
        until(lambda: instance.workers() != [old], "the replacement")
        assert fetch(instance.port)[1] == PAGE
        assert len(persistent.perform_rb()) == 32  # A stateless reset makes libcurl reconnect.

    with held_downloads(instance.port):
        instance.send(signal.SIGTERM)
        until(lambda: is_refused(instance.port), "new clients to be refused")
    assert instance.wait() == 0
    assert_no_errors(instance)


def test_replacement_worker_resets_the_connections_of_a_killed_one(daemon: Make, config: str) -> None:
    instance = daemon(config, workers=2).start()
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(instance.port, server_name="localhost")) for _ in range(4)]
        assert [each.connect().ask().status for each in clients] == [200] * 4
        for worker in instance.workers():
            os.kill(worker, signal.SIGKILL)
            until(lambda: not is_alive(worker), "the worker to die")  # noqa: B023
        for client in clients:
            wait_for_reset(client)
    assert_no_errors(instance)


def wait_for_reset(client: Client) -> None:
    """Send a request as if the server's close had been lost, and wait for a valid stateless reset."""
    token = client.quic._peer_cid.stateless_reset_token
    assert len(token) == 16
    waiting_datagrams(client.sock)
    client.send()
    client.run_until(lambda: client.received[-1].endswith(token))


def client_of_each_worker(instance: Daemon, stack: ExitStack) -> list[Client]:
    """Return one connected client for each worker."""
    clients: dict[int | None, Client] = {}

    def add() -> bool:
        client = stack.enter_context(Client(instance.port, server_name="localhost")).connect()
        assert client.ask().status == 200
        if clients.setdefault(socket_index(client.quic._peer_cid.cid), client) is not client:
            client.quic.close()
            client.flush()
        return len(clients) == instance.workers_count

    until(add, "a connection to each worker")
    return [*clients.values()]


def test_connections_are_reset_after_an_upgrade_and_a_crash(daemon: Make, config: str) -> None:
    instance = daemon(config, workers=2).start()
    with ExitStack() as stack:
        idle, busy = client_of_each_worker(instance, stack)
        download, old = busy.send(b"/held"), instance.workers()
        busy.run_until(lambda: busy.responses[download].raw)
        assert instance.admin("/v1/upgrade", "POST").status < 300
        instance.wait_upgraded()
        busy.run_until(lambda: sum(map(is_alive, old)) == 1)
        wait_for_reset(idle)  # Its worker has exited, while the other is still draining.
        Origin.resume.set()
        assert busy.wait(download).ended
        assert not any(each.endswith(busy.quic._peer_cid.stateless_reset_token) for each in busy.received)

        clients = client_of_each_worker(instance, stack)
        instance.end()
        instance.workers_count = 1  # The sockets of these clients will not exist again.
        instance.write(config.replace('":{port}"', '"127.0.0.1:{port}"'))
        instance.start()
        for client in clients:
            wait_for_reset(client)
    assert_no_errors(instance)


def page_at(host: str, port: int) -> bytes:
    """Fetch the page. libcurl connects its socket, so it ignores replies from any other address."""
    return fetch(port, URL=f"https://{host}:{port}/", PROXY="", TIMEOUT=REQUEST_TIMEOUT_S)[1]


def test_addresses(daemon: Make, config: str) -> None:
    instance = daemon(config).start()
    port, other, third = instance.port, *free_ports(2)
    for host in ("127.0.0.1", "127.0.0.5", "[::1]"):
        assert page_at(host, port) == PAGE

    addresses = f'":{port}", "0.0.0.0:{other}", "[::]:{other}", "127.0.0.6:{third}", "[::1]:{third}"'
    several = config.replace('":{port}"', f"[{addresses}]")
    with lossless_load(port), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as stranger:
        stranger.bind(("::1", third))
        instance.write(several)
        result = lb(instance, "reload")
        assert result.status != 0
        assert f"cannot listen on udp:[::1]:{third}: another program is using that port" in result.err
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            with socket.socket(type=kind) as sock:
                sock.bind(("127.0.0.1", other))  # The addresses that could be bound are free again.
        stranger.close()
        reload(instance, several)
    for host in ("127.0.0.6", "[::1]"):
        assert page_at(host, other) == page_at(host, third) == PAGE
    assert_no_errors(instance)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "upgrades", [False, pytest.param(True, marks=pytest.mark.long("only adds an upgrade"))]
)
def test_change_between_overlapping_addresses(daemon: Make, config: str, upgrades: bool) -> None:
    instance = daemon(config).start()
    if upgrades:
        upgrade(instance, 2)  # The new workers' sockets are not the first of their group.
    with lossless_load(instance.port) as load:
        for host in ("0.0.0.0", "127.0.0.1", ""):
            with held_downloads(instance.port):
                reload(instance, config.replace('":{port}"', f'"{host}:{{port}}"'))
                load.wait_for_more()
            if host == "127.0.0.1":
                with pytest.raises(pycurl.error):
                    page_at("127.0.0.2", instance.port)
    assert_no_errors(instance)


def test_wildcard_does_not_serve_the_address_of_another_listener(daemon: Make, config: str) -> None:
    """The other listener may face another network, and keeps its TCP clients away from the wildcard."""
    other = '[listener.other]\naddress = "127.0.0.2:{port}"\nupstream = "app"\n'
    instance = daemon(config + other, workers=1).start()
    assert page_at("127.0.0.3", instance.port) == PAGE
    with pytest.raises(pycurl.error):
        page_at("127.0.0.2", instance.port)

    reload(instance, config)
    assert page_at("127.0.0.2", instance.port) == PAGE
    assert_no_errors(instance)


def test_connection_outlives_the_socket_that_received_its_handshake(daemon: Make, config: str) -> None:
    instance = daemon(config.replace('":{port}"', '"127.0.0.1:{port}"'), node='drain_timeout = "1s"').start()
    reload(instance, config)
    bound = f" 0100007F:{instance.port:04X} 00000000:0000 "
    with held_downloads(instance.port):
        until(lambda: bound not in Path("/proc/net/udp").read_text(), "the old sockets to be closed")
    assert_no_errors(instance)


@pytest.mark.parametrize(
    ("wildcard", "covered"),
    [
        (":443", ["0.0.0.0:443", "[::]:443", "10.0.0.1:443", "[::1]:443"]),
        ("0.0.0.0:443", ["10.0.0.1:443"]),
        ("[::]:443", ["[::1]:443"]),
        ("10.0.0.1:443", []),
    ],
)
def test_addresses_that_a_wildcard_covers(wildcard: str, covered: list[str]) -> None:
    addresses = [":443", "0.0.0.0:443", "[::]:443", "10.0.0.1:443", "[::1]:443", "10.0.0.1:8443"]
    assert [each for each in addresses if covers(wildcard, each)] == covered


def test_socket_activation(daemon: Make, config: str) -> None:
    instance = daemon(config.replace('":{port}"', '"127.0.0.1:{port}"'))
    with socket.create_server(("127.0.0.1", instance.port)) as tcp:
        activate(instance, [tcp])
        instance.ready()
        assert [fetch(instance.port)[1] for _ in range(4)] == [PAGE] * 4
    assert_no_errors(instance)


def test_small_receive_buffer_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        report_small_buffer("udp::443", sock)
    assert "only 64 KiB" in caplog.text
    assert "set net.core.rmem_max" in caplog.text
