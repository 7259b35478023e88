"""
Behaviour that is the same for HTTP/1.1 and HTTP/2 clients and backends.

Protocol-specific tests are in `test_forward` and `http2`.
"""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from harness.wire.peers import (
    LONG_TIMEOUTS,
    Http1Client,
    ProtocolPair,
    ReceivedRequest,
    pairs,
    reset_connection,
)
from harness.wire.plugin import plugin, proxy_with_hooks
from harness.wire.proxy import DEADLINE_S, LISTENER, Proxy, until
from lb.http2.codes import ErrorCode
from lb.model import Endpoint, ListenerLimits, Respond, Retries, Route, Upstream, UpstreamTimeouts
from lb.proxy.clients.http2 import Http2Connection

pytestmark = [pytest.mark.core, pairs]
BIG = bytes(range(256)) * 4000


def length(body: bytes) -> tuple[bytes, bytes]:
    return b"content-length", b"%d" % len(body)


# --- Requests -------------------------------------------------------------------------------------


def test_request_and_response_are_forwarded(ends: ProtocolPair) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.respond(b"hello", (b"x-y", b"1"))

    with ends.run_proxy(handle) as between, between.client() as client:
        response = client.ask(b"/a%2fb?x=1", (b"x-a", b"1"))

    assert (response.status, response.body, response.ended) == (200, b"hello", True)
    assert (response.fields[b"x-y"], response.fields[b"content-length"]) == (b"1", b"5")
    assert b"date" in response.fields
    [asked] = between.asked
    assert (asked.method, asked.path, asked.body) == (b"GET", b"/a%2fb?x=1", b"")
    assert (asked.all(b"host"), asked.all(b"x-a")) == ([b"a.example"], [b"1"])


def test_client_supplied_forwarding_headers_are_replaced(ends: ProtocolPair) -> None:
    lies = [(b"x-forwarded-for", b"6.6.6.6"), (b"x-real-ip", b"6.6.6.6"), (b"forwarded", b"for=6")]
    lies.append((b"x-forwarded-host", b"forged.example"))
    with ends.run_proxy() as between, between.client() as client:
        client.ask(b"/", *lies, (b"proxy", b"http://6.6.6.6"), (b"x-forwarded-proto", b"https"))

    [request] = between.asked
    assert request.all(b"x-forwarded-for") == request.all(b"x-real-ip") == [b"127.0.0.1"]
    assert request.all(b"x-forwarded-proto") == [b"http"]
    assert request.all(b"x-forwarded-host") == [b"a.example"]
    assert request.all(b"forwarded") == request.all(b"proxy") == []
    assert len(request.all(b"x-request-id")[0]) == 32
    assert request.all(b"via")[0].endswith(b" lb-00000000")


def test_repeated_headers_stay_separate_and_in_order(ends: ProtocolPair) -> None:
    cookies = [(b"set-cookie", b"a=1"), (b"x-y", b"1"), (b"set-cookie", b"b=2; Path=/")]
    with ends.run_proxy(lambda asked: asked.respond(b"", *cookies)) as between, between.client() as client:
        response = client.ask(b"/", (b"x-a", b"1"), (b"x-b", b"2"), (b"x-a", b"3"))

    assert [each for each in response.lines if each in cookies] == cookies
    assert between.asked[0].all(b"x-a") == [b"1", b"3"]


@pytest.mark.parametrize("has_length", [True, False], ids=["length", "no length"])
@pytest.mark.parametrize("body", [b"", b"x", BIG], ids=len)
def test_uploads(ends: ProtocolPair, body: bytes, has_length: bool) -> None:
    with ends.run_proxy() as between, between.client() as client:
        for _ in range(2):
            more = [length(body)] if has_length else []
            assert client.ask(b"/", *more, method=b"POST", body=body).body == b"ok"

    assert [each.body == body for each in between.asked] == [True, True]
    assert not has_length or between.asked[0].all(b"content-length") == [b"%d" % len(body)]


def test_host_header_setting_replaces_the_host(ends: ProtocolPair) -> None:
    upstream = Upstream("app", host_header="fixed.example", timeouts=LONG_TIMEOUTS)
    with ends.run_proxy(upstream=upstream) as between, between.client() as client:
        client.ask()

    assert between.asked[0].all(b"host") == [b"fixed.example"]
    assert between.asked[0].all(b"x-forwarded-host") == [b"a.example"]


# --- Responses ------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_length", [True, False], ids=["length", "no length"])
@pytest.mark.parametrize("body", [b"", b"x", BIG], ids=len)
def test_downloads(ends: ProtocolPair, body: bytes, has_length: bool) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.begin(200, *([length(body)] if has_length else []))
        asked.write(body)
        asked.finish()

    with ends.run_proxy(handle) as between, between.client() as client:
        responses = [client.ask() for _ in range(2)]

    assert [(each.body == body, each.ended) for each in responses] == [(True, True)] * 2


@pytest.mark.parametrize(("method", "status"), [(b"HEAD", 200), (b"GET", 204), (b"GET", 304)])
def test_responses_without_a_body(ends: ProtocolPair, method: bytes, status: int) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.begin(status, *([length(b"hello")] if method == b"HEAD" else []))
        asked.finish()

    with ends.run_proxy(handle) as between, between.client() as client:
        responses = [client.ask(method=method) for _ in range(3)]

    assert {(each.status, each.body, each.ended) for each in responses} == {(status, b"", True)}
    assert responses[0].fields.get(b"content-length") == (b"5" if method == b"HEAD" else None)


def test_early_hints_precede_the_response(ends: ProtocolPair) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.interim(103, (b"link", b"</a>"))
        asked.respond()

    with ends.run_proxy(handle) as between, between.client() as client:
        response = client.ask()

    assert (response.interim, response.status, response.body) == ([103], 200, b"ok")


def test_announced_trailers_are_forwarded(ends: ProtocolPair) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.begin(200, (b"trailer", b"x-sum"))
        asked.write(b"hello")
        asked.finish((b"x-sum", b"7"))

    with ends.run_proxy(handle) as between, between.client() as client:
        response = client.ask(b"/", (b"te", b"trailers"))

    assert (response.body, response.trailers) == (b"hello", {b"x-sum": b"7"})


@pytest.mark.parametrize("has_length", [True, False], ids=["length", "no length"])
def test_truncated_response_does_not_look_complete(ends: ProtocolPair, has_length: bool) -> None:
    def handle(asked: ReceivedRequest) -> None:
        if asked.path == b"/whole":
            return asked.respond()
        asked.begin(200, *([length(b"hello")] if has_length else []))
        asked.write(b"he")
        return asked.abandon()

    with ends.run_proxy(handle) as between:
        with between.client() as client:
            response = client.ask()
        with between.client() as client:
            assert client.ask(b"/whole").body == b"ok"

    assert not response.ended
    assert response.reset == (2 if ends.client == "h2" else None)  # INTERNAL_ERROR
    assert b"he".startswith(response.body)


def test_response_may_arrive_before_the_upload_ends(ends: ProtocolPair) -> None:
    def handle(asked: ReceivedRequest) -> None:
        asked.respond(b"no", status=401)

    with ends.run_proxy(handle, early=True) as between, between.client() as client:
        stream = client.send(b"/", length(BIG), method=b"POST", end=False)
        client.send_body(stream, BIG[:100_000], end=False)
        response = client.wait(stream)

    assert (response.status, response.body) == (401, b"no")


# --- Connections ----------------------------------------------------------------------------------


def test_backend_connection_is_reused(ends: ProtocolPair) -> None:
    with ends.run_proxy() as between, between.client() as client:
        assert {client.ask().body for _ in range(20)} == {b"ok"}
        assert len(between.origin.connections) == 1


def test_concurrent_requests_get_their_own_responses(ends: ProtocolPair) -> None:
    """HTTP/2 uses one connection; HTTP/1.1 uses one per request."""
    with ends.run_proxy(lambda asked: asked.respond(asked.path * 1000)) as between, ExitStack() as stack:
        count = 20 if ends.client == "h1" else 1
        clients = [between.client() for _ in range(count)] * (20 // count)
        for each in clients:
            stack.callback(each.sock.close)
        sent = [(each, each.send(b"/%d" % n), b"/%d" % n) for n, each in enumerate(clients)]
        assert all(each.wait(stream).body == path * 1000 for each, stream, path in sent)


def test_client_disconnect_aborts_its_request(ends: ProtocolPair) -> None:
    arrived, go = threading.Event(), threading.Event()

    def handle(_: ReceivedRequest) -> None:
        arrived.set()
        go.wait(DEADLINE_S)

    with ends.run_proxy(handle) as between:
        with between.client() as client:
            client.send()
            assert arrived.wait(DEADLINE_S)
            reset_connection(client)
        until(lambda: not between.proxy.running, "the request's end")
        until(lambda: not between.proxy.clients, "the connection's")
        go.set()


def test_draining_lets_active_requests_finish(ends: ProtocolPair) -> None:
    go = threading.Event()

    def handle(asked: ReceivedRequest) -> None:
        go.wait(DEADLINE_S)
        asked.respond(b"whole")

    with ends.run_proxy(handle) as between, between.client() as client:
        stream = client.send()
        until(lambda: between.asked, "a request that runs")
        between.proxy.call(lambda: [each.drain() for each in between.proxy.server.clients])
        go.set()
        assert client.wait(stream).body == b"whole"


# --- Backend failures -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "status", "tries"), [(b"GET", 200, 2), (b"PUT", 200, 2), (b"POST", 502, 1)]
)
def test_only_idempotent_requests_are_retried(
    ends: ProtocolPair, method: bytes, status: int, tries: int
) -> None:
    def handle(asked: ReceivedRequest) -> None:
        if len(between.asked) == 1:
            return asked.abandon()
        return asked.respond()

    with ends.run_proxy(handle) as between, between.client() as client:
        body = None if method == b"GET" else b"abc"
        response = client.ask(method=method, body=body)

    assert (response.status, len(between.asked)) == (status, tries)
    assert {each.body for each in between.asked} == {body or b""}


def test_retryable_status_is_retried_on_another_backend(ends: ProtocolPair) -> None:
    upstream = Upstream("app", timeouts=LONG_TIMEOUTS, retries=Retries(statuses=(503,)))
    requests: list[ReceivedRequest] = []

    def handle(one: ReceivedRequest) -> None:
        one.respond(status=503 if len(requests) == 1 else 200)

    with (
        ends.origin(handle, requests) as one,
        ends.origin(handle, requests) as two,
        Proxy([one, two], upstream=ends.upstream(upstream)) as proxy,
        ends.connect_client(proxy) as client,
    ):
        assert client.ask().status == 200

    assert len(requests) == 2


def test_unreachable_backend_causes_502_or_503(ends: ProtocolPair) -> None:
    with ends.run_proxy() as between, between.client() as client:
        between.proxy.install(endpoints=[Endpoint("127.0.0.1:1", "127.0.0.1:1")])
        response = client.ask()

    assert response.status in (502, 503)
    assert b"error=" in response.fields[b"proxy-status"]


def test_unresponsive_backend_causes_504(ends: ProtocolPair) -> None:
    given_up = threading.Event()
    upstream = Upstream("app", timeouts=UpstreamTimeouts(connect=30.0, response_header=0.3))

    def handle(_: ReceivedRequest) -> None:
        given_up.wait(DEADLINE_S)

    with ends.run_proxy(handle, upstream=upstream) as between, between.client() as client:
        assert client.ask().status == 504
        given_up.set()


@pytest.mark.parametrize("has_begun", [False, True], ids=["headers", "body"])
def test_route_response_timeout_replaces_the_upstreams(ends: ProtocolPair, has_begun: bool) -> None:
    go_on = threading.Event()
    upstream = Upstream("app", timeouts=UpstreamTimeouts(connect=30.0, response_header=0.2, stall=0.2))
    routes = [
        Route("patient", path="/patient", upstream="app", response_timeout=60.0),
        Route("strict", path="/strict", upstream="app", response_timeout=0.6),
    ]

    def handle(asked: ReceivedRequest) -> None:
        if has_begun and asked.path == b"/patient":
            asked.begin(200)
        go_on.wait(DEADLINE_S)
        if asked.path == b"/patient":
            if not has_begun:
                asked.begin(200)
            asked.write(b"late")
            asked.finish()

    with (
        ends.run_proxy(handle, upstream=upstream, routes=routes) as between,
        between.client() as first,
        between.client() as second,
        ThreadPoolExecutor() as pool,
    ):
        patient = pool.submit(first.ask, b"/patient")
        until(lambda: between.asked, "the first request")
        strict = second.ask(b"/strict")  # This outlasts the upstream's timeouts.
        go_on.set()

        assert (patient.result().status, patient.result().body) == (200, b"late")
    assert strict.status == 504
    assert b"route.strict.response_timeout expired" in strict.body


# --- Routes, limits and plugins -------------------------------------------------------------------


@pytest.mark.parametrize("body", [None, b"x" * 30_000], ids=["GET", "POST"])
def test_status_444_sends_nothing(ends: ProtocolPair, body: bytes | None, tmp_path: Path) -> None:
    log = tmp_path / "log"
    routes = [Route("scanners", path="/wp-admin/", respond=Respond(444))]
    with ends.run_proxy(routes=routes, log=str(log)) as between, between.client() as client:
        assert client.ask().status == 200
        answer = client.ask(b"/wp-admin/a", method=b"POST" if body else b"GET", body=body)

        assert (answer.status, answer.interim, answer.body, answer.ended) == (0, [], b"", False)
        if not isinstance(client, Http1Client):
            assert answer.reset == ErrorCode.CANCEL
            assert client.ask().status == 200
            [connection] = between.proxy.http_clients
            assert isinstance(connection, Http2Connection)
            until(lambda: not connection.streams and not connection.lagging, "the streams to be released")
        lines = until(lambda: log.exists() and log.read_text().splitlines()[1:], "the log line")
        logged = json.loads(lines[0])
        assert (logged["status"], logged["outcome"], logged["bytes_out"]) == (444, "denied", 0)
        assert logged["route"] == "scanners"


def test_status_444_ends_a_pipeline_and_protects_other_spellings(ends: ProtocolPair) -> None:
    routes = [Route("scanners", path="/wp-admin/", respond=Respond(444))]
    request = b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n"
    with ends.run_proxy(routes=routes) as between:
        received = between.proxy.talk(request % b"/first" + request % b"/wp-admin/" + request % b"/last")
        for path in (b"/a/../wp-admin/", b"//wp-admin/", b"/wp-admin;a/", b"/wp-admin%2Fa"):
            with between.client() as client:
                assert client.ask(path).status in (0, 400)

    assert received.count(b"HTTP/1.1 ") == 1
    assert received.endswith(b"ok")
    assert [each.path for each in between.asked] == [b"/first"]


def test_responses_generated_by_routes_and_limits(ends: ProtocolPair) -> None:
    listener = replace(LISTENER, upstream=None, limits=ListenerLimits(header_size=8000))
    routes = [
        Route("old", path="/old", respond=Respond(308, "https://new.example/")),
        Route("form", path="/form", methods=("POST",), upstream="app", body_max=10),
    ]
    with ends.run_proxy(listener=listener, routes=routes) as between:

        def status(path: bytes, *more: tuple[bytes, bytes], body: bytes | None = None) -> int:
            with between.client() as client:
                method = b"GET" if body is None else b"POST"
                return client.ask(path, *more, method=method, body=body).status

        assert status(b"/old/x") == 308
        assert status(b"/else") == 404
        assert status(b"/form") == 405
        assert status(b"/form", length(BIG), body=BIG) == 413
        assert status(b"/form", (b"x-long", b"x" * 9000), body=b"a") == 431
        assert not between.asked
        assert status(b"/form", body=b"a") == 200


def test_reload_switches_to_the_new_backend(ends: ProtocolPair) -> None:
    with (
        ends.origin(lambda asked: asked.respond(b"two")) as two,
        ends.run_proxy(lambda asked: asked.respond(b"one")) as between,
        between.client() as client,
    ):
        assert client.ask().body == b"one"
        between.proxy.install(endpoints=[Endpoint(two.address, two.address)])
        assert client.ask().body == b"two"


def test_plugins_change_headers_and_bodies(ends: ProtocolPair) -> None:
    hooks = """
    class Upper:
        def chunk(self, data): return data.upper()
        def end(self): return b"!"
    def on_request(self, req):
        if req.path == "/no":
            return reply(403, {"X-Why": "no"}, "not you")
        req.headers.set("X-One", "1")
        req.transform_body(self.Upper())
    def on_response(self, req, res):
        res.headers.set("X-Two", "2")
        res.transform_body(self.Upper())
    """
    requests: list[ReceivedRequest] = []
    with (
        ends.origin(asked=requests) as origin,
        proxy_with_hooks([origin], {"one": hooks}, upstream=ends.upstream()) as proxy,
        ends.connect_client(proxy) as client,
    ):
        refused = client.ask(b"/no")
        response = client.ask(method=b"POST", body=b"abc")

    assert (refused.status, refused.fields[b"x-why"], refused.body) == (403, b"no", b"NOT YOU!")
    assert (response.fields[b"x-two"], response.body) == (b"2", b"OK!")
    assert [(each.all(b"x-one"), each.body) for each in requests] == [([b"1"], b"ABC!")]


def test_plugins_are_notified_of_each_outcome(ends: ProtocolPair) -> None:
    hooks = """
    def start(self):
        self.ends, self.waits = [], False
    async def on_request(self, req):
        if req.path == "/waits":
            self.waits = True
            await asyncio.Event().wait()
    def on_finish(self, req, end):
        self.ends.append((req.path, end.status, end.outcome))
    """
    with (
        ends.origin() as origin,
        proxy_with_hooks([origin], {"one": hooks}, upstream=ends.upstream()) as proxy,
    ):
        with ends.connect_client(proxy) as client:
            client.send(b"/waits")
            until(lambda: plugin(proxy).waits, "a request that waits")
            reset_connection(client)
        with ends.connect_client(proxy) as client:
            assert client.ask().body == b"ok"
        found = until(lambda: len(plugin(proxy).ends) == 2 and plugin(proxy).ends, "both ends")

    assert sorted(found) == [("/", 200, "ok"), ("/waits", 499, "client_closed")]


def test_access_log_has_the_same_fields_for_all_protocols(ends: ProtocolPair, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with ends.run_proxy(log=str(log)) as between:
        with between.client() as client:
            client.ask(b"/a", length(b"abc"), method=b"POST", body=b"abc")
        line = json.loads(until(lambda: log.exists() and log.read_text(), "a line"))

    assert line["proto"] == {"h1": "HTTP/1.1", "h2": "HTTP/2"}[ends.client]
    assert (line["method"], line["path"], line["status"]) == ("POST", "/a", 200)
    assert line["backend"] == between.origin.address
