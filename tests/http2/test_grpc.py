"""gRPC through Accord: `grpcio` on both sides, with no generated code."""

import asyncio
import threading
from ast import literal_eval
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import grpc
import pytest
from h2.connection import H2Connection
from h2.events import RequestReceived

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import LISTENER, Origin, Proxy, response, response_script, until
from http2.harness import h2_script, send_ok
from lb.config.sections.schema import Health
from lb.health.probe import ProbeResult, ProbeTarget, run_probe
from lb.model import Buffer, Endpoint, ListenerLimits, Upstream, UpstreamTimeouts
from lb.proxy.clients import client

UPSTREAM = Upstream("app", protocol="h2", timeouts=UpstreamTimeouts(30.0, response_header=0.5, stall=0.5))
Messages = Iterator[bytes]


class Echo(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A test service with all four kinds of call, selected by method name."""

    def __init__(self) -> None:
        self.begun = threading.Event()
        self.cancelled = threading.Event()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        return {
            "/echo/One": grpc.unary_unary_rpc_method_handler(self._one),
            "/echo/Out": grpc.unary_stream_rpc_method_handler(self._out),
            "/echo/In": grpc.stream_unary_rpc_method_handler(lambda each, _: b"".join(each)),
            "/echo/Both": grpc.stream_stream_rpc_method_handler(lambda each, _: each),
            "/echo/Bad": grpc.unary_unary_rpc_method_handler(self._bad),
            "/echo/Told": grpc.unary_unary_rpc_method_handler(self._report_metadata),
            "/echo/Never": grpc.unary_unary_rpc_method_handler(self._never),
            "/grpc.health.v1.Health/Check": grpc.unary_unary_rpc_method_handler(self._check),
        }.get(details.method)

    def _one(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        context.send_initial_metadata((("x-a", "1"),))
        context.set_trailing_metadata((("x-b-bin", b"\0\1"), ("x_c", "3")))
        return request

    def _out(self, request: bytes, _: grpc.ServicerContext) -> Messages:
        for _ in range(int(request)):
            yield b"x" * 1000

    def _check(self, request: bytes, context: grpc.ServicerContext) -> bytes:
        if request == b"\n\4gone":
            context.abort(grpc.StatusCode.NOT_FOUND, "")
        return b"\x08\x02" if request == b"\n\3ill" else b"\x08\x01"

    def _bad(self, _: bytes, context: grpc.ServicerContext) -> bytes:
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not now, é")
        raise AssertionError

    def _report_metadata(self, _: bytes, context: grpc.ServicerContext) -> bytes:
        return repr(sorted(tuple(each) for each in context.invocation_metadata())).encode()

    def _never(self, _: bytes, context: grpc.ServicerContext) -> bytes:
        if not context.add_callback(self.cancelled.set):  # The call has already ended.
            self.cancelled.set()
        self.begun.set()
        self.cancelled.wait(30)
        return b""


@pytest.fixture(scope="module")
def echo() -> Iterator[tuple[Echo, str]]:
    server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.so_reuseport", 0)])
    handler = Echo()
    server.add_generic_rpc_handlers((handler,))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield handler, f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.fixture(scope="module")
def proxy(echo: tuple[Echo, str]) -> Iterator[Proxy]:
    with Proxy([Endpoint(echo[1], echo[1])], upstream=UPSTREAM) as proxy:
        yield proxy


@pytest.fixture(scope="module")
def channel(proxy: Proxy) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(f"127.0.0.1:{proxy.port}") as channel:
        yield channel


def test_unary_call_with_metadata(channel: grpc.Channel) -> None:
    call = channel.unary_unary("/echo/One")
    reply, call_info = call.with_call(b"hello", timeout=30, metadata=(("x-mine", "2"),))

    assert reply == b"hello"
    assert ("x-a", "1") in call_info.initial_metadata()
    assert set(call_info.trailing_metadata()) == {("x-b-bin", b"\0\1"), ("x_c", "3")}


def test_metadata_may_have_underscores_unless_it_aliases_a_header(echo: tuple[Echo, str]) -> None:
    sent = (
        ("user_id", "7"),
        ("trace_bin_id", "8"),
        ("x-goog-meta-my_key", "9"),
        ("x-here", "yes"),
        ("x_here", "forged"),  # WSGI and CGI treat this as x-here.
        ("x_forwarded_for", "forged"),
        ("x_checked", "forged"),
        ("x_written", "forged"),
    )
    hook = """
    def on_request(self, req):
        req.headers.remove("X-Checked")
        if WRITES:
            req.headers.set("X-Written", "yes")
    """
    for writes in (False, True):
        plugins = {"one": hook.replace("WRITES", str(writes))}
        with (
            proxy_with_hooks([Endpoint(echo[1], echo[1])], plugins, upstream=UPSTREAM) as proxy,
            grpc.insecure_channel(f"127.0.0.1:{proxy.port}") as channel,
        ):
            call_info = channel.unary_unary("/echo/Told")(b"", timeout=30, metadata=sent)
        got = {name: value for name, value in literal_eval(call_info.decode()) if "_" in name}
        written = {} if writes else {"x_written": "forged"}
        passed = {"user_id": "7", "trace_bin_id": "8", "x-goog-meta-my_key": "9"}
        assert got == passed | written
        assert call_info.count(b"my_key") == 1


def test_streams(channel: grpc.Channel) -> None:
    parts = [b"a", b"b" * 100_000, b"c"]

    assert len(list(channel.unary_stream("/echo/Out")(b"500", timeout=30))) == 500
    assert channel.stream_unary("/echo/In")(iter(parts), timeout=30) == b"".join(parts)


def converse(channel: grpc.Channel) -> None:
    """Send each message only after the reply to the previous one."""
    resume = threading.Semaphore(1)

    def questions() -> Messages:
        for n in range(100):
            resume.acquire()
            yield b"%d" % n

    responses = []
    for reply in channel.stream_stream("/echo/Both")(questions(), timeout=30):
        responses.append(int(reply))
        resume.release()
    assert responses == list(range(100))


def test_bidirectional_stream_of_single_messages(channel: grpc.Channel) -> None:
    """The proxy must forward each message without waiting for more data."""
    converse(channel)


def test_bidirectional_stream_is_not_buffered(echo: tuple[Echo, str]) -> None:
    """Buffering would deadlock, because the request ends only after the replies arrive."""
    buffered = replace(UPSTREAM, buffer=Buffer(2**20, 2**20))
    with (
        Proxy([Endpoint(echo[1], echo[1])], upstream=buffered) as proxy,
        grpc.insecure_channel(f"127.0.0.1:{proxy.port}") as channel,
    ):
        converse(channel)


def test_idle_bidirectional_stream_is_exempt_from_body_rate(
    echo: tuple[Echo, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "RATE_GRACE_S", 0.1)
    limited = replace(LISTENER, limits=ListenerLimits(body_rate_min=10_000))
    ends = threading.Event()

    def questions() -> Messages:
        yield b"1"
        ends.wait(30)

    with (
        Proxy([Endpoint(echo[1], echo[1])], upstream=UPSTREAM, listener=limited) as proxy,
        grpc.insecure_channel(f"127.0.0.1:{proxy.port}") as channel,
    ):
        call = channel.stream_stream("/echo/Both")(questions(), timeout=30)
        assert next(call) == b"1"
        proxy.await_ticks(6)
        ends.set()
        assert list(call) == []


def test_a_big_message(channel: grpc.Channel) -> None:
    message = b"x" * 3_000_000

    assert channel.unary_unary("/echo/One")(message, timeout=30) == message


@pytest.mark.parametrize(
    ("method", "code", "words"),
    [("Bad", grpc.StatusCode.FAILED_PRECONDITION, "not now, é"),
     ("None", grpc.StatusCode.UNIMPLEMENTED, "")],
)  # fmt: skip
def test_service_errors_are_forwarded(
    channel: grpc.Channel, method: str, code: grpc.StatusCode, words: str
) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(f"/echo/{method}")(b"", timeout=30)

    assert caught.value.code() is code
    assert words in caught.value.details()
    assert [name for name, _ in caught.value.trailing_metadata()] == ["date"]


def test_a_cancel_and_a_deadline_reach_the_service(channel: grpc.Channel, echo: tuple[Echo, str]) -> None:
    never = channel.unary_unary("/echo/Never")
    for end in ("cancel", "deadline"):
        echo[0].begun.clear()
        echo[0].cancelled.clear()
        call = never.future(b"", timeout=30 if end == "cancel" else 3)
        if end == "cancel":
            assert echo[0].begun.wait(30)
            call.cancel()
        assert echo[0].cancelled.wait(30)
        assert call.code() in (grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED)


def test_idle_call_is_exempt_from_request_timeouts(
    channel: grpc.Channel, echo: tuple[Echo, str], proxy: Proxy
) -> None:
    echo[0].cancelled.clear()
    call = channel.unary_unary("/echo/Never").future(b"", timeout=30)
    until(lambda: proxy.running, "a call that runs")
    proxy.await_ticks(6)

    assert not call.done()
    call.cancel()


def test_proxy_errors_use_grpc_status_codes() -> None:
    with (
        Proxy([], listener=replace(LISTENER), upstream=UPSTREAM) as proxy,
        grpc.insecure_channel(f"127.0.0.1:{proxy.port}") as channel,
        pytest.raises(grpc.RpcError) as caught,
    ):
        channel.unary_unary("/echo/One")(b"", timeout=30)

    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "no backend is available" in caught.value.details()


@pytest.mark.parametrize(
    ("metadata", "setting"),
    [
        ([("token", "a" * 40_000)], "limits.header_size"),
        ([(f"key{number}", "a") for number in range(150)], "limits.header_count"),
    ],
)
def test_oversized_metadata_gets_a_grpc_status_that_names_the_limit(
    channel: grpc.Channel, metadata: list[tuple[str, str]], setting: str
) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/echo/One")(b"", metadata=metadata, timeout=30)

    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert setting in caught.value.details()


@pytest.mark.parametrize(
    ("service", "expected"),
    [("", "serving"), ("echo", "serving"), ("ill", "the gRPC health status is not SERVING"),
     ("gone", "the backend does not know this gRPC service")],
)  # fmt: skip
def test_grpc_health_check_queries_the_service(echo: tuple[Echo, str], service: str, expected: str) -> None:
    result = probe(echo[1], {"type": "grpc"} | ({"service": service} if service else {}))

    assert (result.ok, result.reason) == (expected == "serving", expected)


def test_http2_health_check_requests_a_path() -> None:
    with Origin(h2_script(lambda h2, event, _: send_ok(h2, event))) as origin:
        assert probe(origin.address, {"path": "/up", "body": "ok"}).ok
        assert not probe(origin.address, {"path": "/up", "body": "no"}).ok
    with Origin(h2_script(misdirected)) as origin:
        hint = "; the Host header was a: if the backend expects another, set health.host"
        assert probe(origin.address, {"path": "/up"}).reason.endswith(hint)
        assert probe(origin.address, {"type": "grpc"}).reason.endswith(hint)
        assert not probe(origin.address, {"path": "/up", "host": "b"}).reason.endswith(hint)
    with Origin(response_script(response())) as origin:
        assert "HTTP/1.1: remove the upstream's" in probe(origin.address, {"path": "/up"}).reason
        other_port = {"path": "/up", "port": int(origin.address.rpartition(":")[2])}
        assert probe("127.0.0.1:1", other_port).reason.endswith('set health.protocol = "http/1.1"')


def misdirected(h2: H2Connection, event: RequestReceived, _: int) -> None:
    h2.send_headers(event.stream_id, [(b":status", b"421")], end_stream=True)


def probe(address: str, check: dict[str, str]) -> ProbeResult:
    async def ask() -> ProbeResult:
        return await run_probe(ProbeTarget("app", address, "a", Health.model_validate(check), http2=True))

    return asyncio.run(ask())


@pytest.mark.parametrize(
    ("target", "authority"),
    [
        ("ipv4:127.0.0.1:{port},127.0.0.1:{port}", ""),
        ("ipv6:[::ffff:127.0.0.1]:{port}", ""),
        ("dns:///localhost:{port}", ""),
        ("127.0.0.1:{port}", "/run/app.sock"),  # What grpc-java sends over a Unix socket.
    ],
)
def test_authority_of_every_kind_of_target_is_served(proxy: Proxy, target: str, authority: str) -> None:
    options = [("grpc.default_authority", authority)] if authority else []
    with grpc.insecure_channel(target.format(port=proxy.port), options) as channel:
        assert channel.unary_unary("/echo/One")(b"hello", timeout=30) == b"hello"
