"""A single health probe over real sockets: results and failure reasons."""

import asyncio
import os
import random
import resource
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trustme

from lb.config.sections.schema import Health as Check
from lb.health import connection, http2_probe
from lb.health.probe import REASON_MAX, ProbeResult, ProbeTarget, run_probe
from lb.health.prober import Prober
from lb.model import Health
from lb.net.tls import client_context


def check_of(**fields: Any) -> Check:
    return Check.model_validate({"path": "/", "interval": "10ms", "timeout": "1s", **fields})


class Backend:
    """A server that sends fixed bytes on each connection and records the requests."""

    def __init__(self, response: bytes) -> None:
        self.answer = response
        self.header_blocks: list[bytes] = []
        self.address = ""
        self._connections: set[asyncio.StreamWriter] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        try:
            self.header_blocks.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(self.answer)
            await writer.drain()
            if self.answer:
                writer.close()
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    @asynccontextmanager
    async def listening(self, path: str = "", tls: ssl.SSLContext | None = None) -> AsyncIterator[Backend]:
        if path:
            server = await asyncio.start_unix_server(self.serve, path)
            self.address = f"unix:{path}"
        else:
            server = await asyncio.start_server(self.serve, "127.0.0.1", 0, ssl=tls)
            self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield self
        finally:
            server.close()
            for writer in self._connections:
                writer.close()
            await server.wait_closed()


# The text that nginx sends.
PLAIN = b"<center>The plain HTTP request was sent to HTTPS port</center>"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def reply(status: int, body: bytes = b"", *more: bytes) -> bytes:
    head = [b"HTTP/1.1 %d X" % status, b"Content-Length: %d" % len(body), *more, b"", body]
    return b"\r\n".join(head)


async def test_a_sites_check_sends_forwarded_headers_unless_it_sets_them_itself() -> None:
    check = check_of(headers={"X-Real-IP": "192.0.2.1"})
    async with Backend(reply(200)).listening() as backend:
        await run_probe(ProbeTarget("app", backend.address, "shop.example", check, site_scheme="https"))

    lines = backend.header_blocks[0].lower().decode().split("\r\n")
    assert sorted(each for each in lines if each.startswith(("host", "x-"))) == [
        "host: shop.example",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-host: shop.example",
        "x-forwarded-proto: https",
        "x-real-ip: 192.0.2.1",
    ]


async def test_connect_timeout_and_response_timeout_are_distinguished() -> None:
    """A full accept queue drops packets, as a firewall does."""
    async with Backend(b"").listening() as busy:
        with socket.create_server(("127.0.0.1", 0), backlog=0) as full, ExitStack() as stack:
            where = full.getsockname()
            for _ in range(3):
                one = stack.enter_context(socket.socket())
                one.setblocking(False)
                one.connect_ex(where)
            addresses = {busy.address: "no response within", f"127.0.0.1:{where[1]}": "no connection"}
            notified = asyncio.Event()
            prober = Prober(run_probe, notified.set, lambda: 0.0, random.Random(7))
            check = check_of(timeout="200ms", fall=1)
            prober.update([ProbeTarget("app", each, "a", check) for each in addresses])
            for address, reason in addresses.items():
                while (known := prober.check_status("app", address)) is None or known.last_check is None:
                    notified.clear()
                    await asyncio.wait_for(notified.wait(), 30)
                assert known.last_check["reason"].startswith(reason)
            await prober.close()


@pytest.mark.parametrize("kind", ["http", "tcp"])
async def test_local_resource_shortage_is_not_a_backend_failure(kind: str) -> None:
    """Regression: port exhaustion at peak traffic marked healthy backends as unhealthy."""
    async with Backend(reply(200)).listening() as backend:
        before = await ask(backend, type=kind)
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        free = os.dup(0)
        os.close(free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
        try:
            lacking = await run_probe(ProbeTarget("app", backend.address, "a", check_of(type=kind)))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    assert (before.ok, before.inconclusive) == (True, False)
    assert lacking == ProbeResult(False, "too many open files", inconclusive=True)


async def ask(backend: Backend, host: str = "app.example:80", **fields: Any) -> ProbeResult:
    return await run_probe(ProbeTarget("app", backend.address, host, check_of(**fields)))


@pytest.mark.parametrize(
    ("response", "fields", "ok", "reason"),
    [
        (reply(200), {}, True, "status 200"),
        (reply(302, b"", b"Location: /in?to=7"), {}, True, "status 302, to /in"),
        (reply(200, b"", b"Link: " + b"</a.js>," * 4_000), {}, True, "status 200"),
        (reply(302), {"expect": "200-299"}, False, "status 302, expected 200-299"),
        (reply(503), {}, False, "status 503, expected 200-399"),
        (reply(503), {"expect": "200,503"}, True, "status 503"),
        (reply(200, b"all is well"), {"body": "is well"}, True, "status 200"),
        (reply(200, b"ill"), {"body": "well"}, False, "status 200, but the body does not contain 'well'"),
        (reply(200, b"x" * 70_000 + b"well"), {"body": "well"}, False, "the body does not contain"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", {}, False, "invalid response"),
        (b"\x15\x03\x01\x00\x02\x02\x46\r\n\r\n", {}, False, "prefix its address with https://"),
        (reply(400), {}, False, "; the Host header was app.example:80: if the backend expects another, set"),
        (reply(400), {"host": "a"}, False, "status 400, expected 200-399"),
        (reply(400, PLAIN), {}, False, "the backend requires TLS: prefix its address with https://"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nwe", {"body": "well"}, False, "invalid response"),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + reply(200), {}, True, "status 200"),
        (b"HTTP/1.1 100 Continue\r\n\r\n" * 20, {}, False, "more than 16 interim responses"),
        (b"HTTP/1.0 200 OK\n\nwell", {"body": "well"}, True, "status 200"),
        (b"HTTP/1.0 200 OK\r\n\r\nill", {"body": "well"}, False, "the body does not contain"),
        (b"HTTP/1.1 200 OK\r\n\nContent-Type: text/plain\r\n\n", {}, True, "status 200"),
        (b"HTTP/1.1 204\r\n\r\nwell", {"body": "well"}, False, "the body does not contain"),
        (CHUNKED + b"2\r\nwe\r\n2\r\nll\r\n0\r\n\r\n", {"body": "well"}, True, "status 200"),
        (CHUNKED + b"well\r\n", {"body": "well"}, False, "invalid response: malformed chunk size"),
        (b"HTTP/1.1 200 OK\r\nServer: a", {}, False, "closed before the end of the headers"),
        (reply(200, b"", b"Link: " + b"a" * 70_000), {}, False, "the headers are larger than 64 KiB"),
        (reply(200, b"", b"Content-Length: 7"), {}, False, "invalid response"),
    ],
)
async def test_response_is_classified(response: bytes, fields: dict[str, Any], ok: bool, reason: str) -> None:
    async with Backend(response).listening() as backend:
        found = await ask(backend, **fields)
        assert (found.ok, reason in found.reason) == (ok, True), found


@pytest.mark.parametrize(
    ("location", "expect", "asked", "ok"),
    [
        (b"https://app.example/up?a=1", "200-399", 2, False),
        (b"https://app.example/up?a=1", "301", 1, True),
        (b"https://app.example/login", "200-399", 1, True),
        (b"/up?a=1", "200-399", 1, True),
    ],
)
async def test_https_redirect_is_retried_with_x_forwarded_proto(
    location: bytes, expect: str, asked: int, ok: bool
) -> None:
    """Django and Rails redirect all plain requests, so they used to pass every check."""

    class Framework(Backend):
        async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.answer = reply(503 if self.header_blocks else 301, b"", b"Location: " + location)
            await super().serve(reader, writer)

    async with Framework(b"").listening() as backend:
        assert (await ask(backend, path="/up?a=1", expect=expect)).ok is ok
        assert [b"\r\nX-Forwarded-Proto: https\r\n" in each for each in backend.header_blocks] == [
            False,
            True,
        ][:asked]


@pytest.mark.parametrize("tls", [False, True])
async def test_response_may_arrive_one_byte_at_a_time(tls: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "RECEIVE_BYTES_MAX", 1)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("a.example").configure_cert(server_context)
    answer = b"HTTP/1.1 103 Early Hints\r\n\r\n" + CHUNKED + b"2\r\nwe\r\n2\r\nll\r\n0\r\n\r\n"
    async with Backend(answer).listening(tls=server_context if tls else None) as backend:
        context = client_context(verify=False) if tls else None
        target = ProbeTarget("app", backend.address, "a", check_of(body="well"), context, "a.example")

        assert await run_probe(target) == ProbeResult(True, "status 200")


@pytest.mark.parametrize(
    ("tls", "reason"),
    [
        (False, "the backend closed the connection without a response; if the backend uses TLS"),
        (True, "TLS handshake failed: the backend closed the connection"),
    ],
)
async def test_backend_that_closes_without_a_response_fails(tls: bool, reason: str) -> None:
    async def close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65536)
        writer.close()

    async with await asyncio.start_server(close, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        context = client_context(verify=False) if tls else None
        found = await run_probe(ProbeTarget("app", address, "a", check_of(), context, "a"))

    assert not found.ok
    assert found.reason.startswith(reason)


async def test_probe_waits_for_room_in_the_backlog_of_a_unix_socket(tmp_path: Path) -> None:
    path = str(tmp_path / "app.sock")
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as queued:
        server.bind(path)
        server.listen(0)
        queued.connect(path)
        probe = asyncio.create_task(run_probe(ProbeTarget("app", f"unix:{path}", "a", Check(type="tcp"))))
        await asyncio.sleep(0)
        assert not probe.done()

        server.accept()[0].close()

        assert (await probe).ok


async def test_probe_sends_the_expected_request() -> None:
    async with Backend(reply(200)).listening() as backend:
        await ask(backend, path="/up?a=%2F&b")
        lines = backend.header_blocks[0].split(b"\r\n")
        assert lines[0] == b"GET /up?a=%2F&b HTTP/1.1"
        assert b"Connection: close" in lines
        agent = next(line for line in lines if line.startswith(b"User-Agent:"))
        assert agent.startswith(b"User-Agent: accord-lb/")
        assert agent.endswith(b" health")


@pytest.mark.parametrize(
    ("host", "check", "sent"),
    [
        ("10.0.0.1:8080", None, b"Host: 10.0.0.1:8080"),
        ("app.example", "other.example", b"Host: other.example"),
    ],
)
async def test_probe_sends_the_expected_host(host: str, check: str | None, sent: bytes) -> None:
    async with Backend(reply(200)).listening() as backend:
        await run_probe(ProbeTarget("app", backend.address, host, check_of(host=check)))
        assert sent in backend.header_blocks[0].split(b"\r\n")


@pytest.mark.parametrize(
    ("host", "name", "hint"),
    [
        (
            "a.example:443",
            "10.0.0.1",
            "; the TLS server name was 10.0.0.1, but the Host header was a.example:443: set the",
        ),
        (
            "a.example",
            "a.example",
            "; the Host header was a.example: if the backend expects another, set health.host",
        ),
    ],
)
async def test_misdirected_request_reports_the_host_used(host: str, name: str, hint: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("a.example", "10.0.0.1").configure_cert(context)
    unverified_context = ssl.create_default_context()
    unverified_context.check_hostname, unverified_context.verify_mode = False, ssl.CERT_NONE
    async with Backend(reply(421)).listening(tls=context) as backend:
        found = await run_probe(
            ProbeTarget("app", f"https://{backend.address}", host, check_of(), unverified_context, name)
        )
        assert hint in found.reason


async def test_probe_can_use_another_port() -> None:
    async with Backend(reply(200)).listening() as backend:
        port = int(backend.address.rpartition(":")[2])
        backend.address = "127.0.0.1:1"
        assert (await ask(backend, port=port)).ok
        assert (await ask(backend, type="tcp", port=port)).ok


async def test_probe_fails_if_nothing_listens() -> None:
    async with Backend(reply(200)).listening() as backend:
        pass
    assert await ask(backend) == ProbeResult(False, "connection refused")
    assert await ask(backend, type="tcp") == ProbeResult(False, "connection refused")


async def test_tcp_probe_only_connects() -> None:
    async with Backend(reply(500)).listening() as backend:
        assert await ask(backend, type="tcp") == ProbeResult(True, "connected")
        assert backend.header_blocks == []


@pytest.mark.parametrize("proxy_header", [b"", b"PROXY UNKNOWN\r\n"])
async def test_tcp_probe_is_not_accepted_by_the_server(proxy_header: bytes) -> None:
    """MySQL and MariaDB block an address after 100 connections that end without a login."""
    probes, accepted = 20, 0
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        target = ProbeTarget("app", address, "a", Check(type="tcp"), proxy_header=proxy_header)
        for _ in range(probes):
            assert (await run_probe(target)).ok
        server.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                server.accept()[0].close()
                accepted += 1

    # If this process is suspended for longer than the delayed ACK, a handshake completes.
    assert accepted <= probes // 4


async def test_unix_sockets_are_probed(tmp_path: Path) -> None:
    path = str(tmp_path / "app.sock")
    async with Backend(reply(200)).listening(path) as backend:
        assert (await ask(backend, host="localhost")).ok
        assert (await ask(backend, type="tcp")).ok
    backend.address = f"unix:{tmp_path}/none.sock"
    assert await ask(backend) == ProbeResult(False, "no such socket")
    assert await ask(backend, type="tcp") == ProbeResult(False, "no such socket")


async def test_hanging_backend_times_out_and_is_disconnected() -> None:
    async with Backend(b"").listening() as backend:
        notified = asyncio.Event()
        prober = Prober(run_probe, notified.set, lambda: 1_000.0, random.Random(7))
        prober.update([ProbeTarget("app", backend.address, "a", check_of(timeout="50ms"))])
        notified.clear()
        await notified.wait()
        assert prober.statuses["app"][backend.address] is Health.STARTING
        await prober.close()


async def test_long_grpc_message_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    headers = {":status": "200", "grpc-status": "14", "grpc-message": "x" * 9_000}

    async def answer(*_: object) -> http2_probe.ProbeResponse:
        return http2_probe.ProbeResponse(headers)

    monkeypatch.setattr(http2_probe, "send_request", answer)
    async with Backend(b"").listening() as backend:
        found = await ask(backend, type="grpc", path=None)
        assert found.reason.startswith("grpc-status 14: xxx")
        assert len(found.reason) <= REASON_MAX


@pytest.mark.parametrize(("size", "length"), [(5, b"\x05"), (200, b"\xc8\x01"), (300, b"\xac\x02")])
def test_service_name_may_have_any_length(size: int, length: bytes) -> None:
    message = b"\x0a" + length + b"s" * size
    question = http2_probe.encode_grpc_check("s" * size)
    assert question == b"\0" + len(message).to_bytes(4, "big") + message
