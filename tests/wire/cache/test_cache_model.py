"""
A model-based test of the cache with ranges and preconditions.

Random clients of two workers request a resource that changes, expires and is invalidated. Each response
must be what a simple server would send for that very request. The same sequence then runs with memos
disabled, and must give the same results.
"""

import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from random import Random
from typing import NamedTuple

import pytest

from harness.wire.cache import ROUTE, age_cache, await_background, purge
from harness.wire.proxy import Connection, Proxy, read_response, response
from http2.harness import connect
from lb.http.caching import cache_policy
from lb.http.message import header_values
from lb.http1 import fast_parser, parser
from lb.model import RouteCache
from lb.proxy.clients.http1 import ClientConnection
from wire.cache.test_cache_shared import two_workers

pytestmark = pytest.mark.pure_only("a compiled build cannot switch to the plain parser")

STEPS = 150
SMALL, LARGE = 40, 70_000  # A large body is streamed, and a short range of it is copied alone.
ROUTES = {
    "revalidate": replace(ROUTE, cache=RouteCache(ignore_cookies=("_ga",))),
    "background": replace(ROUTE, cache=RouteCache(stale=10.0**7, ignore_cookies=("_ga",))),
}
RANGES = {"bytes=4-8": slice(4, 9), "bytes=-3": slice(-3, None), "bytes=999999-": slice(999_999, None)}
Headers = dict[str, str]


class Result(NamedTuple):
    status: int
    etag: bytes
    content_range: bytes
    body: bytes


def etag(version: int) -> str:
    return f'"v{version}"'


def modified(version: int) -> str:
    return f"Mon, 01 Jan {2001 + version} 00:00:00 GMT"


def model(method: str, headers: Headers, version: int, size: int) -> Result:
    """Return the response that RFC 9110 prescribes for one version of the resource."""
    tag = etag(version)
    content = Random(f"{version} {headers.get('accept-language')}").randbytes(size)
    status, content_range = 200, ""
    if headers.get("if-match", tag) != tag:
        status, content = 412, b""
    elif is_not_modified(headers, version):
        status, content = 304, b""
    elif method == "GET" and "range" in headers and headers.get("if-range", tag) in (tag, modified(version)):
        start, end, _ = RANGES[headers["range"]].indices(size)
        content = content[start:end]
        status = 206 if content else 416
        content_range = f"bytes {start}-{end - 1}/{size}" if content else f"bytes */{size}"
    return Result(status, tag.encode(), content_range.encode(), content if method == "GET" else b"")


def is_not_modified(headers: Headers, version: int) -> bool:
    if "if-none-match" in headers:
        return headers["if-none-match"] == etag(version)
    return "if-modified-since" in headers and int(headers["if-modified-since"].split()[3]) >= 2001 + version


class Site:
    """The backend. `oldest` is the oldest version that has not been invalidated."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.version = self.oldest = 0

    def serve(self, connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            first, *lines = request.decode().strip().split("\r\n")
            headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
            result = model(first.split()[0], headers, self.version, self.size)
            fields = [b"Cache-Control: max-age=600", b"Vary: Accept-Language", b"ETag: " + result.etag]
            fields.append(b"Last-Modified: " + modified(self.version).encode())
            if result.content_range:
                fields.append(b"Content-Range: " + result.content_range)
            connection.send(response(result.body, *fields, status=b"%d Status" % result.status))

    def allowed_results(self, method: str, headers: Headers, *, from_cache: bool) -> list[Result]:
        readings = [headers]
        if not from_cache:  # A revalidation replaces these two headers with the cache's own.
            replaced = ("if-none-match", "if-modified-since")
            readings.append({name: value for name, value in headers.items() if name not in replaced})
        versions = range(self.oldest if from_cache else self.version, self.version + 1)
        return [model(method, each, version, self.size) for each in readings for version in versions]


def random_headers(rng: Random, site: Site) -> Headers:
    """Return few different headers, so that requests often repeat each other."""
    version = max(0, site.version - rng.randrange(2))
    headers = rng.choice([{}] * 4 + [{"accept-language": "de"}, {"cookie": "_ga=1"}])
    if rng.random() < 0.3:
        headers = {**headers, "range": rng.choice(list(RANGES))}
        headers |= rng.choice([{}, {}, {"if-range": etag(version)}, {"if-range": modified(version)}])
    if rng.random() < 0.3:
        conditions = [("if-none-match", etag(version)), ("if-modified-since", modified(version))]
        headers = dict([*headers.items(), *rng.sample([*conditions, ("if-match", etag(version))], 1)])
    return headers


def ask_http1(sock: socket.socket, method: str, headers: Headers) -> tuple[int, bytes, bytes]:
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    sock.sendall(f"{method} / HTTP/1.1\r\nHost: a\r\n{lines}\r\n".encode())
    if method == "GET":
        head, body = read_response(sock)
        return int(head[9:12]), head, body
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        piece = sock.recv(65536)
        assert piece
        head += piece
    return int(head[9:12]), head, b""


def ask_http2(worker: Proxy, method: str, headers: Headers) -> tuple[int, bytes, bytes]:
    with connect(worker) as client:
        client.authority = b"a"
        fields = [(name.encode(), value.encode()) for name, value in headers.items()]
        got = client.ask(b"/", *fields, method=method.encode())
    lines = b"".join(b"\r\n%b: %b" % each for each in got.lines)
    return got.status, lines, got.body


# Each of these functions clears one memo. They run on the worker's loop before every request.


def forget_selected_ranges(worker: Proxy) -> None:
    for entry in worker.server.config.cache.store._order:
        entry._memo = None


def forget_response_heads(worker: Proxy) -> None:
    for entry in worker.server.config.cache.store._order:
        entry._head = None


def forget_validity(worker: Proxy) -> None:
    for entry in worker.server.config.cache.store._order:
        entry.last_invalidation = -1.0


def forget_copies(worker: Proxy) -> None:
    store = worker.server.config.cache.store
    for entry in tuple(store._order):
        store._drop_copy(entry)


def forget_request_traits(worker: Proxy) -> None:
    worker.server.config.cache._parsed.clear()


def forget_header_names(_: Proxy) -> None:
    for memo in (cache_policy._roles_by_name, parser._request_rule_memo, fast_parser._request_memo):
        memo.clear()


def forget_previous_requests(worker: Proxy) -> None:
    """Forget the parsed headers, and with them the memoised conditions and forwarded headers."""
    worker.server.worker.last_first_request = None, None
    for client in worker.http_clients:
        if isinstance(client, ClientConnection):
            client._head = None


Forget = Callable[[Proxy], None]
MEMOS: tuple[Forget, ...] = (
    forget_selected_ranges,
    forget_response_heads,
    forget_validity,
    forget_copies,
    forget_request_traits,
    forget_header_names,
    forget_previous_requests,
)


def clear_memos(worker: Proxy, disabled: Iterable[Forget]) -> None:
    def clear() -> None:
        for forget in disabled:
            forget(worker)
        # A 416 suspends background fetches for a second, which would make the results depend on timing.
        for slot in worker.server.config.cache.store.slots.values():
            slot.pass_until = 0.0

    worker.call(clear)


def change_site(rng: Random, site: Site, workers: list[Proxy]) -> None:
    """Perhaps let the cached responses expire, change the resource, or invalidate it."""
    event, worker = rng.random(), rng.choice(workers)
    if event < 0.2:
        worker.call(lambda: age_cache(worker))
    elif event < 0.25:
        site.version += 1
    elif event < 0.28:
        site.oldest = site.version
        worker.talk(b"DELETE / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    elif event < 0.31:
        site.oldest = site.version
        for each in workers:
            purge(each, path="/")


def run(route: str, size: int, disabled: tuple[Forget, ...]) -> Iterator[tuple[Result, bool]]:
    """Check each response against the model. Yield it, and whether it came from the cache."""
    rng, site = Random(f"{route} {size}"), Site(size)
    with two_workers(site.serve, ROUTES[route]) as (*workers, _), ExitStack() as stack:
        persistent = {worker: stack.enter_context(worker.connect()) for worker in workers}
        worker = workers[0]
        for step in range(STEPS):
            if step % 3 == 0:  # A fault often needs a second and a third request to show.
                change_site(rng, site, workers)
                worker = rng.choice(workers)
            method, headers = rng.choice(["GET"] * 5 + ["HEAD"]), random_headers(rng, site)
            clear_memos(worker, disabled)
            via = rng.choice(["kept", "kept", "new", "http2"])
            if via == "http2":
                status, head, body = ask_http2(worker, method, headers)
            else:
                sock = persistent[worker] if via == "kept" else stack.enter_context(worker.connect())
                status, head, body = ask_http1(sock, method, headers)
            await_background(worker)
            tag, content_range = (b"".join(header_values(head, name)) for name in (b"etag", b"content-range"))
            result, from_cache = Result(status, tag, content_range, body), b"; hit;" in head
            assert result in site.allowed_results(method, headers, from_cache=from_cache), (step, headers)
            yield result, from_cache


@cache
def results_with_all_memos(route: str, size: int) -> list[tuple[Result, bool]]:
    return list(run(route, size, ()))


@pytest.fixture(autouse=True)
def fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the fast parser, as a compiled build does. It has its own way to collect the conditions."""
    monkeypatch.setattr(fast_parser, "COMPILED", True)


@pytest.mark.parametrize("size", [SMALL, LARGE])
@pytest.mark.parametrize("route", ROUTES)
def test_responses_match_the_model_with_and_without_memos(
    route: str, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = results_with_all_memos(route, size)
    assert {result.status for result, from_cache in results if from_cache} == {200, 206, 304, 416}

    monkeypatch.setattr(fast_parser, "COMPILED", False)
    assert list(run(route, size, ())) == results
    assert list(run(route, size, MEMOS)) == results


@pytest.mark.parametrize("forget", MEMOS)
def test_no_single_memo_changes_a_response(forget: Forget) -> None:
    assert list(run("background", SMALL, (forget,))) == results_with_all_memos("background", SMALL)
