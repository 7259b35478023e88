"""The recipes for model servers and for Vault send each request to the right one of three mock servers."""

import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from e2e.recipes.guide import certificate_file, config_with_servers
from harness.daemons.daemon import WAIT_TIMEOUT_S, HttpResponse, until
from harness.wire.tls import trusting_context

ACTIVE, STANDBY, SEALED = 200, 429, 503  # The default statuses in Vault's documentation of /v1/sys/health.


class Handler(BaseHTTPRequestHandler):
    """Responds with the server's address, and to its health check with the server's status."""

    def do_GET(self):
        self.send_response(self.server.status if self.path == self.server.health_path else 200)
        self.send_header("Content-Length", str(len(self.server.address)))
        self.end_headers()
        self.wfile.write(self.server.address.encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        """Suppress request logging."""


class Server(ThreadingHTTPServer):
    def __init__(self, health_path, status, pem):
        super().__init__(("127.0.0.1", 0), Handler)
        self.health_path, self.status = health_path, status
        self.address = f"127.0.0.1:{self.server_port}"
        if pem:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(pem)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)


@pytest.fixture
def start_server():
    with ExitStack() as stack:

        def start(health_path, status=200, pem=None):
            server = stack.enter_context(Server(health_path, status, pem))
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            return server

        yield start


def post(one, host, path, headers):
    with closing(HTTPConnection(host)) as client:
        plain = socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S)
        client.sock = trusting_context().wrap_socket(plain, server_hostname=host)
        client.request("POST", path, headers=headers)
        return HttpResponse(client.getresponse())


def upstream_of(one):
    [upstream] = one.admin("/v1/overview").json()["upstreams"]
    return upstream


def wait_for_healthy(one, servers):
    """Wait until exactly these servers are healthy, and the workers know it."""

    def healthy():
        return {
            each["address"].removeprefix("https://")
            for each in upstream_of(one)["backends"]
            if each["health"] == "healthy"
        }

    until(lambda: healthy() == {each.address for each in servers}, "the health checks have run")
    one.tick()


def test_a_conversation_stays_on_one_model_server(daemon, start_server, tmp_path):
    servers = [start_server("/health") for _ in range(3)]
    config = config_with_servers("site.models", tmp_path, [each.address for each in servers])
    one = daemon(config.replace('"/health"', '"/health", interval = "100ms"')).start()

    def servers_by_conversation():
        return [
            post(one, "models.example.com", "/v1/chat/completions", {"X-Session-Id": f"chat-{number}"}).text
            for number in range(50)
        ]

    wait_for_healthy(one, servers)
    first = servers_by_conversation()
    assert set(first) == {each.address for each in servers}
    assert servers_by_conversation() == first
    assert post(one, "models.example.com", "/pause", {}).status == 404

    servers[0].status = 503
    wait_for_healthy(one, servers[1:])
    moved = [old != new for old, new in zip(first, servers_by_conversation(), strict=True)]
    assert moved == [each == servers[0].address for each in first]


@pytest.mark.heavy
@pytest.mark.parametrize(("table", "alarms"), [("listener.vault", set()), ("site.vault", {"backend-down"})])
def test_only_the_active_vault_server_gets_requests(daemon, start_server, tmp_path, table, alarms):
    pem = certificate_file(tmp_path)
    servers = [start_server("/v1/sys/health", status, pem) for status in (SEALED, ACTIVE, STANDBY)]
    _, first, second = servers
    one = daemon(config_with_servers(table, tmp_path, [each.address for each in servers])).start()

    def chosen():
        return post(one, "vault.example.com", "/v1/auth/token/renew-self", {}).text

    def raised():
        return {each["alarm"] for each in one.admin("/v1/status").json()["alarms"]}

    wait_for_healthy(one, [first])
    assert {chosen() for _ in range(10)} == {first.address}
    until(lambda: raised() & {"backend-down"} == alarms, "the standbys have the documented alarms")

    first.status = STANDBY
    wait_for_healthy(one, [])
    with ThreadPoolExecutor(1) as client:
        during_election = client.submit(chosen)
        until(lambda: upstream_of(one)["queue"], "the request waits")
        second.status = ACTIVE
        assert during_election.result() == second.address
