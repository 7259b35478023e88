"""Basic load balancing to two nginx servers and Python's file server, with curl and wrk."""

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.daemons.daemon import Daemon, Load, ask, free_ports, under_load, until
from harness.daemons.programs import Reply, Server, curl, file_server, lb, nginx, pressed, refuses, serving

TEXT = b"".join(b"%06d what a file is made of\n" % number for number in range(4000))
MOVIE_BYTES = 20 * 1024 * 1024
CONFIG = """
[listener.web]
address = "127.0.0.1:{{port}}"
upstream = "web"

[route.python]
path = "/python/"
upstream = "python"

[upstream.web]
backends = ["{a}", "{b}"]
health = {{ path = "/healthz", interval = "100ms", timeout = "1s", rise = 1, fall = 2 }}

[upstream.python]
backends = ["{python}"]
"""


class Job:
    """The daemon and its backends."""

    def __init__(self, workdir: Path) -> None:
        self.directory = workdir
        self.a, self.b = (nginx(workdir / name, name) for name in "ab")
        self.python = file_server(workdir / "python")
        self.movie = random.Random(3).randbytes(MOVIE_BYTES)
        for server in (self.a, self.b):
            (server.directory / "files" / "text.txt").write_bytes(TEXT)
        (self.a.directory / "files" / "movie").write_bytes(self.movie)
        (self.b.directory / "files" / "movie").write_bytes(self.movie)
        within = self.python.directory / "python"
        within.mkdir(exist_ok=True)
        (within / "text.txt").write_bytes(TEXT)
        self.daemon = Daemon(workdir / "daemon", self.config())

    def config(self, more: str = "") -> str:
        """Return the config with extra lines appended."""
        addresses = {"a": self.a.address, "b": self.b.address, "python": self.python.address}
        return CONFIG.format(**addresses) + more

    def curl(self, path: str, *words: str, stdin: bytes | None = None) -> Reply:
        """Send a request through the daemon with curl."""
        url = f"http://127.0.0.1:{self.daemon.port}{path}"
        return curl(self.directory, *words, url, stdin=stdin)

    def shown(self, server: Server, upstream: str = "web") -> dict[str, Any]:
        """Return the admin API's view of a backend."""
        path = f"/v1/upstreams/{upstream}/backends/{server.address}"
        return dict(self.daemon.admin(path).json())


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    """One long-running daemon shared by all tests here."""
    job = Job(tmp_path_factory.mktemp("job"))
    with contextlib.ExitStack() as stack:
        stack.enter_context(serving(job.a, job.b, job.python))
        stack.callback(job.daemon.end)
        job.daemon.start()
        yield job


# --- curl ---------------------------------------------------------------------------------------


def test_many_requests_over_one_connection(job: Job) -> None:
    reply = job.curl("/page[1-8]")
    assert (reply.status, reply.connects) == (200, 1)
    assert {job.curl("/").text for _ in range(8)} == {"a", "b"}


def test_http_1_0_client(job: Job) -> None:
    plain = job.curl("/files/text.txt", "-0")
    assert (plain.status, plain.body) == (200, TEXT)
    # The compressed length is unknown in advance, and this client does not support chunking.
    squeezed = job.curl("/files/text.txt", "-0", "--compressed")
    assert squeezed.body == TEXT
    assert "transfer-encoding" not in squeezed.headers


@pytest.mark.parametrize("path", ["/files/text.txt", "/python/text.txt"])
def test_head_returns_a_length_and_no_body(job: Job, path: str) -> None:
    reply = job.curl(path, "--head")
    assert (reply.status, reply.headers["content-length"]) == (200, str(len(TEXT)))
    again = job.curl(path.replace(".txt", ".[t-u]xt"), "--head")
    assert (again.status, again.connects) == (404, 1)


def test_an_upload(job: Job) -> None:
    upload = job.directory / "upload"
    upload.write_bytes(job.movie[: 3 * 1024 * 1024])
    reply = job.curl("/sink", "-H", "Expect:", "--data-binary", f"@{upload}")
    assert reply.status == 200
    assert reply.text.split()[1:] == [str(3 * 1024 * 1024), "http"]


def test_an_upload_of_unknown_length_arrives_as_it_was_sent(job: Job) -> None:
    sent = job.movie[: 5 * 1024 * 1024 + 1]
    for number in range(2):  # One upload per nginx, since requests alternate between them.
        path = f"/files/taken-{number}"
        reply = job.curl(path, "-H", "Expect:", "-T", "-", stdin=sent)
        assert reply.status == 201
    taken = [
        found.read_bytes()
        for server in (job.a, job.b)
        for found in (server.directory / "files").glob("taken-*")
    ]
    assert len(taken) == 2
    assert all(each == sent for each in taken)


def test_http2_upgrade_offer_is_not_forwarded(job: Job) -> None:
    reply = job.curl("/asked", "--http2")
    assert (reply.status, reply.version) == (200, "1.1")
    request = f"GET|HTTP/1.1||||127.0.0.1|127.0.0.1:{job.daemon.port}"
    assert reply.text == request


def test_a_client_that_waits_for_100_continue(job: Job) -> None:
    upload = job.directory / "upload"
    upload.write_bytes(bytes(2 * 1024 * 1024))
    words = ("-v", "-H", "Expect: 100-continue", "--expect100-timeout", "15")
    reply = job.curl("/sink", *words, "--data-binary", f"@{upload}")
    assert reply.status == 200
    assert reply.text.split()[1] == str(2 * 1024 * 1024)
    assert "HTTP/1.1 100 Continue" in reply.output
    assert "Done waiting for 100-continue" not in reply.output


def test_range_request(job: Job) -> None:
    reply = job.curl("/files/movie", "-r", "1000000-1999999")
    assert reply.status == 206
    assert reply.headers["content-range"] == f"bytes 1000000-1999999/{MOVIE_BYTES}"
    assert reply.body == job.movie[1_000_000:2_000_000]


def test_compressed_response(job: Job) -> None:
    reply = job.curl("/files/text.txt", "--compressed")
    assert (reply.headers["content-encoding"], reply.body) == ("gzip", TEXT)


def test_a_large_download(job: Job) -> None:
    reply = job.curl("/files/movie")
    assert reply.headers["content-length"] == str(MOVIE_BYTES)
    assert reply.body == job.movie


def test_pythons_file_server(job: Job) -> None:
    found = job.curl("/python/text.txt")
    assert (found.status, found.body) == (200, TEXT)
    assert found.headers["server"].startswith("SimpleHTTP")
    assert job.curl("/python/nothing").status == 404
    refused = job.curl("/python/text.txt", "-H", "Expect:", "-d", "x=1")
    assert refused.status == 501  # It rejects POST, and closes without reading the body.


# --- wrk ----------------------------------------------------------------------------------------


def test_wrk_and_the_counters_agree(job: Job) -> None:
    def counted() -> int:
        return int(job.shown(job.a)["requests"]) + int(job.shown(job.b)["requests"])

    job.daemon.tick()
    before = counted()
    with pressed(job.daemon.port, seconds=1, connections=16) as wrk:
        completed, bad = wrk.result()
    assert bad == []
    assert completed > 100
    job.daemon.tick()
    for server in (job.a, job.b):
        until(lambda server=server: job.shown(server)["in_flight"] == 0, "all is over")  # type: ignore[misc]
    # wrk exits with up to one request in flight per connection.
    assert completed <= counted() - before <= completed + 16
    errors = [job.shown(server)["errors"] for server in (job.a, job.b)]
    assert errors == [0, 0]


# --- Changes under load ---


def become(job: Job, server: Server, health: str) -> None:
    """Wait until a backend has the given health status."""
    until(lambda: job.shown(server)["health"] == health, f"{server.address} is {health}")


def only_from(load: Load, names: set[str]) -> bool:
    """Whether the next responses come from exactly these backends."""
    before = load.answers.copy()
    load.wait_for_more(40)
    return set(load.answers - before) == names


def test_a_backend_is_killed_and_revived_and_no_request_is_lost(job: Job) -> None:
    daemon = job.daemon
    with under_load(daemon.port) as load, pressed(daemon.port, seconds=4, connections=24) as wrk:
        for server, other in ((job.a, "b"), (job.b, "a")):
            load.wait_for_more(100)
            server.kill()
            become(job, server, "unhealthy")
            until(lambda other=other: only_from(load, {other}), f"only {other} answers")  # type: ignore[misc]
            server.start()
            become(job, server, "healthy")
            until(lambda: only_from(load, {"a", "b"}), "both answer again")
        load.wait_for_more(100)
        completed, bad = wrk.result()
    assert load.failures == []
    assert bad == []
    assert completed > 500
    log = job.daemon.log()
    assert f"web/{job.a.address} is unhealthy: connection refused" in log
    assert f"web/{job.a.address} is healthy" in log


def test_a_reload_that_adds_a_backend_a_route_and_a_listener_under_load(job: Job) -> None:
    daemon = job.daemon
    third = nginx(job.directory / "c", "c")
    (port,) = free_ports(1)
    config = job.config(
        f'[route.new]\npath = "/new"\nrespond = {{ status = 204 }}\n'
        f'[listener.second]\naddress = "127.0.0.1:{port}"\nupstream = "python"\n'
    ).replace(f'"{job.b.address}"', f'"{job.b.address}", "{third.address}"')
    assert job.curl("/new").text in "ab"
    with serving(third), under_load(daemon.port) as load, pressed(daemon.port, seconds=4) as wrk:
        daemon.write(config)
        result = lb(daemon, "reload")
        assert (result.status, result.err) == (0, "done\n")
        # The change is active as soon as the reload returns.
        assert ask(port, "/python/text.txt").body == TEXT
        assert job.curl("/new").status == 204
        until(lambda: only_from(load, {"a", "b", "c"}), "the third answers too")
        daemon.write(job.config())
        back = lb(daemon, "reload")
        assert (back.status, back.err) == (0, "done\n")
        until(lambda: only_from(load, {"a", "b"}), "only two answer")
        assert job.curl("/new").text in "ab"
        until(lambda: refuses(port), "the second listener is closed")
        completed, bad = wrk.result()
    assert load.failures == []
    assert bad == []
    assert completed > 500


def test_worker_memory_does_not_grow(job: Job) -> None:
    """After the previous tests, resident memory stays constant under further load."""

    def resident() -> int:
        pages = [Path(f"/proc/{pid}/statm").read_text().split()[1] for pid in job.daemon.workers()]
        return sum(map(int, pages)) * os.sysconf("SC_PAGE_SIZE")

    def press() -> int:
        with pressed(job.daemon.port, seconds=1, connections=16) as wrk:
            wrk.result()
        return resident()

    first = press()
    assert press() - first < 4 * 1024 * 1024
