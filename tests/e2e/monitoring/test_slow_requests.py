"""`lb slow`, `lb tail` and the phases in `lb explain`, with real instances."""

import contextlib
import json
import re
import signal
import socket
import socketserver
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import MakeGroup, Shared, config_of
from e2e.http.test_plugins import write_plugin
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, until
from harness.daemons.fork_server import fork_server
from harness.daemons.programs import lb
from lb.ipc.worker_reports import TAIL_REQUESTS_MAX
from lb.proxy.serving.request_reports import FIELD_BYTES_MAX

DELAY_S = 0.4
EVENT_STREAM = b"Content-Type: text/event-stream\r\n"
GUIDE = Path(__file__).parents[3] / "docs/guides/troubleshooting.md"
PLUGIN = f"""
import asyncio

from lb.plugin import Plugin


class Lookup(Plugin[None]):
    name = "lookup"

    async def on_request(self, req):
        await asyncio.sleep({DELAY_S})
"""
FIVE_ROUTES = """
[plugins]
dirs = ["plugins"]
[listener.web]
address = "127.0.0.1:{{port}}"
[route]
report = {{ path = "/report", upstream = "app" }}
login = {{ path = "/login", upstream = "app", plugins = ["lookup"] }}
shop = {{ path = "/shop", upstream = "shop" }}
images = {{ path = "/images", upstream = "images" }}
checkout = {{ path = "/checkout", upstream = "checkout" }}
[upstream]
app = {{ backends = ["{fast}"] }}
shop = {{ backends = ["{fast}", "{distant}", "{slow}"], balance = "round_robin" }}
images = {{ backends = ["{distant}"] }}
checkout = {{ backends = ["{slow}"], limits = {{ requests_per_backend = 1, queue = 3 }} }}
"""


def take_time(seconds: float) -> None:
    """Pace a slow client or backend. The delay is the test's input, and no wait for a result."""
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        time.sleep(left)


class SlowBackend(Backend):
    """A backend that delays its response to `/report`, and the body of `/download` and `/events`."""

    delay_s = 0.0  # Delays every response.
    distant_port = 0  # Delays all requests through the instance with this port, like a slow network.

    def answer(self, handler: socketserver.StreamRequestHandler) -> bool:
        head = b""
        while (line := handler.rfile.readline()) not in (b"\r\n", b""):
            head += line
        if not head:
            return False
        method, path = head.split()[:2]
        handler.rfile.read(method == b"POST")
        is_distant = b":%d\r\n" % self.distant_port in head
        take_time(DELAY_S if is_distant or path.startswith(b"/report") else self.delay_s)
        fields = EVENT_STREAM if path == b"/events" else b""
        response = b"HTTP/1.1 200 OK\r\n%bContent-Length: 2\r\n\r\nok" % fields
        if path in (b"/download", b"/events"):
            handler.wfile.write(response[:-1])
            take_time(DELAY_S)
            response = response[-1:]
        handler.wfile.write(response)
        return True


@pytest.fixture
def backend() -> Iterator[SlowBackend]:
    with contextlib.closing(SlowBackend("slow")) as made:
        yield made


@contextlib.contextmanager
def following(daemon: Daemon, output: Path, *options: str) -> Iterator[Callable[[str], str]]:
    """Run `lb tail`. The result waits until a text has been printed, and returns all output."""

    def printed(text: str) -> str:
        until(lambda: text in output.read_text(), lambda: f"{text} in {output.read_text()}")
        return output.read_text()

    with output.open("a") as file:
        environ = {"LB_CONFIG": str(daemon.path)}
        command = fork_server().start(["tail", *options], daemon.directory, environ, *[file.fileno()] * 2)
        try:
            printed("following requests")
            yield printed
        finally:
            command.send_signal(signal.SIGINT)
            assert command.wait(WAIT_TIMEOUT_S) == 0


def slow_request(daemon: Daemon, path: str) -> Any:
    requests = daemon.admin("/v1/requests?select=slow&instance=*").json()["requests"]
    return next((each for each in requests if each["path"] == path), None)


@pytest.mark.parametrize(
    ("first", "rest", "phase"),
    [
        (b"GET /report HTTP/1.1\r\nHost: a\r\n\r\n", b"", "backend"),
        (b"GET /download HTTP/1.1\r\nHost: a\r\n\r\n", b"", "sending"),
        (b"GET /headers HTTP/1.1\r\n", b"Host: a\r\n\r\n", "client"),
        (b"POST /upload HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n", b"x", "client"),
    ],
    ids=["backend", "download", "headers", "upload"],
)
def test_delay_is_attributed_to_its_phase(
    shared: Shared, backend: SlowBackend, first: bytes, rest: bytes, phase: str
) -> None:
    one = shared('[access_log]\noutput = "off"\n' + config_of([backend]))
    with socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client:
        client.sendall(first)
        if rest:
            take_time(DELAY_S)
            client.sendall(rest)
        request = until(lambda: slow_request(one, first.split()[1].decode()), "the slow request")

    timing = one.admin(f"/v1/requests/{request['id']}").json()["timing"]

    assert timing.pop("slowest_plugin") is None
    assert max(timing, key=timing.get) == f"{phase}_ms", timing
    assert sum(timing.values()) == pytest.approx(request["duration_ms"], abs=0.01)


def test_event_stream_is_not_slow(shared: Shared, backend: SlowBackend) -> None:
    one = shared(config_of([backend]))

    assert one.ask("/events").text == one.ask("/report/after-events").text == "ok"

    until(lambda: slow_request(one, "/report/after-events"), "the slow request")
    assert "/events" not in lb(one, "slow").out


@pytest.mark.parametrize(
    "query",
    [
        "status=5x",
        "client=host",
        "duration_min=soon",
        "select=all",
        "select=tail",
        "follower=x",
        "instance=z",
    ],
)
def test_invalid_filter_is_rejected(shared: Shared, backend: SlowBackend, query: str) -> None:
    response = shared(config_of([backend])).admin(f"/v1/requests?{query}")

    assert response.status == (404 if query == "instance=z" else 400)


def test_unknown_route_or_site_is_reported(shared: Shared, backend: SlowBackend, tmp_path: Path) -> None:
    one = shared(config_of([backend]) + '[route.ping]\npath = "/ping"\nrespond = { status = 204 }\n')

    with following(one, tmp_path / "tail", "--route", "pings") as printed:
        assert 'did you mean "ping"?' in printed('warning: this instance has no route "pings"')
    assert 'has no site "ping"' in lb(one, "slow", "--site", "ping").err
    assert "warning" not in lb(one, "slow", "--route", "ping").err


def test_tail_reports_every_line_that_it_drops(shared: Shared, backend: SlowBackend, tmp_path: Path) -> None:
    one = shared(config_of([backend]) + '[route.ping]\npath = "/ping"\nrespond = { status = 204 }\n')
    count = 4 * TAIL_REQUESTS_MAX
    with (
        following(one, tmp_path / "tail", "--output=json", "--route", "ping") as printed,
        socket.create_connection(("127.0.0.1", one.port), WAIT_TIMEOUT_S) as client,
    ):
        client.sendall(b"GET /ping HTTP/1.1\r\nHost: a\r\n\r\n" * (count - 1))
        client.sendall(b"GET /ping/last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        while client.recv(65_536):
            pass

        def accounted_for() -> bool:
            lines = printed("/ping").splitlines()[1:]
            dropped = sum(int(line.split()[1]) for line in lines if line.startswith("dropped"))
            return dropped + len([json.loads(line) for line in lines if line.startswith("{")]) == count

        until(accounted_for, "each request is printed or counted")


def test_tail_follows_all_members_and_names_a_missing_one(
    group: MakeGroup, backend: SlowBackend, tmp_path: Path
) -> None:
    cluster = group(config_of([backend])).start()
    with following(cluster["a"], tmp_path / "tail", "--status", "2xx,400") as printed:
        assert cluster["b"].ask("/from-b").status == 200
        with socket.create_connection(("127.0.0.1", cluster["c"].port), WAIT_TIMEOUT_S) as client:
            client.sendall("GET /\u009b2J\u202e HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            printed("  c  127.0.0.1  ")
        printed("/from-b")
        cluster["c"].stop()
        output = printed("the requests of instance c are missing")

    assert all(line.isprintable() for line in output.split("\n"))
    assert "dropped" not in output
    assert cluster["b"].ask("/report").status == 200
    assert "/report" in lb(cluster["a"], "slow", "--instance", "b").out
    assert "/report" not in lb(cluster["a"], "slow", "--instance", "a").out


def send(cluster: Cluster, path: str, count: int) -> None:
    """Send `count` concurrent requests to each instance."""
    with ThreadPoolExecutor(3 * count) as pool:
        statuses = set(pool.map(lambda each: each.ask(path).status, [*cluster] * count))
    assert statuses <= {200, 503}


def test_guide_finds_five_causes_of_slowness(group: MakeGroup, request: pytest.FixtureRequest) -> None:
    section = GUIDE.read_text().partition("## The site is slow")[2].partition("\n## ")[0]
    assert re.findall(r"^\d\. `lb (.*?)`", section, re.MULTILINE) == ["status", "slow", "explain ID"]
    fast, distant, slow = backends = [SlowBackend(name) for name in ("fast", "distant", "slow")]
    for each in backends:
        request.addfinalizer(each.close)
    cluster = group(FIVE_ROUTES.format(fast=fast.address, distant=distant.address, slow=slow.address))
    for instance in cluster:
        write_plugin(instance, "lookup", PLUGIN)
    cluster.start()

    def find(path: str, count: int, command: str, pattern: str) -> re.Match[str]:
        """Send traffic until a command on instance a prints `pattern`."""
        outputs = []

        def search() -> re.Match[str] | None:
            send(cluster, path, count)
            outputs.append(lb(cluster["a"], command).out)
            return re.search(pattern, outputs[-1], re.MULTILINE)

        return until(search, lambda: f"{pattern} in:\n{outputs[-1]}")

    find("/report/2026", 6, "slow", r"^PATH .*\n/report/\* +report ")

    row = find("/login", 4, "slow", r" [bc] .* plugins \(lookup\) .*/login +(\w+)$")
    assert re.search(r" \d{3,}\.\d ms  plugins \(lookup\)", lb(cluster["a"], "explain", row[1]).out)

    slow.delay_s = DELAY_S
    find("/shop", 9, "status", rf"shop: .*\n +{slow.address} .*median response time")

    find("/checkout", 6, "status", "upstream checkout: its queue is full")
    assert re.search(r" queue .*/checkout", lb(cluster["a"], "slow").out)

    distant.distant_port = cluster["c"].port
    find("/images", 6, "status", "instance c is slow")
    assert re.search(r" c .* backend .*/images ", lb(cluster["a"], "slow").out)


def failure_of(daemon: Daemon, line: bytes) -> Any:
    """Send a request line that is rejected, and return its entry in the list of failed requests."""

    def failures() -> list[Any]:
        return list(daemon.admin("/v1/requests").json()["requests"])

    known = {each["id"] for each in failures()}
    with socket.create_connection(("127.0.0.1", daemon.port), WAIT_TIMEOUT_S) as client:
        client.sendall(line + b" HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        return until(lambda: [each for each in failures() if each["id"] not in known], "the failure")[0]


@pytest.mark.parametrize(
    ("line", "path"),
    [
        (b"GET http://me:hunter2@a/x@y", "http://***@a/x@y"),
        (b"GET ftp://me:hun@ter2@a/", "ftp://***@a/"),
        (b"GET http://me:" + b"hunter2" * 99 + b"@a/#", "http://***@a/#"),
        (b"CONNECT me:hunter2@a:443", "***@a:443"),
        (b"GET /@me#", "/@me#"),
    ],
    ids=["http", "ftp", "long", "connect", "path"],
)
def test_password_in_a_target_is_masked(shared: Shared, backend: SlowBackend, line: bytes, path: str) -> None:
    assert failure_of(shared(config_of([backend])), line)["path"] == path


def test_escapes_do_not_inflate_a_list(shared: Shared, backend: SlowBackend) -> None:
    request = failure_of(shared(config_of([backend])), b"GET /" + b"\x01" * 200)

    assert request["path"].startswith("/\x01")
    assert len(json.dumps(request["path"])) <= FIELD_BYTES_MAX + len('""')
