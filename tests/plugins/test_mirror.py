"""mirror: the contents of mirrored requests, and isolation from the original request."""

import asyncio
import gzip
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from aiohttp import web

from lb.errors import OperatorError
from lb.plugin import Plugin
from lb.testing import FakeContext, Outcome, call_async, make
from plugins.web_harness import Handler, never_respond, respond_invalid, serving

PLUGIN = Path(__file__).parents[2] / "plugins" / "mirror.py"


class Shadow:
    """A fake mirror target that records requests and returns a preset response."""

    def __init__(self, status: int = 200, body: bytes = b"") -> None:
        self.status = status
        self.body = body
        self.received: list[tuple[str, str, bytes]] = []
        self.headers: list[dict[str, list[str]]] = []
        self.peers: set[object] = set()

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.received.append((request.method, request.raw_path, await request.read()))
        names = set(request.headers)
        self.headers.append({name.lower(): request.headers.getall(name) for name in names})
        assert request.transport is not None
        self.peers.add(request.transport.get_extra_info("peername"))
        return web.Response(
            status=self.status, body=self.body, headers={"Set-Cookie": "a=b", "Location": "/x"}
        )


async def until_idle(plugin: Any) -> None:
    """Wait until every copy has its response or has failed."""
    deadline = monotonic() + 10
    while plugin._sender._in_flight:
        assert monotonic() < deadline, "a copy is still in flight"
        await asyncio.sleep(0.001)


async def mirror_once(plugin: Plugin[Any], *request: str, **how: Any) -> Outcome:
    outcome = await call_async(plugin, *request, **how)
    await until_idle(plugin)
    return outcome


@asynccontextmanager
async def mirroring(
    handler: Handler, bench: FakeContext | None = None, base: str = "", **config: Any
) -> AsyncIterator[Plugin[Any]]:
    async with serving(handler) as url:
        plugin = make(PLUGIN, {"url": url + base, **config}, bench or FakeContext())
        yield plugin
        plugin.stop()


async def copied(shadow: Shadow, *requests: str, **how: Any) -> list[Outcome]:
    """Send requests through the plugin; `how` may include config and context."""
    given = {key: how.pop(key) for key in ("body", "client", "scheme") if key in how}
    async with mirroring(shadow.answer, **how) as plugin:
        return [await mirror_once(plugin, each, **given) for each in requests]


# --- Mirrored requests ------------------------------------------------------------------------


async def test_copy_matches_the_request_and_is_marked_as_mirrored() -> None:
    shadow = Shadow(500, b"who cares")
    body = gzip.compress(b"onetwo")

    (outcome,) = await copied(
        shadow,
        "PUT /a%2Fb/%7Ec//d?e=f%20g\nHost: shop.example\nCookie: a=b\nX-Zoe: Zo\xc3\xab\n"
        "X-Two: 1\nX-Two: 2\nContent-Encoding: gzip",
        body=[body[:5], body[5:]],
        client="192.0.2.7",
        scheme="https",
    )

    assert outcome.received.status == 200
    assert outcome.sent is not None
    assert outcome.sent.body == body
    assert "x-mirrored" not in outcome.sent.headers
    assert shadow.received == [("PUT", "/a%2Fb/%7Ec//d?e=f%20g", b"onetwo")], "unpacked by its taker"
    (headers,) = shadow.headers
    assert headers == {
        "host": ["shop.example"],
        "cookie": ["a=b"],
        "x-zoe": ["Zoë"],
        "x-two": ["1", "2"],
        "content-encoding": ["gzip"],
        "content-length": [str(len(body))],
        "x-forwarded-for": ["192.0.2.7"],
        "x-forwarded-host": ["shop.example"],
        "x-forwarded-proto": ["https"],
        "x-request-id": ["test-1"],
        "x-mirrored": ["1"],
    }


async def test_a_body_keeps_its_length() -> None:
    """Otherwise the original would be chunked, which some backends do not support."""
    shadow = Shadow()
    bench = FakeContext()
    async with mirroring(shadow.answer, bench) as plugin:
        seen, hook = [], plugin.on_request

        def spy(req: Any) -> None:
            hook(req)
            seen.append((len(req.transforms), req.resized))

        plugin.on_request = spy
        await mirror_once(plugin, "POST /", body=b"x")
        assert seen == [(1, False)]


async def test_copy_is_sent_to_the_configured_url() -> None:
    shadow = Shadow()
    await copied(shadow, "GET /a?b=c", base="/base/", host="url")

    assert shadow.received == [("GET", "/base/a?b=c", b"")]
    assert shadow.headers[0]["host"][0].startswith("127.0.0.1:")


async def test_sensitive_headers_can_be_omitted() -> None:
    shadow = Shadow()
    (outcome,) = await copied(
        shadow,
        "GET /\nAuthorization: x\nCookie: a=b\nX-A: 1",
        strip_headers=["authorization", "cookie"],
        marker_header="x-copy",
    )

    assert {"authorization", "cookie"}.isdisjoint(shadow.headers[0])
    assert shadow.headers[0]["x-copy"] == ["1"]
    assert outcome.sent is not None
    assert outcome.sent.headers.get("authorization") == "x"


async def test_a_copy_is_not_copied() -> None:
    shadow = Shadow()
    await copied(shadow, "GET /\nX-Mirrored: 1")

    assert not shadow.received


async def test_upgrade_request_is_not_copied() -> None:
    shadow = Shadow()
    await copied(shadow, "GET /\nConnection: Upgrade\nUpgrade: websocket")

    assert not shadow.received


async def test_configured_fraction_is_mirrored() -> None:
    shadow = Shadow()
    await copied(shadow, *["GET /"] * 200, sample="25%", bench=FakeContext(seed=7))

    assert 30 <= len(shadow.received) <= 70


async def test_redirects_are_not_followed_and_cookies_are_not_stored() -> None:
    shadow = Shadow(302)
    await copied(shadow, "GET /", "GET /")

    assert len(shadow.received) == 2
    assert all("cookie" not in headers for headers in shadow.headers)
    assert len(shadow.peers) == 1, "the connection is kept"


# --- Limits -----------------------------------------------------------------------------------


@pytest.mark.parametrize("declared", [True, False])
async def test_a_body_that_is_too_large_is_not_copied(declared: bool) -> None:
    shadow, bench = Shadow(), FakeContext()
    head = "POST /" if declared else "POST /\nTransfer-Encoding: chunked"
    body = [b"x" * 1000] * 3

    (outcome, again) = await copied(
        shadow, head, head, body=body, bench=bench, body_max="2000B", concurrent_max=1
    )

    assert outcome.sent is not None
    assert outcome.sent.body == b"".join(body)
    assert again.sent is not None
    assert not shadow.received
    assert bench.counts["too_large"] == 2, "the first request freed space for the second"


async def test_body_at_the_size_limit_is_copied() -> None:
    shadow = Shadow()
    await copied(shadow, "POST /\nTransfer-Encoding: chunked", body=[b"x" * 1000] * 2, body_max="2000B")

    assert [len(body) for _, _, body in shadow.received] == [2000]


async def test_original_never_waits_and_concurrent_copies_are_limited() -> None:
    gate, bench, shadow = asyncio.Event(), FakeContext(), Shadow()

    async def slowly(request: web.Request) -> web.StreamResponse:
        await gate.wait()
        return await shadow.answer(request)

    async with mirroring(slowly, bench, concurrent_max=4) as plugin:
        for _ in range(5):
            outcome = await call_async(plugin, "POST /", body=b"x")
            assert outcome.received.status == 200
        assert bench.counts == {"dropped": 3}
        await call_async(plugin, client="198.51.100.7")  # The first client has left half of the slots.
        gate.set()
        await until_idle(plugin)
        assert bench.counts == {"dropped": 3, "sent": 3}
        await call_async(plugin)
        await until_idle(plugin)
        assert bench.counts["sent"] == 4


async def test_incomplete_body_is_dropped() -> None:
    bench, shadow = FakeContext(), Shadow()
    async with mirroring(shadow.answer, bench, concurrent_max=1) as plugin:
        hook = plugin.on_request

        def cut(req: Any) -> None:
            hook(req)
            (watched,) = req.transforms
            watched.chunk(b"half")
            req.transforms = ()

        plugin.on_request = cut
        await mirror_once(plugin, "POST /", body=b"half a body")
        assert bench.counts == {"dropped": 1}
        plugin.on_request = hook
        await mirror_once(plugin, "POST /", body=b"whole")
        assert [body for _, _, body in shadow.received] == [b"whole"]


@pytest.mark.parametrize("handler", [never_respond, respond_invalid])
async def test_failed_copies_are_counted_and_logging_is_throttled(
    handler: Handler, caplog: pytest.LogCaptureFixture
) -> None:
    bench = FakeContext()
    async with mirroring(handler, bench, timeout="100ms", concurrent_max=1) as plugin:
        for _ in range(3):
            assert (await mirror_once(plugin)).received.status == 200
    assert bench.counts == {"failed": 3}

    assert sum("mirror: cannot send" in text for text in caplog.messages) == 1


async def test_unreachable_target_does_not_affect_the_original() -> None:
    bench = FakeContext()
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{held.getsockname()[1]}"
        plugin = make(PLUGIN, {"url": url}, bench)
        assert (await mirror_once(plugin)).received.status == 200
        plugin.stop()
    assert bench.counts == {"failed": 1}


async def test_long_mirror_response_is_read_only_up_to_a_limit() -> None:
    shadow, bench = Shadow(200, b"x" * 4_000_000), FakeContext()
    await copied(shadow, "GET /", "GET /", bench=bench)

    assert bench.counts == {"sent": 2}
    assert len(shadow.peers) == 2, "nor is its connection used again"


async def test_response_in_several_parts_keeps_the_connection() -> None:
    shadow, bench = Shadow(200, b"x" * 200_000), FakeContext()
    await copied(shadow, "GET /", "HEAD /", "POST /", bench=bench)

    assert bench.counts == {"sent": 3}
    assert len(shadow.peers) == 1
    assert [headers.get("content-length") for headers in shadow.headers] == [None, None, ["0"]]


async def test_copy_times_out_under_the_timer_of_an_earlier_one() -> None:
    shadow, bench = Shadow(), FakeContext()

    async def answer_once(request: web.Request) -> web.StreamResponse:
        return await (never_respond if shadow.received else shadow.answer)(request)

    async with mirroring(answer_once, bench, timeout="1s") as plugin:
        await mirror_once(plugin)
        await mirror_once(plugin)

    assert bench.counts == {"sent": 1, "failed": 1}


async def test_stopping_abandons_the_copies_in_flight() -> None:
    bench, arrived, closed = FakeContext(), asyncio.Event(), asyncio.Event()

    async def read_all(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        arrived.set()
        with suppress(ConnectionError):
            await reader.read()
        writer.close()
        closed.set()

    async with await asyncio.start_server(read_all, "127.0.0.1", 0) as server, asyncio.timeout(10):
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        plugin = make(PLUGIN, {"url": url, "timeout": "60s"}, bench)
        await call_async(plugin)
        await arrived.wait()
        plugin.stop()
        await closed.wait()

    assert not bench.counts


# --- Settings ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "url"),
        ({"url": "shadow:9000"}, "is not a valid URL"),
        ({"url": "http://shadow/?a=b"}, "is not a valid URL"),
        ({"url": "http://a:b@shadow/"}, "is not a valid URL"),
        ({"url": "http://a..example/"}, "is not a valid URL"),
        ({"url": "http://a/", "concurrent_max": 501}, "concurrent_max must be between 1 and 500"),
        ({"url": "http://a/", "concurrent_max": 500, "body_max": "1MiB"}, "at most 256MiB"),
        ({"url": "http://a/", "timeout": "2m"}, "at most 60s"),
        ({"url": "http://a/", "marker_header": "host"}, "Accord manages this header"),
        ({"url": "http://a/", "strip_headers": ["connection"]}, "Accord manages this header"),
        ({"url": "http://a/", "sample": "200%"}, "sample"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


@pytest.mark.usefixtures("behind_shop_example")
async def test_copy_has_the_host_that_a_trusted_proxy_reports() -> None:
    shadow = Shadow(200, b"")
    await copied(shadow, "GET /\nHost: shop.internal")

    assert shadow.headers[0]["x-forwarded-host"] == ["shop.example"]
