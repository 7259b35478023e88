"""How plugin hooks change requests and responses, checked on raw bytes."""

import socket
import threading
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.plugin import install, plugin, proxy_with_hooks, source_of
from harness.wire.proxy import (
    Connection,
    Origin,
    Proxy,
    read_all,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Endpoint, PluginCode, PluginUse, Respond, Route, Upstream, UpstreamLimits
from lb.plugin.loader import source_digest

pytestmark = pytest.mark.core

GET = b"GET /a?b=c HTTP/1.1\r\nHost: shop.example\r\n\r\n"
CLOSE = b"GET /a HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
REJECTING = """
def on_request(self, req):
    return reply(403, {"X-Why": "no"}, "not you\\n")
"""
NOTES_ENDS = """
def start(self):
    self.ends = []
def on_request(self, req):
    return None
def on_finish(self, req, end):
    self.ends.append((end.status, end.outcome, end.backend))
"""


def test_plugin_reply_keeps_the_connection_and_skips_the_backend() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": REJECTING}) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(2):
            sock.sendall(GET)
            head, body = read_response(sock)
            assert head.startswith(b"HTTP/1.1 403 Forbidden\r\n")
            assert b"X-Why: no\r\n" in head
            assert body == b"not you\n"
        sock.sendall(GET.replace(b"GET", b"HEAD"))
        assert b"Content-Length: 8\r\n" in sock.recv(65536)
        assert not origin.connections


@pytest.mark.parametrize("expects", [b"", b"Expect: 100-continue\r\n"])
def test_plugin_reply_during_an_upload_is_not_lost(expects: bytes) -> None:
    head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n" + expects + b"\r\n"
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": REJECTING}) as proxy,
    ):
        with proxy.connect() as sock:
            sock.sendall(head + b"x" * 1000)
            reply = read_all(sock)
        assert reply.startswith(b"HTTP/1.1 403 ")
        assert b"\r\nConnection: close\r\n" in reply


def test_pipelined_requests_get_responses_in_order() -> None:
    hooks = """
    def on_request(self, req):
        return reply(200, body=req.path) if req.path != "/a" else None
    """
    with (
        Origin(response_script(response(b"back"))) as origin,
        proxy_with_hooks([origin], {"one": hooks}) as proxy,
    ):
        with proxy.connect() as sock:
            sock.sendall(GET + GET.replace(b"/a?b=c", b"/x") + GET)
            buffer = bytearray()
            bodies = [read_response(sock, buffer)[1] for _ in range(3)]
        assert bodies == [b"back", b"/x", b"back"]


def test_backend_receives_the_request_as_the_plugin_changed_it() -> None:
    hooks = """
    def on_request(self, req):
        assert (req.method, req.path, req.query, req.host) == ("GET", "/a", "b=c", "shop.example")
        assert (req.listener, req.route, req.upstream) == ("web", "", "app")
        assert req.client == "127.0.0.1" and req.scheme == "http" and not req.has_body
        req.headers.set("X-One", "1")
        req.headers.append("X-Two", "b")
        req.headers.remove("X-Gone")
        req.headers.rename("X-Old", "X-New")
        req.rewrite("/other?q=1")
        req.set_host("inner.example")
        req.request_id = "named-by-us"
    """
    sent = (
        b"GET /a?b=c HTTP/1.1\r\nHost: shop.example\r\nX-Gone: 1\r\nX-Two: a\r\nX-Old: z\r\n"
        b"X-Forwarded-For: 6.6.6.6\r\nConnection: close\r\n\r\n"
    )
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(sent).startswith(b"HTTP/1.1 200")
        (got,) = origin.requests
    assert got.startswith(b"GET /other?q=1 HTTP/1.1\r\nX-Request-ID: named-by-us\r\n")
    for line in (b"Host: inner.example", b"X-One: 1", b"X-Two: a", b"X-Two: b", b"X-New: z",
                 b"X-Forwarded-Host: shop.example", b"X-Forwarded-For: 127.0.0.1"):  # fmt: skip
        assert b"\r\n" + line + b"\r\n" in got, got
    assert b"X-Gone" not in got
    assert got.count(b"\r\nHost:") == 1


def test_plugin_does_not_see_the_forwarding_headers_of_a_client() -> None:
    hooks = """
    def on_request(self, req):
        asked = [req.headers.get(f"x-forwarded-{name}") for name in ("for", "host", "proto", "user")]
        return reply(200, body=repr([req.client, asked, list(req.headers)]))
    """
    forged = b"".join(b"X-Forwarded-%b: 6.6.6.6\r\n" % name for name in (b"For", b"Host", b"Proto", b"User"))
    with proxy_with_hooks([], {"one": hooks}) as proxy:
        seen = proxy.talk(CLOSE[:-2] + forged + b"\r\n")

    assert b"127.0.0.1" in seen
    assert b"6.6.6.6" not in seen


@pytest.mark.parametrize("name", ["Content-Length", "Transfer-Encoding", "Host"])
def test_plugin_cannot_set_framing_headers(name: str) -> None:
    hooks = f"""
    def on_request(self, req):
        req.headers.set("{name}", "5")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(CLOSE).startswith(b"HTTP/1.1 500 ")
        assert not origin.requests


def transforming(way: str) -> str:
    return f"""
    class Upper:
        def chunk(self, data): return data.upper()
        def end(self): return b"!"
    def on_{way}(self, req{", res" if way == "response" else ""}):
        {"req" if way == "request" else "res"}.transform_body(self.Upper())
    """


@pytest.mark.parametrize(
    "body", [b"Content-Length: 3\r\n\r\nabc", b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"]
)
def test_request_body_is_transformed(body: bytes) -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": transforming("request")}) as proxy,
    ):
        head = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n"
        assert proxy.talk(head + body).startswith(b"HTTP/1.1 200")
        (got,) = origin.requests
    assert b"\r\nContent-Length: 4\r\n" in got
    assert got.endswith(b"\r\n\r\nABC!")


def test_replace_body_works_with_or_without_a_client_body() -> None:
    hooks = """
    def on_request(self, req):
        req.replace_body(b"ours")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(CLOSE).startswith(b"HTTP/1.1 200")
        post = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 6\r\n\r\ntheirs"
        assert proxy.talk(post).startswith(b"HTTP/1.1 200")
        for got in origin.requests:
            assert b"\r\nContent-Length: 4\r\n" in got
            assert got.endswith(b"\r\n\r\nours")


@pytest.mark.parametrize(
    ("reply", "request_", "body"),
    [
        (response(b"abc"), CLOSE, b"\r\n\r\n3\r\nABC\r\n1\r\n!\r\n0\r\n\r\n"),
        (response(b"abc"), b"GET / HTTP/1.0\r\n\r\n", b"\r\n\r\nABC!"),
        (response(b"abc"), CLOSE.replace(b"GET", b"HEAD"), b"\r\n\r\n"),
        (b"HTTP/1.1 204 No Content\r\n\r\n", CLOSE, b"\r\n\r\n"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n", CLOSE,
         b"\r\n\r\n2\r\nAB\r\n1\r\n!\r\n0\r\n\r\n"),
    ],
)  # fmt: skip
def test_response_body_is_transformed(reply: bytes, request_: bytes, body: bytes) -> None:
    def script(connection: Connection, number: int) -> None:
        request = connection.request()
        assert request is not None
        connection.send(reply.partition(b"\r\n\r\n")[0] + b"\r\n\r\n" if request[:4] == b"HEAD"
                        else reply)  # fmt: skip

    with Origin(script) as origin, proxy_with_hooks([origin], {"one": transforming("response")}) as proxy:
        got = proxy.talk(request_)
    assert got.endswith(body), got
    assert b"Content-Length: 3" not in got


def test_transformed_response_respects_client_backpressure() -> None:
    size = 8 << 20
    with (
        Origin(response_script(response(b"a" * size))) as origin,
        proxy_with_hooks([origin], {"one": transforming("response")}) as proxy,
        proxy.connect_slowly() as sock,
    ):
        sock.sendall(CLOSE)
        until(lambda: proxy.is_write_blocked, "a client that reads no more")
        got = read_all(sock)
        assert got.count(b"A") == size


def test_on_response_edits_backend_and_local_responses() -> None:
    hooks = """
    def on_request(self, req):
        return reply(429) if req.path == "/no" else None
    def on_response(self, req, res):
        res.headers.set("X-Seen", f"{res.status} {res.backend or 'ours'}")
        res.headers.remove("Server")
        if res.status == 500:
            res.status = 502
    """
    reply = response(b"ok", b"Server: secret", status=b"500 Oh")
    routes = [Route("r", path="/given", respond=Respond(200, body="r"))]
    with (
        Origin(response_script(reply)) as origin,
        proxy_with_hooks([origin], {"one": hooks}, routes=routes) as proxy,
    ):
        got = proxy.talk(CLOSE)
        assert got.startswith(b"HTTP/1.1 502 Bad Gateway\r\n")
        assert b"secret" not in got
        assert b"X-Seen: 500 " + origin.address.encode() in got
        assert b"X-Seen: 429 ours" in proxy.talk(CLOSE.replace(b"/a", b"/no"))
        assert b"X-Seen: 200 ours" in proxy.talk(CLOSE.replace(b"/a", b"/given"))
        origin.close()
        proxy.install(endpoints=[])
        assert b"X-Seen: 503 ours" in proxy.talk(CLOSE)


def test_on_response_can_replace_the_response() -> None:
    hooks = """
    def on_response(self, req, res):
        return reply(200, body="instead\\n")
    """
    with (
        Origin(response_script(response(b"x" * 100_000))) as origin,
        proxy_with_hooks([origin], {"one": hooks}) as proxy,
        proxy.connect() as sock,
    ):
        for _ in range(2):
            sock.sendall(GET)
            assert read_response(sock)[1] == b"instead\n"
        until(lambda: proxy.busy == 0, "no connection left")


def test_response_hooks_run_in_reverse_order() -> None:
    hooks = """
    def on_request(self, req):
        req.headers.append("X-Way", self.name)
    def on_response(self, req, res):
        res.headers.append("X-Back", self.name)
    """
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks, "two": hooks, "three": hooks}) as proxy,
    ):
        got = proxy.talk(CLOSE)
        asked = origin.requests[0]
    names = [b"one", b"two", b"three"]
    assert [line[7:] for line in asked.split(b"\r\n") if line.startswith(b"X-Way")] == names
    assert [line[8:] for line in got.split(b"\r\n") if line.startswith(b"X-Back")] == names[::-1]


def test_plugins_after_a_reply_are_not_called() -> None:
    after = NOTES_ENDS
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": REJECTING, "two": after}) as proxy,
    ):
        proxy.talk(CLOSE)
        assert plugin(proxy, "two").ends == []


@pytest.mark.parametrize("way", ["prefer", "forbid"])
def test_backends_are_preferred_and_forbidden(way: str) -> None:
    hooks = f"""
    def on_request(self, req):
        assert set(req.backends) == {{"a", "b"}}
        req.{way}("b")
    """
    with Origin(response_script(response(b"a"))) as one, Origin(response_script(response(b"b"))) as two:
        endpoints = [Endpoint("a", one.address), Endpoint("b", two.address)]
        with proxy_with_hooks(endpoints, {"one": hooks}) as proxy:
            got = {proxy.talk(CLOSE)[-1:] for _ in range(6)}
    assert got == {b"b" if way == "prefer" else b"a"}


def test_pinned_ntlm_connection_respects_forbid() -> None:
    hooks = """
    def on_request(self, req):
        req.forbid(req.headers.get("X-Forbid"))
    """
    raw_request = b"GET / HTTP/1.1\r\nHost: a\r\nAuthorization: NTLM hello\r\nX-Forbid: %b\r\n\r\n"
    with Origin(response_script(response(b"a"))) as one, Origin(response_script(response(b"b"))) as two:
        endpoints = [Endpoint("a", one.address), Endpoint("b", two.address)]
        with proxy_with_hooks(endpoints, {"one": hooks}) as proxy, proxy.connect() as sock:
            for forbidden, asked in ((b"a", b"b"), (b"c", b"b"), (b"b", b"a")):
                sock.sendall(raw_request % forbidden)
                assert read_response(sock)[1] == asked


def test_retry_respects_forbid() -> None:
    hooks = """
    def on_request(self, req):
        req.forbid("b")
    """
    with Origin(lambda connection, number: connection.reset()) as one, \
            Origin(response_script(response(b"b"))) as two:  # fmt: skip
        endpoints = [Endpoint("a", one.address), Endpoint("b", two.address)]
        with proxy_with_hooks(endpoints, {"one": hooks}) as proxy:
            assert proxy.talk(CLOSE).startswith(b"HTTP/1.1 502 ")
            assert not two.requests


def test_on_finish_is_called_once_for_every_outcome() -> None:
    def script(connection: Connection, number: int) -> None:
        request = connection.request()
        if request is not None and b"/cut" in request:
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nabc")
        elif request is not None and b"/gone" not in request:
            connection.send(response())
        elif request is not None:
            connection.request()  # Blocks until the client disconnects.

    policy = Upstream("app")
    with Origin(script) as origin, proxy_with_hooks([origin], {"one": NOTES_ENDS}, upstream=policy) as proxy:
        proxy.talk(CLOSE)
        proxy.talk(CLOSE.replace(b"/a", b"/cut"))
        with proxy.connect() as sock:
            sock.sendall(CLOSE.replace(b"/a", b"/gone"))
            until(lambda: len(origin.requests) == 3, "it has come")
            leave(sock)
        ends = plugin(proxy).ends
        until(lambda: len(ends) == 3, "three ends")
        assert ends == [
            (200, "ok", origin.address),
            (200, "backend_closed", origin.address),
            (499, "client_closed", origin.address),
        ]


# --- Async hooks ----------------------------------------------------------------------------------

WAITS = """
def start(self):
    self.gate = asyncio.Event()
    self.waiting = 0
async def on_request(self, req):
    self.waiting += 1
    await self.gate.wait()
    req.headers.set("X-Waited", "1")
    return reply(200, body="by the hook") if req.path == "/own" else None
"""


def open_gate(proxy: Any) -> None:
    proxy.call(plugin(proxy).gate.set)


def test_async_hook_holds_the_body_and_the_next_pipelined_request() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS}) as proxy,
        proxy.connect() as sock,
    ):
        body = b"x" * 300_000
        sock.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 300000\r\n\r\n" + body[:1000])
        until(lambda: plugin(proxy).waiting == 1, "it waits")
        open_gate(proxy)
        sock.sendall(body[1000:] + GET.replace(b"/a?b=c", b"/own"))
        buffer = bytearray()
        assert read_response(sock, buffer)[1] == b"ok"
        assert read_response(sock, buffer)[1] == b"by the hook"
        (got,) = origin.requests
        assert got.endswith(body)
        assert b"X-Waited: 1\r\n" in got


def test_client_disconnect_cancels_an_async_request_hook() -> None:
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": WAITS}) as proxy:
        with proxy.connect() as sock:
            sock.sendall(GET)
            until(lambda: plugin(proxy).waiting == 1, "it waits")
            leave(sock)
        until(lambda: proxy.clients == 0, "the client gone")
        assert not origin.requests


RETURNS_FUTURE = """
def on_request(self, req):
    return asyncio.get_running_loop().create_future()
"""


@pytest.mark.parametrize("hooks", [WAITS, RETURNS_FUTURE], ids=["coroutine", "future"])
def test_async_hook_timeout_is_a_plugin_failure(hooks: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.proxy.exchanges.plugin_hooks.HOOK_TIMEOUT_S", 0.05)
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(CLOSE).startswith(b"HTTP/1.1 500 ")
        assert not origin.requests


WAITS_BACK = """
def start(self):
    self.gate = asyncio.Event()
    self.waiting = 0
async def on_response(self, req, res):
    self.waiting += 1
    await self.gate.wait()
    res.headers.set("X-Waited", "1")
"""


@pytest.mark.parametrize("size", [2, 3 << 20])
def test_async_response_hook_loses_no_data(size: int) -> None:
    with (
        Origin(response_script(response(b"y" * size))) as origin,
        proxy_with_hooks([origin], {"one": WAITS_BACK}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        until(lambda: plugin(proxy).waiting == 1, "it waits")
        open_gate(proxy)
        head, body = read_response(sock)
        assert b"X-Waited: 1\r\n" in head
        assert body == b"y" * size
        sock.sendall(GET)
        assert len(read_response(sock)[1]) == size


def test_backend_close_during_an_async_hook_truncates_the_response() -> None:
    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nabc")

    with (
        Origin(script) as origin,
        proxy_with_hooks([origin], {"one": WAITS_BACK}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        until(lambda: plugin(proxy).waiting == 1, "it waits")
        open_gate(proxy)
        assert read_all(sock).endswith(b"abc")


def test_client_disconnect_during_an_async_response_hook_leaks_nothing() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": WAITS_BACK}) as proxy,
    ):
        with proxy.connect() as sock:
            sock.sendall(GET)
            until(lambda: plugin(proxy).waiting == 1, "it waits")
            leave(sock)
        until(lambda: proxy.clients == 0 and proxy.busy == 0, "all gone")


def test_timed_out_request_is_not_forwarded_during_its_response_hook() -> None:
    """Regression: it was dequeued while a hook handled its 504, and leaked a backend slot."""
    go = threading.Event()

    upstream = Upstream("app", limits=UpstreamLimits(requests_per_backend=1, queue_timeout=60.0))
    route = Route("timed", path="/timed", upstream="app", timeout=0.3)
    asks = "    if res.status == 200:\n        return\n"
    looks = WAITS_BACK.replace("    self.waiting += 1", asks + "    self.waiting += 1")
    with (
        Origin(response_script(response(), go)) as origin,
        proxy_with_hooks([origin], {"one": looks}, upstream=upstream, routes=[route]) as proxy,
        proxy.connect() as first,
        proxy.connect() as second,
    ):
        first.sendall(GET)
        until(lambda: origin.requests, "a busy backend")
        second.sendall(GET.replace(b"/a", b"/timed"))
        until(lambda: plugin(proxy).waiting == 1, "it has had its time")
        go.set()
        assert read_response(first)[1] == b"ok"
        proxy.await_ticks(1)
        open_gate(proxy)
        assert read_response(second)[0].startswith(b"HTTP/1.1 504 ")
        assert len(origin.requests) == 1


# --- Reloads --------------------------------------------------------------------------------------


def test_old_plugin_code_stops_after_its_last_request() -> None:
    old = (
        WAITS
        + """
stopped = 0
def stop(self):
    self.stopped += 1
def on_response(self, req, res):
    res.headers.set("X-Code", "old")
"""
    )
    new = """
    def on_response(self, req, res):
        res.headers.set("X-Code", "new")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": old}) as proxy:
        before = plugin(proxy)
        with proxy.connect() as sock:
            sock.sendall(GET)
            until(lambda: before.waiting == 1, "it waits")
            install(proxy, {"one": new})
            assert b"X-Code: new" in proxy.talk(CLOSE)
            assert before.stopped == 0
            proxy.call(before.gate.set)
            assert b"X-Code: old" in read_response(sock)[0]
        until(lambda: before.stopped == 1, "it is stopped")


def test_removed_listener_keeps_its_plugins_for_open_connections() -> None:
    """Regression: the new config could not be applied."""
    source = source_of("one", REJECTING)
    code = PluginCode("one", source_digest(source), "one.py", "one")
    use = PluginUse("one", "listener.web.plugins", "closed", "{}")
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        listener = replace(proxy.listener, plugins=(use,))
        plans = replace(proxy._plans, listeners=(listener,), code=(code,))
        sources = {code.digest: source}
        proxy.call(lambda: proxy.server.config.install(plans, None, None, None, None, sources))
        with proxy.connect() as sock:
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 403 ")
            proxy.install(replace(plans, listeners=(), code=()))
            sock.sendall(GET)
            assert read_response(sock)[0].startswith(b"HTTP/1.1 403 ")


def test_unchanged_plugin_keeps_its_state_across_a_reload() -> None:
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": NOTES_ENDS}) as proxy,
    ):
        proxy.talk(CLOSE)
        before = plugin(proxy)
        install(proxy, {"one": NOTES_ENDS, "two": REJECTING})
        assert plugin(proxy) is before
        assert len(before.ends) == 1


def test_route_with_several_paths_has_one_plugin_instance() -> None:
    source = source_of("one", "def start(self):\n    SEEN.append(self)")
    code = PluginCode("one", source_digest(source), "one.py", "one")
    use = PluginUse("one", "route.both.plugins", "closed", "{}")
    routes = tuple(Route("both", path=path, upstream="app", plugins=(use,)) for path in ("/a", "/b"))
    with Origin(response_script(response())) as origin, Proxy([origin]) as proxy:
        plans = replace(proxy._plans, routes=routes, code=(code,))
        sources = {code.digest: source}
        proxy.call(lambda: proxy.server.config.install(plans, None, None, None, None, sources))
        one = plugin(proxy)
        assert one.start.__globals__["SEEN"] == [one]


def test_websocket_upgrade_runs_the_request_hook() -> None:
    hooks = NOTES_ENDS.replace("return None", "req.headers.set('X-Up', str(req.wants_upgrade))")

    def script(connection: Connection, number: int) -> None:
        connection.request()
        connection.send(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n"
                        b"Upgrade: websocket\r\n\r\n")  # fmt: skip
        connection.send(connection.sock.recv(100))

    with Origin(script) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        with proxy.connect() as sock:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\n"
                         b"Upgrade: websocket\r\n\r\n")  # fmt: skip
            assert sock.recv(65536).startswith(b"HTTP/1.1 101 ")
            sock.sendall(b"hello")
            assert read_exactly(sock, 5) == b"hello"
        until(lambda: plugin(proxy).ends, "its end")
        assert b"X-Up: True" in origin.requests[0]
        assert plugin(proxy).ends[0][0] == 101


def leave(sock: socket.socket) -> None:
    """Close with a TCP reset, because a FIN may be only a half-close."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    sock.close()


def read_exactly(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        more = sock.recv(count - len(data))
        assert more, data
        data += more
    return data


@pytest.mark.parametrize(
    ("received", "change", "is_pinned"),
    [
        ("NTLM a", 'set("X-A", "1")', True),
        ("NTLM a", 'remove("Authorization")', False),
        ("Basic a", 'set("authorization", "NTLM a")', True),
        ("Basic a", 'set("X-A", "1")', False),
    ],
)
def test_connection_is_pinned_by_the_authorization_after_plugins(
    received: str, change: str, is_pinned: bool
) -> None:
    hooks = {"one": f"def on_request(self, req): req.headers.{change}"}
    request = f"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAuthorization: {received}\r\n\r\n"
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], hooks) as proxy:
        for _ in range(2):
            assert proxy.talk(request.encode()).startswith(b"HTTP/1.1 200")
        assert len(origin.connections) == (2 if is_pinned else 1)
