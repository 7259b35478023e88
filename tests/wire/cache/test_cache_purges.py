"""Purged responses are never served again, even if they were still being fetched."""

import threading
from dataclasses import replace

import pytest

from harness.wire.cache import MINUTE, age_cache, ask, body, caching, counting_script, purge
from harness.wire.plugin import install
from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, read_response, response, until
from lb.admin.endpoints.purge_request import parse_purge_request

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


def test_purge_invalidates_only_matching_entries() -> None:
    with caching(counting_script(MINUTE, b'Cache-Tag: a, b\r\nCache-Groups: "c d"')) as (proxy, _):

        def shown() -> list[bytes]:
            return [body(ask(proxy, path)) for path in ("/x", "/y/z")]

        assert shown() == [b"1", b"2"]
        for header, then in (
            ({"tag": "other"}, [b"1", b"2"]),
            ({"tag": "b", "path": "/x"}, [b"3", b"2"]),
            ({"route": "shop", "path": "/y"}, [b"3", b"4"]),
            ({"tag": "c d"}, [b"5", b"6"]),
        ):
            purge(proxy, None, **header)
            assert shown() == then, header


@pytest.mark.parametrize("host", ["a.example", "A.example:8080", "a.example."])
def test_host_purge_ignores_case_port_and_trailing_dot(host: str) -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        assert body(ask(proxy, host=host)) == body(ask(proxy, host=host)) == b"1"
        purge(proxy, host="*.example")
        assert body(ask(proxy, host=host)) == b"2"


@pytest.mark.parametrize(
    ("page", "pattern"),
    [
        ("/wiki/A_(b)", "=/wiki/A_%28b%29"),
        ("/wiki/A%27s", "=/wiki/A's"),
        ("/a%2cb%3A/c", "/a,b:"),
        ("/a/b", "=/a%2Fb"),
        ("/a[1]|", "=/a%5B1%5D%7C"),
    ],
)
def test_path_purge_covers_other_spellings(page: str, pattern: str) -> None:
    with caching(counting_script(MINUTE)) as (proxy, _):
        assert [body(ask(proxy, path)) for path in (page, page, "/a,b:c")] == [b"1", b"1", b"2"]
        purge(proxy, path=pattern)
        assert [body(ask(proxy, path)) for path in (page, "/a,b:c")] == [b"3", b"2"]


@pytest.mark.parametrize("host", ["a", "inner.example"])
@pytest.mark.parametrize("path", ["=/app/page", "=/page"])
def test_purge_by_the_url_that_the_backend_knows(host: str, path: str) -> None:
    hooks = """
    def on_request(self, req):
        req.rewrite("/page")
        req.set_host("inner.example")
    """
    with caching(counting_script(MINUTE)) as (proxy, _):
        install(proxy, {"rewrites": hooks})
        assert body(ask(proxy, "/app/page")) == body(ask(proxy, "/app/page")) == b"1"
        purge(proxy, host=host, path=path)
        assert body(ask(proxy, "/app/page")) == b"2"


@pytest.mark.parametrize("name", ["Cache-Tags", "Surrogate-Key", "xkey"])
@pytest.mark.parametrize("value", ["a|b", "a, b", "a b"])
def test_purge_request_finds_the_response_that_has_the_same_tag_header(name: str, value: str) -> None:
    with caching(counting_script(MINUTE, f"{name}: {value}".encode())) as (proxy, _):
        assert body(ask(proxy)) == body(ask(proxy)) == b"1"
        for tag in parse_purge_request("/", [(name, value)]).tags:
            purge(proxy, tag=tag)
        assert body(ask(proxy)) == b"2"


def test_only_a_trusted_proxy_receives_tags() -> None:
    tags = b"\r\nSurrogate-Key: a b\r\nCache-Tag: c\r\n"

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if b"If-None-Match" in request:
                connection.send(b"HTTP/1.1 304 Not Modified\r\n\r\n")
            else:
                control = b"Cache-Control: no-cache" if b"/pass" in request else MINUTE
                connection.send(response(b"x", control, b"ETag: 1", tags.strip()))

    with caching(script, listener=replace(LISTENER, trusted_proxies=("127.0.0.0/8",))) as (proxy, _):
        responses = [ask(proxy), ask(proxy), ask(proxy, "/pass")]
        age_cache(proxy)
        responses += [ask(proxy), ask(proxy)]  # The 304 does not repeat the tags.
        assert [each.count(tags) for each in responses] == [1] * 5
        proxy.install(replace(proxy._plans, listeners=(replace(proxy.listener, trusted_proxies=()),)))
        hit = ask(proxy)
        assert b"; hit;" in hit
        assert b"Surrogate-Key" not in hit
        assert b"Cache-Tag" not in hit


def test_purge_during_a_fetch_makes_waiters_fetch_again() -> None:
    requested, go = threading.Event(), threading.Event()

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            first = not requested.is_set()
            requested.set()
            if first:
                assert go.wait(DEADLINE_S)
            connection.send(response(b"old" if first else b"new", MINUTE))

    with caching(script) as (proxy, origin), proxy.connect() as before, proxy.connect() as after:
        places = proxy.server.config.cache.store.slots
        before.sendall(GET)
        assert requested.wait(DEADLINE_S)
        purge(proxy, path="/")
        after.sendall(GET)
        until(
            lambda: any(f.waiting for each in places.values() for f in each.fetches.values()),
            "the second request waits for the first response",
        )
        go.set()

        assert read_response(before)[1] == b"old", "it asked before the purge"
        assert read_response(after)[1] == b"new"
        assert body(ask(proxy)) == b"new"
        assert len(origin.requests) == 2
