"""
Fuzzing with a real nginx backend, which must parse exactly the requests that Accord logged.

nginx proxies each request to itself, so that it has read the body when it logs. If nginx rejects a
forwarded request other than by policy, the two parsers disagree and the test fails.
"""

import hashlib
import json
import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from harness.daemons.daemon import free_ports
from harness.needs import program
from harness.wire.inputs import INPUTS
from harness.wire.proxy import Proxy, read_all, until
from harness.wire.reference_proxies import running
from lb.model import Endpoint, Upstream, UpstreamTimeouts
from lb.proxy.sockets import deadlines
from wire.conformance.test_fuzz import REQUESTS, SEED, cut, mutate, rounds

POLICY: Final = {"405"}  # nginx rejects TRACE
UNREAD: Final = "OPTIONS * HTTP/1.1"  # unsupported by nginx, which logs only the request line
KNOWN: Final = re.compile(r"[A-Z_-]+(?: |$)")  # The methods that nginx can parse.
ALIVE: Final = b"GET /alive HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"


@contextmanager
def nginx(workdir: Path) -> Iterator[int]:
    """Run an nginx that logs each request as JSON, and yield its port."""
    path = program("nginx")
    port, inner = free_ports(2)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    directories = "\n  ".join(f"{kind}_temp_path {workdir}/{kind};" for kind in kinds)
    (workdir / "nginx.conf").write_text(f"""{"user root;" if os.geteuid() == 0 else ""}
daemon off;
worker_processes 1;
pid {workdir}/nginx.pid;
error_log {workdir}/error.log;
events {{ worker_connections 512; }}
http {{
  {directories}
  log_format read escape=json '{{"id":"$http_x_request_id","method":"$request_method",'
    '"target":"$request_uri","host":"$http_host","body":"$request_body","status":"$status",'
    '"line":"$request"}}';
  access_log off;
  client_body_buffer_size 256k;
  large_client_header_buffers 8 64k;
  server {{
    listen 127.0.0.1:{port} backlog=512;
    access_log {workdir}/read.log read;
    ignore_invalid_headers off;
    underscores_in_headers on;
    location / {{ proxy_pass http://127.0.0.1:{inner}; }}
  }}
  server {{ listen 127.0.0.1:{inner} backlog=512; return 200 "ok"; }}
}}
""")
    with running([path, "-c", str(workdir / "nginx.conf"), "-p", str(workdir)], port, workdir):
        yield port


class FakeContext:
    """A proxy in front of nginx, with access to both logs."""

    def __init__(self, workdir: Path, port: int) -> None:
        self.directory = workdir
        timeouts = UpstreamTimeouts(response_header=5.0, stall=5.0)
        self.proxy = Proxy(
            [Endpoint("nginx", f"127.0.0.1:{port}")],
            upstream=Upstream("app", timeouts=timeouts),
            log=str(workdir / "access.log"),
        )

    def send(self, pieces: list[bytes]) -> bytes:
        with self.proxy.connect() as sock:
            try:
                for piece in pieces:
                    sock.sendall(piece)
                    self.proxy.call(lambda: None)
                sock.shutdown(1)
            except OSError:
                return b""  # The proxy closed first.
            return read_all(sock)

    def ours(self) -> dict[str, dict[str, Any]]:
        lines = map(json.loads, (self.directory / "access.log").read_bytes().splitlines())
        return {line["id"]: line for line in lines if line["tries"]}

    def theirs(self) -> list[dict[str, Any]]:
        text = (self.directory / "read.log").read_text(errors="surrogateescape")
        return [json.loads(line, strict=False) for line in text.splitlines()]


@contextmanager
def bench(workdir: Path) -> Iterator[FakeContext]:
    with nginx(workdir) as port:
        made = FakeContext(workdir, port)
        with made.proxy as proxy:
            yield made
            assert proxy.talk(ALIVE).startswith(b"HTTP/1.1 200 ")
            until(lambda: proxy.clients == proxy.running == 0, "all over")
        compare(made)


def compare(made: FakeContext) -> None:
    """Assert that nginx read only forwarded requests, and all the successful ones."""
    ours = made.ours()
    expected = {
        number
        for number, own in ours.items()
        if own["outcome"] == "ok" and own["path"] != "*" and KNOWN.match(own["method"])
    }
    until(lambda: expected <= {line["id"] for line in made.theirs()}, "nginx's last line")
    read = [line for line in made.theirs() if KNOWN.match(line["line"]) and line["line"] != UNREAD]
    times = Counter(line["id"] for line in read)
    for line in read:
        assert line["id"] in ours, f"nginx could not read what we sent: {line}"
        own = ours[line["id"]]
        path, _, query = line["target"].partition("?")
        assert (line["method"], path, query) == (own["method"], own["path"], own["query"])
        assert times[line["id"]] <= len(own["tries"])
        if own["outcome"] == "ok" and line["status"] not in POLICY:
            assert line["status"] == "200", line
            assert len(line["body"].encode("utf-8", "surrogateescape")) == own["bytes_in"], line
    for number in expected:
        assert times[number] == 1, ours[number]


@pytest.fixture(autouse=True)
def _quick_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "TICK_S", 0.02)


@pytest.mark.needs("nginx")
def test_mutants_read_by_nginx(tmp_path: Path) -> None:
    rng = random.Random(SEED + 1)
    with bench(tmp_path) as made:
        for _ in rounds():
            sent = b"".join(rng.choices(REQUESTS, k=rng.randint(1, 3)))
            mutant = mutate(sent, REQUESTS, rng)
            made.send(cut(mutant, [rng.randrange(2000) for _ in range(rng.randint(0, 3))]))


@pytest.mark.needs("nginx")
def test_the_corpus_read_by_nginx(tmp_path: Path) -> None:
    with bench(tmp_path) as made:
        for data in INPUTS.values():
            made.send([data])


@pytest.mark.needs("nginx")
def test_bodies_arrive_unchanged(tmp_path: Path) -> None:
    rng = random.Random(SEED + 2)
    digests = []
    with bench(tmp_path) as made:
        for number in range(200):
            text = "".join(rng.choices("abc\r\n GET/:0123456789", k=rng.randrange(3000)))
            body = text.encode()
            digests.append(hashlib.sha256(body).hexdigest())
            head = b"POST /%d HTTP/1.1\r\nHost: a\r\n" % number
            if number % 2:
                data = head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
            else:
                parts = [each for each in cut(body, [rng.randrange(3000) for _ in range(3)]) if each]
                chunks = b"".join(b"%x;a=b\r\n%b\r\n" % (len(part), part) for part in parts)
                data = head + b"Transfer-Encoding: chunked\r\n\r\n" + chunks + b"0\r\n\r\n"
            pieces = cut(data, [rng.randrange(4000) for _ in range(rng.randint(0, 4))])
            assert made.send(pieces).startswith(b"HTTP/1.1 200 ")
        arrived = {
            line["target"]: hashlib.sha256(line["body"].encode()).hexdigest()
            for line in until(lambda: len(made.theirs()) >= 200 and made.theirs(), "every line")
        }
    assert [arrived[f"/{number}"] for number in range(200)] == digests
