"""Background fetches: revalidation, cancelled requests, and range and conditional requests."""

import json
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from queue import Queue

import pytest

from harness.wire.cache import (
    MINUTE,
    ROUTE,
    age_cache,
    ask,
    await_background,
    background_count,
    body,
    caching,
    coalesced_requests,
    counting_script,
    disconnect,
    purge,
)
from harness.wire.plugin import install
from harness.wire.proxy import (
    DEADLINE_S,
    GET,
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from http2.harness import connect
from lb.model import Buffer, RouteCache, Upstream
from lb.proxy.cache import background_fetch as background

STALE = b"Cache-Control: public, max-age=60, stale-while-revalidate=99999"
OLD = response(b"old", STALE, b'ETag: "1"')
NEW = response(b"new", STALE, b'ETag: "2"')
NOT_MODIFIED = b"HTTP/1.1 304 Not Modified\r\n\r\n"
CLOSE = b""  # In a queue of responses, this closes the connection.


def queued_script(responses: Queue[bytes]) -> Callable[[Connection, int], None]:
    """Make a script that responds to each request with the next item that the test provides."""

    def script(connection: Connection, _: int) -> None:
        while connection.request() is not None and (data := responses.get(timeout=DEADLINE_S)):
            connection.send(data)
            if b"Connection: close" in data:
                return

    return script


@contextmanager
def stale_page(upstream: Upstream | None = None) -> Iterator[tuple[Proxy, Origin, Queue[bytes]]]:
    """Run a proxy that has `OLD` cached for `/`, within its stale-while-revalidate period."""
    responses: Queue[bytes] = Queue()
    responses.put(OLD)
    with caching(queued_script(responses), upstream=upstream) as (proxy, origin):
        ask(proxy)
        age_cache(proxy)
        yield proxy, origin, responses
    for _ in origin.connections:  # Release the backend threads that still wait for a response.
        responses.put(CLOSE)


def await_requests(origin: Origin, count: int) -> None:
    until(lambda: len(origin.requests) == count, f"{count} backend requests")


# Revalidation.


@pytest.mark.parametrize(("fresh", "text"), [(NEW, b"new"), (NOT_MODIFIED, b"old")], ids=["200", "304"])
def test_stale_response_is_served_without_waiting_for_its_revalidation(fresh: bytes, text: bytes) -> None:
    with stale_page() as (proxy, origin, responses):
        assert [body(ask(proxy)) for _ in range(3)] == [b"old"] * 3
        responses.put(fresh)
        await_background(proxy)
        refreshed = ask(proxy)
        assert body(refreshed) == text
        assert b"ttl=-" not in refreshed
        assert (len(origin.requests), len(origin.connections), proxy.running) == (2, 1, 0)
        assert b'If-None-Match: "1"' in origin.requests[1]


def test_route_setting_allows_background_revalidation_which_is_not_logged(tmp_path: Path) -> None:
    route, log = replace(ROUTE, cache=RouteCache(stale=9999.0)), tmp_path / "log"
    with caching(counting_script(MINUTE), route, log=str(log)) as (proxy, _):
        ask(proxy)
        age_cache(proxy)
        assert body(ask(proxy)) == b"1"
        await_background(proxy)
        assert body(ask(proxy)) == b"2"
    assert [json.loads(line)["cache"] for line in log.read_text().splitlines()] == ["miss", "stale", "hit"]


@pytest.mark.parametrize(
    ("method", "header", "status"),
    [
        ("HEAD", "Accept: */*", b"200"),
        ("GET", "Range: bytes=1-", b"206"),
        ("GET", 'If-None-Match: "1", "2"', b"304"),
    ],
)
def test_revalidation_requests_the_full_response(method: str, header: str, status: bytes) -> None:
    with stale_page() as (proxy, origin, responses):
        assert ask(proxy, "/", header, method=method)[9:12] == status
        responses.put(NEW)
        await_background(proxy)
        assert body(ask(proxy)) == b"new"
        assert origin.requests[1].startswith(b"GET ")
        assert b"Range" not in origin.requests[1]
        assert b'"2"' not in origin.requests[1]


def test_revalidation_forwards_what_the_plugins_allowed() -> None:
    hooks = """
    def on_request(self, req):
        req.headers.remove("X-User")
        req.headers.set("X-Tenant", "a")
    """
    with stale_page(Upstream("app", underscores_in_headers=True)) as (proxy, origin, _):
        install(proxy, {"tenants": hooks})
        ask(proxy, "/", "X_User: admin", "X_Other: 1")
        await_requests(origin, 2)
        assert b"X-Tenant: a" in origin.requests[1]
        assert b"x_other: 1" in origin.requests[1]
        assert b"admin" not in origin.requests[1]


def test_revalidation_sends_the_proxy_header() -> None:
    script = response_script(response(b"x", STALE, b"Connection: close"))
    with caching(script, upstream=Upstream("app", proxy_protocol="v1")) as (proxy, origin):
        ask(proxy)
        age_cache(proxy)
        ask(proxy)
        await_requests(origin, 2)
        assert origin.requests[1].startswith(b"PROXY TCP4 127.0.0.1 ")


@pytest.mark.parametrize("header", ["Cookie: session=ann", "Authorization: Bearer ann"])
@pytest.mark.parametrize(
    "private",
    [
        response(b"ann", MINUTE),
        response(b"ann", status=b"401 No"),
        NOT_MODIFIED[:-2] + b"Set-Cookie: a=b\r\n\r\n",
    ],
    ids=["200", "401", "304"],
)
def test_private_response_neither_replaces_nor_evicts_the_public_one(header: str, private: bytes) -> None:
    with stale_page() as (proxy, origin, responses):
        assert body(ask(proxy, "/", header)) == b"old"
        responses.put(private)
        await_background(proxy)
        responses.put(response(b"own", MINUTE))
        assert body(ask(proxy, "/", header)) == b"own"  # Such requests now wait for the backend.
        anonymous = ask(proxy)
        assert body(anonymous) == b"old"
        assert b"Set-Cookie" not in anonymous
        await_requests(origin, 4)


@pytest.mark.parametrize(
    "useless",
    [
        *(response(b"no", status=b"%d No" % status) for status in (400, 405, 412, 416, 429, 431, 500, 503)),
        response(b"truncated", STALE, b"Connection: close")[:-2],
    ],
    ids=lambda data: data[9:12].decode(),
)
def test_response_that_says_nothing_about_the_resource_leaves_the_stale_one(useless: bytes) -> None:
    with stale_page() as (proxy, _, responses):
        ask(proxy)
        responses.put(useless)
        await_background(proxy)
        assert body(ask(proxy)) == b"old"


@pytest.mark.parametrize("status", [400, 403, 429])
def test_client_error_in_the_foreground_leaves_the_response_for_stale_if_error(status: int) -> None:
    responses: Queue[bytes] = Queue()
    for each in (
        response(b"old", MINUTE),
        response(b"no", status=b"%d No" % status),
        response(status=b"503 No"),
    ):
        responses.put(each)
    with caching(queued_script(responses), replace(ROUTE, cache=RouteCache(stale_if_error=9999.0))) as (
        proxy,
        _,
    ):
        ask(proxy)
        age_cache(proxy)
        assert [body(ask(proxy)) for _ in range(2)] == [b"no", b"old"]


@pytest.mark.parametrize(
    "gone",
    [
        response(b"gone", status=b"404 No"),
        response(b"gone", status=b"403 No"),
        response(b"gone", b"Cache-Control: private"),
    ],
    ids=["404", "403", "private"],
)
def test_withdrawn_page_is_no_longer_served_stale(gone: bytes) -> None:
    with stale_page() as (proxy, _, responses):
        ask(proxy)
        responses.put(gone)
        await_background(proxy)
        responses.put(gone)
        assert body(ask(proxy)) == b"gone"


def test_background_fetch_does_not_follow_x_accel_redirect(caplog: pytest.LogCaptureFixture) -> None:
    with stale_page() as (proxy, _, responses):
        ask(proxy)
        responses.put(response(b"", STALE, b"X-Accel-Redirect: /private/file"))
        await_background(proxy)
        assert not proxy.server.config.cache.store._order
        assert "X-Accel-Redirect" not in caplog.text


def test_failing_backend_is_not_asked_for_every_stale_hit() -> None:
    with stale_page() as (proxy, origin, responses):
        ask(proxy)
        responses.put(response(status=b"503 Down"))
        await_background(proxy)
        [slot] = proxy.server.config.cache.store.slots.values()
        assert slot.failed_until > 0
        slot.failed_until += 3600
        assert [body(ask(proxy)) for _ in range(3)] == [b"old"] * 3
        assert (len(origin.requests), background_count(proxy)) == (2, 0)


def test_stale_response_is_served_until_the_new_body_is_complete() -> None:
    with stale_page() as (proxy, origin, responses):
        ask(proxy)
        responses.put(NEW[:-1])
        store = proxy.server.config.cache.store
        until(lambda: proxy.call(lambda: store.bytes > sum(each.size for each in store._order)))
        assert body(ask(proxy)) == b"old"
        origin.connections[0].send(b"w")
        await_background(proxy)
        assert body(ask(proxy)) == b"new"
        assert len(store._order) == 1


@pytest.mark.parametrize("late", [NOT_MODIFIED, OLD], ids=["304", "200"])
def test_purge_invalidates_a_revalidation_in_progress(late: bytes) -> None:
    with stale_page() as (proxy, origin, responses):
        ask(proxy)
        await_requests(origin, 2)
        purge(proxy, path="/")
        responses.put(late)
        await_background(proxy)
        responses.put(NEW)
        assert body(ask(proxy)) == b"new"


# Limits, reloads and shutdown.


def test_request_waits_for_the_backend_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "BACKGROUND_FETCHES_MAX", 0)
    with stale_page() as (proxy, _, responses):
        responses.put(NEW)
        assert body(ask(proxy)) == b"new"


def test_background_fetch_has_a_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "BACKGROUND_S_MAX", 0.0)
    with stale_page() as (proxy, _, _):
        ask(proxy)
        await_background(proxy)
        assert (proxy.running, proxy.busy) == (0, 0)
        assert body(ask(proxy)) == b"old"


def test_background_fetch_survives_a_reload() -> None:
    with stale_page() as (proxy, origin, responses):
        ask(proxy)
        await_requests(origin, 2)
        proxy.install(replace(proxy._plans, routes=(replace(ROUTE, timeout=99.0),)))
        responses.put(NEW)
        await_background(proxy)
        assert body(ask(proxy)) == b"new"


@pytest.mark.parametrize("how", ["cache disabled", "backend removed"])
def test_background_fetch_is_aborted(how: str) -> None:
    with stale_page() as (proxy, origin, _):
        ask(proxy)
        await_requests(origin, 2)
        config = proxy.server.config
        if how == "cache disabled":  # A worker also does this when it begins to shut down.
            proxy.call(lambda: config.cache.set_memory_limit(0))
        else:
            proxy.install(endpoints=[])
            proxy.call(lambda: config.schedule_backend_abort("app", origin.address))
        await_background(proxy)
        assert proxy.running == 0
        assert not any(slot.fetches for slot in config.cache.store.slots.values())


def test_connection_authentication_is_never_used_in_the_background() -> None:
    with stale_page() as (proxy, _, responses):
        responses.put(NEW)
        assert body(ask(proxy, "/", "Authorization: NTLM hello")) == b"new"


# Cancelled requests.


def test_fetch_continues_for_its_waiters_after_its_client_disconnects(tmp_path: Path) -> None:
    go, log = threading.Event(), tmp_path / "log"
    with (
        caching(response_script(NEW, go), log=str(log)) as (proxy, origin),
        coalesced_requests(proxy, 3) as socks,
    ):
        disconnect(socks[0])
        until(lambda: background_count(proxy))
        go.set()
        assert {read_response(sock)[1] for sock in socks[1:]} == {b"new"}
        assert len(origin.requests) == 1
    first = json.loads(log.read_text().splitlines()[0])
    assert (first["status"], first["outcome"], first["bytes_out"]) == (499, "client_closed", 0)


def test_fetch_continues_after_an_http2_stream_is_reset() -> None:
    go = threading.Event()
    with caching(response_script(NEW, go)) as (proxy, origin), connect(proxy) as client:
        stream = client.send(b"/")
        await_requests(origin, 1)
        client.h2.reset_stream(stream)
        client.flush()
        until(lambda: background_count(proxy))
        go.set()
        await_background(proxy)
        assert client.ask().body == b"new"
        assert len(origin.requests) == 1


def test_half_close_does_not_cancel_a_fetch_at_the_backend() -> None:
    go = threading.Event()
    with caching(response_script(NEW, go)) as (proxy, origin), proxy.connect() as sock:
        sock.sendall(GET)
        await_requests(origin, 1)
        sock.shutdown(socket.SHUT_WR)
        [client] = proxy.server.clients
        first_poll = until(lambda: client.deadline < float("inf") and client.deadline)
        until(lambda: client.deadline > first_poll, "the poll for a half-close")
        assert not client.exchanges[0].client_half_closed
        go.set()
        assert body(read_all(sock)) == b"new"


@pytest.mark.parametrize("buffer", [None, Buffer(response=64 * 1024)])
def test_recording_continues_after_a_slow_client_disconnects(buffer: Buffer | None) -> None:
    text = bytes(range(256)) * 2000
    page = response(text, MINUTE)
    upstream = Upstream("app", buffer=buffer)
    with caching(page[:-1], memory=10**7, narrow=True, upstream=upstream) as (proxy, origin):
        install(proxy, {"sees": "def on_response(self, req, res):\n    res.headers.set('X-Seen', '1')"})
        sock = proxy.connect_slowly()
        sock.sendall(GET)
        store = proxy.server.config.cache.store
        until(lambda: proxy.call(lambda: store.bytes) == len(text) - 1 and proxy.is_write_blocked)
        disconnect(sock)
        until(lambda: background_count(proxy))
        assert store.pinned == 0
        origin.connections[0].send(page[-1:])
        await_background(proxy)
        assert body(ask(proxy)) == text
        assert (len(origin.requests), store.bytes) == (1, sum(each.size for each in store._order))


def test_uncacheable_download_ends_with_its_client() -> None:
    go = threading.Event()
    with caching(response_script(response(b"x" * 100)[:-1], go)) as (proxy, origin):
        first = proxy.connect()
        first.sendall(GET)
        await_requests(origin, 1)
        disconnect(first)
        until(lambda: background_count(proxy))
        go.set()
        await_background(proxy)  # The headers end it, although the body never completes.
        go.clear()
        second = proxy.connect()
        second.sendall(GET)
        await_requests(origin, 2)
        disconnect(second)
        until(lambda: not proxy.running)  # The URL is now known to be uncacheable.
        go.set()


def test_cancelled_requests_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "ABANDONED_FETCHES_MAX", 2)
    go = threading.Event()
    with caching(response_script(NEW, go)) as (proxy, origin):
        for number in range(4):
            sock = proxy.connect()
            sock.sendall(b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number)
            await_requests(origin, number + 1)
            disconnect(sock)
        until(lambda: not proxy.clients)
        assert (background_count(proxy), proxy.running) == (2, 2)
    assert not proxy.server.config.cache.background.exchanges
    go.set()


# Range and conditional requests.


def selecting_script(*fields: bytes, go: threading.Event | None = None) -> Callable[[Connection, int], None]:
    """Make a script that serves ten bytes. Its 304 omits `fields`, as many servers do."""

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if go is not None:
                go.wait(DEADLINE_S)
            if b"If-None-Match" in request:
                connection.send(NOT_MODIFIED)
            elif b"Range:" in request:
                connection.send(response(b"23", *fields, b"Content-Range: bytes 2-3/10", status=b"206 Part"))
            else:
                connection.send(response(b"0123456789", *fields, b'ETag: "1"'))

    return script


@pytest.mark.parametrize(
    ("header", "expected"), [(b"Range: bytes=2-3", (b"206", b"23")), (b'If-None-Match: "1"', (b"304", b""))]
)
def test_range_and_conditional_requests_share_a_fetch_and_fill_the_cache(
    header: bytes, expected: tuple[bytes, bytes]
) -> None:
    go = threading.Event()
    with caching(selecting_script(MINUTE, go=go)) as (proxy, origin), ExitStack() as stack:
        socks = [stack.enter_context(proxy.connect()) for _ in range(5)]
        for sock in socks:
            sock.sendall(GET[:-2] + header + b"\r\n\r\n")
        slots = proxy.server.config.cache.store.slots.values()
        until(lambda: proxy.call(lambda: [len(f.waiting) for s in slots for f in s.fetches.values()]) == [4])
        go.set()
        assert {(head[9:12], text) for head, text in map(read_response, socks)} == {expected}
        assert body(ask(proxy)) == b"0123456789"
        assert len(origin.requests) == 2


@pytest.mark.parametrize(
    ("fields", "body_max", "headers"),
    [
        ([MINUTE], 9, []),
        ([], 10, []),
        ([MINUTE, b"Set-Cookie: a=b"], 10, []),
        ([MINUTE, b"Vary: Range"], 10, []),
        ([MINUTE], 10, ["Cookie: a=b"]),
        ([MINUTE], 10, ["Cookie: a=b", 'If-None-Match: "1"']),
    ],
)
def test_uncacheable_resource_is_never_fetched_in_full(
    fields: list[bytes], body_max: int, headers: list[str]
) -> None:
    with caching(selecting_script(*fields), replace(ROUTE, cache=RouteCache(body_max=body_max))) as (
        proxy,
        origin,
    ):
        for _ in range(3):
            reply = ask(proxy, "/", "Range: bytes=2-3", *headers)
            assert (reply[9:12], b"; detail=" in reply) in ((b"206", True), (b"304", False))
        await_background(proxy)
        assert [b"Range:" in each for each in origin.requests] == [True] * 3


def test_304_without_caching_headers_causes_one_full_fetch_of_an_uncacheable_page() -> None:
    with caching(selecting_script()) as (proxy, origin):
        for _ in range(3):
            assert ask(proxy, "/", 'If-None-Match: "1"')[9:12] == b"304"
            await_background(proxy)
        assert len(origin.requests) == 4


def test_purge_during_a_range_request_is_not_undone_by_the_fetch_that_follows() -> None:
    responses: Queue[bytes] = Queue()
    responses.put(response(b"old", MINUTE, b'ETag: "1"'))
    with caching(queued_script(responses)) as (proxy, origin), proxy.connect() as sock:
        ask(proxy)
        age_cache(proxy)
        sock.sendall(GET[:-2] + b"Range: bytes=0-0\r\n\r\n")
        await_requests(origin, 2)
        purge(proxy, path="/")
        responses.put(response(b"o", MINUTE, b'ETag: "1"', b"Content-Range: bytes 0-0/3", status=b"206 Part"))
        await_requests(origin, 3)
        assert b"If-None-Match" not in origin.requests[2]
        responses.put(NEW)
        assert body(ask(proxy)) == b"new"
