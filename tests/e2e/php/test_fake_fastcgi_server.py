"""What a FastCGI backend receives, and what clients get if its response is malformed or cut short."""

import http.client
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S, Daemon, until
from harness.wire.fastcgi import END, STDERR, STDOUT, ScriptRequest, read_request, record, stdout
from harness.wire.proxy import Connection, Origin
from lb.proxy.backends.fastcgi_error_log import MESSAGES_MAX
from lb.proxy.bodies.buffer_store import FILES_MAX, WITHOUT_FILE_BYTES_MAX

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
limits.header_size = "128KiB"
[upstream_defaults]
protocol = "fastcgi"
outlier.errors = 0
retries.non_idempotent = true  # FastCGI upstreams do not inherit this.
[site.app]
host = "*"
tls = false
backends = "BACKEND"
fastcgi = { root = "/srv/app", env.APP_KEY = "key" }
cache = true
route.small = { path = "/small/", backends = "BACKEND", fastcgi.root = "/", buffer.disk = "128KiB" }
route.late = { path = "/late/", response_timeout = "200ms" }
route.env = { path = "/env/", backends = "BACKEND", fastcgi = { root = "/", env.SCRIPT_NAME = "/own" } }
route.noisy = { path = "/noisy/", backends = "BACKEND", fastcgi.root = "/" }
route.http = { path = "/http/", backends = "OTHER", fastcgi.root = "/" }
"""
CACHEABLE = b"Cache-Control: max-age=600\r\n"
OK = stdout(b"\r\nok") + END
RESPONSES = {
    b"nothing": b"",
    b"garbage": b"\xff" * 20,
    b"half-record": stdout(CACHEABLE + b"\r\nbody")[:-1],
    b"no-headers": stdout(CACHEABLE) + END,
    b"interim": stdout(b"Status: 103\r\n\r\n") + END,
    b"no-end": stdout(CACHEABLE + b"\r\nbody"),
    b"empty-record-only": stdout(CACHEABLE + b"\r\nbody") + record(STDOUT),
    b"garbage-in-body": stdout(CACHEABLE + b"\r\n" + bytes(300_000)) + b"\xff" * 20,
    b"short": stdout(CACHEABLE + b"Content-Length: 9\r\n\r\nbody") + END,
    b"short-and-large": stdout(CACHEABLE + b"Content-Length: 300001\r\n\r\n" + bytes(300_000)) + END,
}
BROKEN = [name.decode() for name in RESPONSES]
RESPONSES[b"cacheable"] = stdout(CACHEABLE + b"\r\n" + bytes(300_000)) + END
RESPONSES[b"errors"] = record(STDERR, b"first\nforged line") + OK


@dataclass
class Application:
    """Responds as the query says. For `late`, it reads nothing until `may_read` is set."""

    requests: list[ScriptRequest] = field(default_factory=list)
    may_read: threading.Event = field(default_factory=threading.Event)

    def __call__(self, connection: Connection, _: int) -> None:
        if b"/late/" in connection.sock.recv(4096, socket.MSG_PEEK):
            self.may_read.wait(WAIT_TIMEOUT_S)
        with connection.sock.makefile("rb") as stream:
            request = read_request(stream.read)
        if request.variables:
            self.requests.append(request)
            connection.send(RESPONSES.get(request.variables[b"QUERY_STRING"], OK))


def http_server(connection: Connection, _: int) -> None:
    connection.sock.recv(65536)
    connection.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Daemon, Application]]:
    application = Application()
    with Origin(application) as origin, Origin(http_server) as other:
        config = CONFIG.replace("BACKEND", origin.address).replace("OTHER", other.address)
        made = Daemon(tmp_path_factory.mktemp("fastcgi"), config, workers=1)
        try:
            yield made.start(), application
        finally:
            made.end()


@pytest.fixture
def site(running: tuple[Daemon, Application]) -> Daemon:
    return running[0]


@pytest.fixture
def application(running: tuple[Daemon, Application]) -> Application:
    running[1].requests.clear()
    return running[1]


def send_raw(site: Daemon, request: bytes, source: str = "127.0.0.1") -> int:
    with socket.create_connection(("127.0.0.1", site.port), WAIT_TIMEOUT_S, (source, 0)) as sock:
        sock.sendall(request)
        with http.client.HTTPResponse(sock) as response:
            response.begin()
            return response.status


@pytest.mark.core
def test_the_backend_gets_the_variables_of_the_request(site: Daemon, application: Application) -> None:
    fields = {"Host": "a.example:81", "Proxy": "evil", "Upgrade": "websocket", "Connection": "Upgrade"}

    assert site.ask("/index.php/a%20b?c=%26", fields=fields).text == "ok"

    found = {name.decode(): value.decode() for name, value in application.requests[0].variables.items()}
    expected = {
        "SCRIPT_FILENAME": "/srv/app/index.php",
        "PATH_INFO": "/a b",
        "REQUEST_URI": "/index.php/a%20b?c=%26",
        "HTTP_HOST": "a.example:81",
        "REMOTE_ADDR": "127.0.0.1",
        "SERVER_ADDR": "127.0.0.1",
        "APP_KEY": "key",
        **dict.fromkeys(("HTTP_PROXY", "HTTP_UPGRADE", "HTTPS", "REMOTE_USER", "CONTENT_LENGTH")),
    }
    assert {name: found.get(name) for name in expected} == expected
    assert int(found["REMOTE_PORT"]) > 0


def test_requests_with_the_same_headers_get_their_own_variables(
    site: Daemon, application: Application
) -> None:
    targets, ports = ["/?1", "/?2", "/env/", "/?3"] * 2, []
    for _ in range(2):
        with closing(http.client.HTTPConnection("127.0.0.1", site.port, timeout=WAIT_TIMEOUT_S)) as client:
            for target in targets:
                client.request("GET", target, headers={"X-Request-Id": "forged"})
                assert client.getresponse().read() == b"ok"
                ports.append(str(client.sock.getsockname()[1]))

    def values(name: bytes) -> list[str]:
        return [request.variables.get(name, b"").decode() for request in application.requests]

    assert values(b"REQUEST_URI") == targets * 2
    assert values(b"REMOTE_PORT") == ports
    assert values(b"APP_KEY") == ["key", "key", "", "key"] * 4
    assert values(b"SCRIPT_NAME") == ["/index.php", "/index.php", "/own", "/index.php"] * 4
    assert len(set(values(b"HTTP_X_REQUEST_ID")) - {"forged"}) == len(ports)


@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_response_never_looks_complete_and_is_not_cached(
    site: Daemon, application: Application, name: str
) -> None:
    for _ in range(2):
        application.requests.clear()
        try:
            status = site.ask(f"/?{name}").status
        except http.client.IncompleteRead, ConnectionError:
            status = 502

        assert status == 502
        assert application.requests


def test_a_complete_response_is_cached(site: Daemon, application: Application) -> None:
    assert [len(site.ask("/?cacheable").text) for _ in range(2)] == [300_000] * 2
    assert len(application.requests) == 1


def test_a_post_is_not_repeated(site: Daemon, application: Application) -> None:
    assert site.ask("/?nothing", "POST", body={"a": 1}).status == 502
    assert len(application.requests) == 1


def test_a_chunked_body_with_trailers_arrives_whole_with_its_length(
    site: Daemon, application: Application
) -> None:
    head = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTrailer: A\r\n\r\n"

    assert send_raw(site, head + (b"10000\r\n" + bytes(65536) + b"\r\n") * 20 + b"0\r\nA: b\r\n\r\n") == 200

    [request] = application.requests
    assert (request.variables[b"CONTENT_LENGTH"], request.body) == (b"1310720", bytes(1310720))
    assert not {b"HTTP_A", b"HTTP_TRAILER", b"HTTP_TRANSFER_ENCODING"} & request.variables.keys()


@pytest.mark.parametrize(
    ("rest", "status"),
    [
        pytest.param(b"Content-Length: 1000000\r\n\r\n", 413, id="announced"),
        pytest.param(b"Transfer-Encoding: chunked\r\n\r\n100000\r\n" + bytes(200_000), 413, id="chunked"),
        pytest.param(b"A: " + b"b" * 70_000 + b"\r\n\r\n", 431, id="header"),
    ],
)
def test_a_request_that_does_not_fit_never_reaches_the_backend(
    site: Daemon, application: Application, rest: bytes, status: int
) -> None:
    assert send_raw(site, b"POST /small/ HTTP/1.1\r\nHost: a\r\n" + rest) == status
    assert not application.requests


def test_stalled_uploads_of_one_client_do_not_block_another(site: Daemon) -> None:
    head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 500000\r\n\r\n"
    with ExitStack() as stack:
        for _ in range(FILES_MAX + 2):
            stalled = stack.enter_context(socket.create_connection(("127.0.0.1", site.port), WAIT_TIMEOUT_S))
            stalled.sendall(head + bytes(100_000))
        site.tick()

        assert send_raw(site, head + bytes(500_000)) == 200
        size = WITHOUT_FILE_BYTES_MAX * 3 // 2
        large = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + bytes(size)
        assert send_raw(site, large, "127.0.0.2") == 200


def test_clients_that_hold_all_buffer_files_cannot_make_a_script_wait(daemon: Make) -> None:
    unread, wanted = 600_000, 2 * WITHOUT_FILE_BYTES_MAX
    finished: list[int] = []

    def run_script(connection: Connection, _: int) -> None:
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        with connection.sock.makefile("rb") as stream:
            size = int(read_request(stream.read).variables[b"QUERY_STRING"])
        connection.send(stdout(b"\r\n" + bytes(size)) + END)
        finished.append(size)

    def request(source: str, size: int) -> socket.socket:
        sock, count = stack.enter_context(socket.socket()), len(finished)
        sock.settimeout(WAIT_TIMEOUT_S)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # This keeps the send buffer small.
        sock.bind((source, 0))
        sock.connect(("127.0.0.1", instance.port))
        sock.sendall(b"GET /?%d HTTP/1.1\r\nHost: a\r\n\r\n" % size)
        until(lambda: len(finished) > count, "the script has finished")
        return sock

    with Origin(run_script) as origin, ExitStack() as stack:
        config = CONFIG.partition("cache = true")[0].replace("BACKEND", origin.address)
        instance = daemon(config + 'buffer.response = "1KiB"\n', workers=1).start()
        for number in range(FILES_MAX + 16):
            request(f"127.0.1.{1 + number // 4}", unread)

        with http.client.HTTPResponse(request("127.0.2.1", wanted)) as response:
            response.begin()
            assert len(response.read()) == wanted


def test_a_queued_script_gets_its_whole_body_after_the_timeout(
    site: Daemon, application: Application
) -> None:
    size = 16 * 1024**2  # This is more than the sockets can hold.

    assert (
        send_raw(site, b"POST /late/ HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))
        == 504
    )
    application.may_read.set()

    until(lambda: application.requests, "the script has read the request")
    assert [(len(each.body), each.is_complete) for each in application.requests] == [(size, True)]


def test_error_output_is_logged_with_the_request_id_and_a_rate_limit(
    site: Daemon, application: Application
) -> None:
    for _ in range(4 * MESSAGES_MAX):
        assert site.ask("/noisy/?errors").text == "ok"

    request_id = application.requests[0].variables[b"HTTP_X_REQUEST_ID"].decode()
    until(lambda: f"request {request_id}: first" in site.log(), "the error is logged")
    assert "\nforged" not in site.log()
    assert site.log().count("forged line") < 4 * MESSAGES_MAX


def test_fastcgi_to_an_http_port_names_the_fix(site: Daemon) -> None:
    response = site.ask("/http/")

    assert response.status == 502
    assert "the backend uses HTTP: remove protocol" in response.text


@pytest.mark.needs("root")
def test_log_and_health_check_explain_a_socket_that_accord_may_not_open(daemon: Make, tmp_path: Path) -> None:
    backend = f'backends = "unix:{tmp_path}/s", fastcgi.root = "/"'
    one = daemon(
        '[listener.web]\naddress = "127.0.0.1:{port}"\n[upstream_defaults]\nprotocol = "fastcgi"\n[site]\n'
        f'app = {{ host = "*", tls = false, {backend} }}\n'
        f'checked = {{ host = "a.example", tls = false, health.path = "/ping", {backend} }}\n'
    )
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(f"{tmp_path}/s")
    (tmp_path / "s").chmod(0)
    one.launch(within=("setpriv", "--inh-caps=-dac_override", "--bounding-set=-dac_override"))
    one.ready()
    advice = "`usermod -aG www-data lb`"

    assert one.ask("/index.php").status == 502
    until(lambda: any(advice in line and "checked" not in line for line in one.log().splitlines()), "the log")
    until(lambda: advice in one.admin("/v1/upstreams/checked").text, "the health check's reason")
