"""Features behave the same over HTTP/3 as over HTTP/2. Most tests run with both, against one daemon."""

import contextlib
import gzip
import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import bcrypt
import grpc
import pycurl
import pytest
import trustme

from e2e.http3.test_http3 import HTTP3_ONLY, MIB, assert_no_errors, fetch
from e2e.http3.test_http3 import pytestmark as pytestmark  # noqa: PLC0414
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, free_ports, until
from harness.daemons.programs import lb
from harness.wire import proxy as wire
from harness.wire.cache import MediaScript, body_files
from http2.test_grpc import Echo

FILE = bytes(range(256)) * (MIB // 64)
MEDIA = MediaScript(2 * MIB)
TRUSTED_PROXY = "127.0.9.1"
CONFIG = """
[cache]
disk = "64MiB"
[access_log]
fields = ["default", "tls_version"]
[listener.web]
address = "127.0.0.1:{port}"
tls = { cert = "../tls.pem", key = "../tls.pem" }
http3 = true
limits = { header_count = 30, request_line_size = "1KiB" }
trusted_proxies_file = "../proxies.txt"
client_ip_header = "X-Visitor"
scheme_header = "X-Visitor-Scheme"
trusted_headers = ["X-Login", "Remote-User"]
error_pages = { 502 = "../down.html" }
[route]
rate = { path = "/rate", upstream = "app", plugins = [{ use = "rate_limit", rate = "1/h", burst = 2 }] }
gzip = { path = "/gzip", upstream = "app", plugins = [{ use = "compress", encodings = ["gzip"] }] }
cached = { path = "/cached/", upstream = "app", cache = true }
media = { path = "/media/", upstream = "media", cache = true }
small = { path = "/small", upstream = "app", body_max = "1KiB" }
files = { path = "/files/", files = "../www" }
dead = { path = "/dead", upstream = "dead" }
late = { path = "/late/", upstream = "late" }
grpc = { path = "/echo/", upstream = "grpc" }
announced = { path = "/announced", upstream = "announced" }
split = { path = "/split", upstream = { a = "50%", b = "50%" }, split_by = "client_ip" }
silent = { host = "127.0.0.1", path = "/silent", respond = { status = 444 } }
raw = { listener = "web", host = "raw.test", passthrough = true, upstream = "raw" }
rest = { upstream = "app" }
[route.guarded]
host = "127.0.0.1"
path = "/guarded"
upstream = "app"
plugins = [{ use = "ip_filter", allow = ["127.0.0.1"] }, { use = "basic_auth", users = { alice = "HASH" } }]
[route.headers]
path = "/headers"
upstream = "app"
[[route.headers.plugins]]
use = "headers"
request = { set = { X-Client = "{client}" } }
response = { set = { X-Added = "yes" } }
[route.sticky]
path = "/sticky"
upstream = "pair"
plugins = [{ use = "sticky", secret = "a secret that only the tests use" }]
[site.shop]
host = "shop.test"
upstream = "app"
tls = { cert = "../tls.pem", key = "../tls.pem" }
[upstream]
app = { backends = "ORIGIN" }
announced = { backends = "ANNOUNCED", proxy_protocol = "v1" }
media = { backends = "MEDIA" }
dead = { backends = "DEAD" }
raw = { backends = "DEAD" }
late = { backends = [], limits = { wait_for_backend = true, queue_timeout = "1m" } }
grpc = { backends = "GRPC", protocol = "h2" }
a = { backends = "FIRST" }
b = { backends = "SECOND" }
pair = { backends = ["FIRST", "SECOND"] }
"""


class Origin(BaseHTTPRequestHandler):
    """Responds with the request's headers as JSON. The path selects special behavior."""

    protocol_version = "HTTP/1.1"
    abandoned = threading.Event()

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.dumps({name.lower(): value for name, value in self.headers.items()}).encode().ljust(2000)
        head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nCache-Control: max-age=600\r\n"
        if self.path == "/hints":
            self.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n")
        if self.path in ("/trailers", "/cut", "/endless"):
            self.wfile.write(head + b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n")
            if self.path == "/trailers":
                self.wfile.write(b"0\r\nX-Sum: 7\r\n\r\n")
            elif self.path == "/endless":
                with contextlib.suppress(OSError):
                    self.rfile.read()
                self.abandoned.set()
            self.close_connection = self.path != "/trailers"
        else:
            self.wfile.write(head + b'Alt-Svc: h3=":1"\r\nContent-Length: %d\r\n\r\n' % len(body) + body)

    do_POST = do_GET  # noqa: N815

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        """Log nothing."""


class ProxyProtocolOrigin(Origin):
    """Responds with the PROXY protocol header."""

    def handle(self) -> None:
        line = self.rfile.readline()
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + line)


@pytest.fixture(scope="module")
def instance(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Daemon]:
    root = tmp_path_factory.mktemp("features")
    certificate = trustme.CA().issue_cert("127.0.0.1", "shop.test", "raw.test")
    certificate.private_key_and_cert_chain_pem.write_to_path(root / "tls.pem")
    (root / "proxies.txt").write_text(f"{TRUSTED_PROXY}\n")
    (root / "down.html").write_text("Sorry.")
    (root / "www/files").mkdir(parents=True)
    for directory in ("www", "www/files"):
        (root / directory / "big.bin").write_bytes(FILE)
    values = {"FIRST": farm[0].address, "SECOND": farm[1].address, "DEAD": f"127.0.0.1:{free_ports(1)[0]}"}
    with contextlib.ExitStack() as stack:
        for name, handler in (("ORIGIN", Origin), ("ANNOUNCED", ProxyProtocolOrigin)):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            values[name] = f"127.0.0.1:{server.server_port}"
        values["MEDIA"] = stack.enter_context(wire.Origin(MEDIA)).address
        rpc = grpc.server(stack.enter_context(ThreadPoolExecutor(2)), [Echo()])
        values["GRPC"] = f"127.0.0.1:{rpc.add_insecure_port('127.0.0.1:0')}"
        rpc.start()
        stack.callback(lambda: rpc.stop(None).wait())
        values["HASH"] = bcrypt.hashpw(b"secret", bcrypt.gensalt(4)).decode()
        config = CONFIG
        for name, value in values.items():
            config = config.replace(f'"{name}"', f'"{value}"')
        made = Daemon(root / "one", config, workers=1)
        stack.callback(made.end)
        yield made.start()
        assert_no_errors(made)


@dataclass
class Response:
    """`head` is in lower case, and includes interim responses and trailers."""

    status: int
    head: str
    body: bytes


@dataclass
class Client:
    """Sends each request on a new connection, with one HTTP version."""

    port: int
    version: int

    def __call__(self, path: str, *headers: str, **options: Any) -> Response:
        options["HTTP_VERSION"] = HTTP3_ONLY if self.version == 3 else pycurl.CURL_HTTP_VERSION_2_0
        head, body = fetch(self.port, path, HTTPHEADER=list(headers), **options)
        last = [line for line in head.splitlines() if line.startswith(b"http/")][-1].split()
        assert last[0] == b"http/%d" % self.version
        return Response(int(last[1]), head.decode(), body)

    def address(self, number: int) -> str:
        """Return a client address that the test's other HTTP version does not use."""
        return f"127.0.{self.version}.{number}"


@pytest.fixture(params=[2, 3], ids=["h2", "h3"])
def get(instance: Daemon, request: pytest.FixtureRequest) -> Client:
    return Client(instance.port, request.param)


def logged(instance: Daemon, client: str) -> dict[str, Any]:
    """Wait for the first access log line of a client."""

    def find() -> dict[str, Any] | None:
        lines = instance.out.read_text().split("\n")[:-1]
        return next((json.loads(line) for line in lines if f'"{client}"' in line), None)

    return until(find, "the access log line")


def test_forwarded_headers(get: Client) -> None:
    forged = ("X-Forwarded-For: 10.0.0.1", "X-Forwarded-Proto: http", "Cookie: a=1", "Cookie: b=2")
    response = get("/headers", *forged, INTERFACE=get.address(1))
    seen = json.loads(response.body)
    assert seen["x-forwarded-for"] == seen["x-client"] == get.address(1)
    assert (seen["x-forwarded-proto"], seen["host"]) == ("https", f"127.0.0.1:{get.port}")
    assert (seen["via"][:4], seen["cookie"]) == (f"{get.version}.0 ", "a=1; b=2")
    assert "x-added: yes" in response.head
    assert (response.head.count("alt-svc"), f'h3=":{get.port}"' in response.head) == (1, True)


def test_only_a_trusted_proxy_reports_the_client(get: Client) -> None:
    sent = ("X-Visitor: 203.0.113.5", "X-Visitor-Scheme: http", "X-Login: eve", "Remote-User: eve")
    forged = (
        "X-Forwarded-For: 10.0.0.1",
        "X-Forwarded-Host: a.test",
        "X-WebAuth-User: root",
        "X.Login: root",
    )
    names = ("x-real-ip", "x-forwarded-proto", "x-login", "remote-user")
    for peer, expected in (
        (TRUSTED_PROXY, ["203.0.113.5", "http", "eve", "eve"]),
        (get.address(90), [get.address(90), "https", None, None]),
    ):
        seen = json.loads(get("/", *sent, *forged, INTERFACE=peer).body)
        assert [seen.get(name) for name in names] == expected
        assert {"10.0.0.1", "a.test", "root"}.isdisjoint(seen.values())


def test_trusted_proxy_without_a_client_address(get: Client) -> None:
    assert json.loads(get("/", INTERFACE=TRUSTED_PROXY).body)["x-real-ip"] == "0.0.0.0"
    for values, status in ((["127.0.0.1"], 200), (["127.0.0.1", "203.0.113.5"], 403), ([], 403)):
        lines = [f"X-Visitor: {each}" for each in values]
        assert get("/guarded", *lines, USERPWD="alice:secret", INTERFACE=TRUSTED_PROXY).status == status


def test_proxy_protocol_to_a_backend(get: Client) -> None:
    words = get("/announced", INTERFACE=get.address(2)).body.decode().split()
    assert [*words[:4], words[5]] == ["PROXY", "TCP4", get.address(2), "127.0.0.1", str(get.port)]


def test_access_plugins(get: Client) -> None:
    assert [get("/guarded", USERPWD=f"alice:{each}").status for each in ("wrong", "secret")] == [401, 200]
    assert get("/guarded", USERPWD="alice:secret", INTERFACE="127.0.0.2").status == 403
    assert [get("/rate", INTERFACE=get.address(each)).status for each in (3, 3, 3, 4)] == [200, 200, 429, 200]


def test_compression(get: Client) -> None:
    assert json.loads(gzip.decompress(get("/gzip", "Accept-Encoding: gzip").body))["x-forwarded-proto"]


def test_versions_share_the_cache(instance: Daemon) -> None:
    two, three = Client(instance.port, 2), Client(instance.port, 3)
    for number, (first, second) in enumerate([(two, three), (three, two)]):
        assert first(f"/cached/{number}", "X-Order: 1").body == second(f"/cached/{number}", "X-Order: 2").body


def test_disk_cache(instance: Daemon, get: Client) -> None:
    path, content = f"/media/{get.version}", MEDIA.content
    assert get(path).body == content
    until(lambda: "; hit;" in get(path).head, "a hit")
    assert body_files(instance.data_dir / "cache")
    MEDIA.requests.clear()
    for headers, status, expected in [
        ((), 200, content),
        (("Range: bytes=5-9",), 206, content[5:10]),
        (("Range: bytes=-300000", 'If-Range: "1"'), 206, content[-300_000:]),
        (("Range: bytes=5-9", 'If-Range: "0"'), 200, content),
        ((f"Range: bytes={len(content)}-",), 416, b""),
    ]:
        response = get(path, *headers)
        assert (response.status, response.body) == (status, expected)
    assert not MEDIA.requests


def test_static_files(get: Client) -> None:
    whole = get("/files/big.bin")
    assert whole.body == FILE
    part = get("/files/big.bin", "Range: bytes=1000-1999999")
    assert (part.status, part.body) == (206, FILE[1000:2_000_000])
    assert f"content-length: {len(FILE)}" in get("/files/big.bin", NOBODY=1).head
    tag = whole.head.partition("etag: ")[2].split()[0]
    assert get("/files/big.bin", f"If-None-Match: {tag}").status == 304
    assert get("/files/absent").status == 404


def test_request_limits(get: Client) -> None:
    assert [get("/small", POSTFIELDS=b"a" * size).status for size in (1024, 1025, MIB)] == [200, 413, 413]
    unannounced = iter([b"a" * 1000, b"a" * 1000, b""])
    assert get("/small", POST=1, READFUNCTION=lambda _: next(unannounced)).status == 413
    assert get("/", *(f"X-{number}: 1" for number in range(40))).status == 431
    assert get("/" + "a" * 2000).status == 414


def test_interim_responses_and_trailers(get: Client) -> None:
    assert get("/hints").head.startswith(f"http/{get.version} 103 \r\nlink: </a.css>")
    head = get("/", "Expect: 100-continue", POSTFIELDS=b"body", EXPECT_100_TIMEOUT_MS=60_000).head
    assert (head.startswith(f"http/{get.version} 100"), f"http/{get.version} 200" in head) == (True, True)
    response = get("/trailers", "TE: trailers")
    assert (response.body, "x-sum: 7" in response.head) == (b"ok", True)


def test_grpc(get: Client) -> None:
    headers = ("Content-Type: application/grpc", "TE: trailers")
    message = b"\0\0\0\0\3" + b"500"
    response = get("/echo/One", *headers, POSTFIELDS=message)
    assert (response.body, "grpc-status: 0" in response.head) == (message, True)
    assert len(get("/echo/Out", *headers, POSTFIELDS=message).body) == 500 * 1005
    assert "grpc-status: 9" in get("/echo/Bad", *headers, POSTFIELDS=message).head


def test_failures_reach_the_client(get: Client) -> None:
    response = get("/dead")
    assert (response.status, response.body) == (502, b"Sorry.")
    for path in ("/cut", "/silent"):
        with pytest.raises(pycurl.error) as raised:
            get(path)
        assert raised.value.args[0] != pycurl.E_OPERATION_TIMEDOUT


def test_a_client_that_leaves_frees_the_backend(instance: Daemon, get: Client) -> None:
    Origin.abandoned.clear()
    with pytest.raises(pycurl.error):
        get("/endless", WRITEFUNCTION=lambda _: 0, INTERFACE=get.address(5))
    assert Origin.abandoned.wait(WAIT_TIMEOUT_S / 4)  # This is less than the idle timeout.
    assert logged(instance, get.address(5))["outcome"] == "client_closed"


def test_hosts_of_other_certificates_and_passthrough_routes(get: Client) -> None:
    assert [get("/", f"Host: {name}.test").status for name in ("shop", "raw")] == [200, 421]
    with pytest.raises(pycurl.error):
        get("/", URL="https://raw.test/", CONNECT_TO=[f"::127.0.0.1:{get.port}"], PROXY="")


def test_client_block(instance: Daemon, get: Client) -> None:
    assert lb(instance, "client", "block", get.address(6), "--for", "5m").status == 0
    until(lambda: get("/", INTERFACE=get.address(6)).status == 403, "the block")
    assert get("/").status == 200


def test_maintenance(instance: Daemon, get: Client) -> None:
    assert lb(instance, "maintenance", "on", "shop", "--exempt", get.address(7)).status == 0
    try:
        until(lambda: get("/", "Host: shop.test").status == 503, "maintenance mode")
        assert get("/", "Host: shop.test", INTERFACE=get.address(7)).status == 200
    finally:
        assert lb(instance, "maintenance", "off", "shop").status == 0


def test_waiting_for_a_backend(instance: Daemon, get: Client, farm: list[Backend]) -> None:
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(get, "/late/", POSTFIELDS=bytes(MIB))
        until(lambda: instance.admin("/v1/overview").json()["traffic"]["queue"], "the queued request")
        assert lb(instance, "backend", "add", "late", farm[0].address).status == 0
        assert waiting.result().body == b"a"
    assert lb(instance, "backend", "remove", "late", farm[0].address, "--force").status == 0


def test_a_client_keeps_its_backend_when_it_changes_the_version(instance: Daemon) -> None:
    two, three = Client(instance.port, 2), Client(instance.port, 3)
    sides = [[each("/split", INTERFACE=f"127.1.{n}.1").body for n in range(12)] for each in (two, three)]
    assert (sides[0], set(sides[0])) == (sides[1], {b"a", b"b"})
    share = pycurl.CurlShare()
    share.setopt(pycurl.SH_SHARE, pycurl.LOCK_DATA_COOKIE)
    assert len({each("/sticky", SHARE=share, COOKIEFILE="").body for each in (three, two) * 3}) == 1


def test_access_log_and_explain(instance: Daemon, get: Client) -> None:
    get("/?a=1", INTERFACE=get.address(8), POSTFIELDS=bytes(5000))
    line = logged(instance, get.address(8))
    assert (line["proto"], line["scheme"], line["outcome"]) == (f"HTTP/{get.version}", "https", "ok")
    assert line["tls_version"] == "TLSv1.3"
    assert (5000 <= line["bytes_in"] < 6000, 2000 < line["bytes_out"] < 3000) == (True, True)
    assert f"HTTP/{get.version}" in lb(instance, "explain", line["id"]).out


def test_metrics_and_overview_show_the_share(instance: Daemon) -> None:
    def counts() -> list[float]:
        instance.tick()
        lines = instance.admin("/metrics").text.splitlines()
        names = ("lb_requests_total", "lb_http3_streams_total", "lb_http2_streams_total")
        return [sum(float(line.split()[-1]) for line in lines if line.startswith(name)) for name in names]

    before, get = counts(), Client(instance.port, 3)
    for _ in range(3):
        get("/")
    assert [now - then for now, then in zip(counts(), before, strict=True)] == [3, 3, 0]

    def is_shown() -> bool:
        get("/")
        overview = instance.admin("/v1/overview").json()
        return bool(overview["traffic"]["http3"] and overview["listeners"][0]["http3"])

    until(is_shown, "the rate of HTTP/3 requests")
    until(lambda: not instance.admin("/v1/overview").json()["traffic"]["connections"], "closed connections")
