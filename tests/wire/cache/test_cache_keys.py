"""The cache key and Vary follow the request as it is forwarded, after all header changes."""

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from random import Random

import pytest
from h2.connection import H2Connection
from h2.events import Event, RequestReceived

from harness.wire.cache import MINUTE, ROUTE, age_cache, ask, await_background, body, caching, counting_script
from harness.wire.plugin import install
from harness.wire.proxy import LISTENER, Connection, Proxy, response
from http2.harness import connect, h2_script
from lb.http.header_policy import is_identity_header
from lb.model import RouteCache, Upstream
from lb.net.tls import HTTP2

Headers = Sequence[tuple[bytes, bytes]]

# Each family holds headers that a careless cache would confuse with each other, or with none.
FAMILIES = {
    "x-lang": ["X-Lang: de", "x-lang: de", "X-Lang: DE", "X-Lang: de, fr", "X-Lang: de,fr",
               "X-Lang: fr", "X-Lang:", "X.Lang: de", "X_Lang: de", "X_Lang: fr",
               "Connection: X-Lang", "Connection: X_Lang", "X-Set: fr", "X-Remove: 1"],
    "user_id": ["user_id: a", "user_id: b", "user-id: a", "Connection: user_id",
                "X-Note: application/grpc", "X-Note: application/grpc"],
    "accept-encoding": ["Accept-Encoding: gzip", "Accept-Encoding: identity, gzip;q=0",
                        "Accept-Encoding: identity", "Accept-Encoding: gzip, br",
                        "Accept-Encoding: br, gzip", "Connection: Accept-Encoding"],
    "cookie": ["Cookie: _ga=1", "Cookie: _ga=2; a=1", "Cookie: a=1", "Cookie: a=2; _ga_X=1",
               "Cookie: _gb=1", 'Cookie: a="1; _ga=1"', "Cookie: _ga=1, a=1", "Connection: Cookie"],
    "via": ["Via: 1.1 one", "Via: 1.1 two", "Connection: Via"],
    "te": ["TE: trailers", "Connection: TE"],
    "max-forwards": ["Max-Forwards: 3", "Max-Forwards: 4"],
    "content-length": ["Content-Length: 0"],
    "host": ["X-Host-To: b", "X-Host-To: c", "X-Forwarded-Host: b"],
    "x-forwarded-host": ["X-Forwarded-Host: b", "X-Forwarded-Host: c", "X-Host-To: b"],
    "x-forwarded-proto": ["X-Forwarded-Proto: https", "X-Forwarded-Proto: ws"],
    "x-forwarded-port": ["X-Forwarded-Port: 1", "Connection: X-Forwarded-Port"],
}  # fmt: skip
CONTROL = b"s-maxage=600, stale-while-revalidate=9999999"
REWRITES = """
    def on_request(self, req):
        if value := req.headers.get("x-set"):
            req.headers.set("X-Lang", value)
        if req.headers.get("x-remove"):
            req.headers.remove("x-lang")
        if value := req.headers.get("x-host-to"):
            req.set_host(value)
"""


def render(target: bytes, headers: Headers) -> tuple[bytes, bytes]:
    """Return Vary and a body that shows every line that a backend may read under that name."""

    def fold(name: bytes) -> bytes:
        return re.sub(rb"[^a-z0-9]", b"-", name.lower())

    vary = target.split(b"/")[1]
    seen = [(name.lower(), value.strip()) for name, value in headers if fold(name) == fold(vary)]
    return vary, repr(seen).encode()


def http1_backend(connection: Connection, _: int) -> None:
    while (request := connection.request()) is not None:
        first, *lines = request.strip().split(b"\r\n")
        vary, text = render(first.split()[1], [line.partition(b":")[::2] for line in lines])
        connection.send(response(text, b"Cache-Control: " + CONTROL, b"Vary: " + vary))


def http2_backend(h2: H2Connection, event: Event, *_: object) -> None:
    if isinstance(event, RequestReceived):
        headers = [(b"host" if n == b":authority" else n, v) for n, v in event.headers]
        vary, text = render(dict(headers)[b":path"], headers)
        fields = [(b":status", b"200"), (b"cache-control", CONTROL), (b"vary", vary)]
        h2.send_headers(event.stream_id, [*fields, (b"content-length", b"%d" % len(text))])
        h2.send_data(event.stream_id, text, end_stream=True)


def fetch(proxy: Proxy, path: str, lines: list[str], *, http2: bool) -> tuple[bytes, bool]:
    """Return the response body, and whether it was a hit."""
    if not http2:
        reply = ask(proxy, path, *lines)
        assert reply.startswith(b"HTTP/1.1 200"), reply
        return body(reply), b"; hit;" in reply
    pairs = [line.encode().partition(b":")[::2] for line in lines if "Connection" not in line]
    with connect(proxy) as client:
        client.authority = b"a"
        got = client.ask(path.encode(), *[(name.lower(), value.strip()) for name, value in pairs])
    assert got.status == 200
    return got.body, b"; hit;" in got.fields.get(b"cache-status", b"")


@pytest.mark.parametrize(
    ("upstream", "trusted", "plugin"),
    [
        (Upstream("app"), False, False),
        (Upstream("app", underscores_in_headers=True), True, True),
        (Upstream("app", underscores_in_headers=True, via=False, host_header="fixed.example"), False, True),
        (Upstream("app", protocol=HTTP2), True, False),
    ],
)
def test_a_hit_is_what_the_backend_would_have_returned(
    upstream: Upstream, trusted: bool, plugin: bool
) -> None:
    """
    Requests share a URL at random. Each hit is compared with a miss for an unused URL.

    Entries expire now and then, so some of the hits come from background fetches.
    """
    route = replace(ROUTE, cache=RouteCache(ignore_cookies=("_ga*",)))
    rng, numbers, hits = Random(1), count(), 0
    listener = replace(LISTENER, trusted_proxies=("127.0.0.0/8",) if trusted else ())
    if trusted:
        names = {line.partition(":")[0].lower().encode() for lines in FAMILIES.values() for line in lines}
        passed = sorted(name.decode() for name in names if is_identity_header(name))
        listener = replace(listener, trusted_headers=tuple(passed))
    script = h2_script(http2_backend) if upstream.protocol == HTTP2 else http1_backend
    with caching(script, route, memory=10**7, upstream=upstream, listener=listener) as (proxy, _):
        if plugin:
            install(proxy, {"rewrites": REWRITES})
        for name, choices in FAMILIES.items():
            for _ in range(4 * len(choices)):
                lines = rng.sample(choices, rng.randint(0, min(2, len(choices))))
                http2 = rng.randrange(4) == 0
                if rng.randrange(8) == 0:
                    await_background(proxy)
                    proxy.call(lambda: age_cache(proxy))
                text, hit = fetch(proxy, f"/{name}/shared", lines, http2=http2)
                if hit:
                    hits += 1
                    expected = fetch(proxy, f"/{name}/{next(numbers)}", lines, http2=http2)
                    assert (text, False) == expected, (name, lines, http2)
    assert hits > 40


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (["HX-Request: true", "Connection: HX-Request"], ["HX-Request: true"]),
        (["HX.Request: true"], []),
        (["HX_Request: true"], []),
        (["Accept: application/json", "Connection: Accept"], ["Accept: application/json"]),
        (["Accept: application/json;q=0, text/html"], ["Accept: application/json"]),
        (["Accept: text/html", "Accept: application/json"], ["Accept: application/json"]),
        (["Origin: https://b.example", "Connection: Origin"], ["Origin: https://b.example"]),
        (["X.HTTP.Method.Override: HEAD"], []),
        (["X_HTTP_Method_Override: HEAD"], []),
        (["api_key: alice"], ["api_key: bob"]),
        (["Api.Key: alice"], []),
    ],
)
def test_requests_that_differ_for_the_backend_share_no_entry_without_vary(
    first: list[str], second: list[str]
) -> None:
    with caching(counting_script(MINUTE), upstream=Upstream("app", underscores_in_headers=True)) as (
        proxy,
        _,
    ):
        assert [body(ask(proxy, "/", *lines)) for lines in (first, second)] == [b"1", b"2"]


def test_a_keyed_header_that_a_plugin_sets_separates_public_responses() -> None:
    hooks = """
    def on_request(self, req):
        if req.headers.get("x-part"):
            req.headers.set("HX-Request", "true")
    """
    with caching(counting_script(b"Cache-Control: public, max-age=60")) as (proxy, _):
        install(proxy, {"parts": hooks})
        assert body(ask(proxy, "/", "X-Part: 1")) == b"1"
        assert body(ask(proxy)) == b"2"
        assert body(ask(proxy, "/", "HX-Request: true")) == b"1"


def test_a_hit_ignores_a_range_that_would_not_be_forwarded() -> None:
    with caching(response(b"0123456789", MINUTE)) as (proxy, _):
        ask(proxy)
        assert body(ask(proxy, "/", "Range: bytes=2-4", "Connection: Range")) == b"0123456789"


def test_a_new_upstream_host_gets_new_entries() -> None:
    with caching(counting_script(MINUTE), upstream=Upstream("app", host_header="one.example")) as (proxy, _):
        assert body(ask(proxy)) == body(ask(proxy)) == b"1"
        proxy.install(replace(proxy._plans, upstreams=(Upstream("app", host_header="two.example"),)))
        assert body(ask(proxy)) == b"2"


def test_a_304_can_add_a_header_to_vary() -> None:
    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if b"If-None-Match" in request:
                connection.send(b"HTTP/1.1 304 Not Modified\r\nVary: X-Lang\r\n\r\n")
            else:
                connection.send(response(b"de" if b": de" in request else b"en", MINUTE, b"ETag: 1"))

    with caching(script) as (proxy, _):
        ask(proxy)
        age_cache(proxy)
        assert body(ask(proxy)) == b"en"
        assert body(ask(proxy, "/", "X-Lang: de")) == b"de"


def test_unused_variants_are_evicted_before_used_ones() -> None:
    with caching(counting_script(MINUTE, b"Vary: Accept-Encoding")) as (proxy, _):
        assert body(ask(proxy)) == body(ask(proxy)) == b"1"
        for number in range(20):
            ask(proxy, "/", f"Accept-Encoding: x{number}")
        assert body(ask(proxy)) == b"1"
