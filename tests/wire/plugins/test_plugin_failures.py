"""What happens to a request when a plugin fails."""

import threading
from dataclasses import replace
from typing import Any

import pytest

from harness.wire.plugin import install, plugin, proxy_with_hooks
from harness.wire.proxy import (
    DEADLINE_S,
    LISTENER,
    Connection,
    Origin,
    read_response,
    response,
    response_script,
    until,
)
from lb.model import Route
from lb.proxy.plugins.host import _FailedPlugin
from lb.proxy.sockets.deadlines import NEVER
from lb.testing import FakeContext

pytestmark = pytest.mark.core

GET = b"GET /a?b=c HTTP/1.1\r\nHost: shop.example\r\n\r\n"
CLOSE = b"GET /a HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"

ERRORS = ["ValueError('x')", "SystemExit(3)", "RecursionError()", "StopIteration()"]


@pytest.mark.parametrize("on_error", ["closed", "open"])
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("hook", ["on_request", "on_response", "on_finish"])
def test_exception_in_a_hook_follows_on_error(hook: str, error: str, on_error: str) -> None:
    more = {"on_request": "", "on_response": ", res", "on_finish": ", end"}[hook]
    hooks = f"""
    def {hook}(self, req{more}):
        raise {error}
    """
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks}, on_error) as proxy,
    ):
        for _ in range(3):
            status = proxy.talk(CLOSE)[9:12]
            fails = on_error == "closed" and hook != "on_finish"
            assert status == (b"500" if fails else b"200")


@pytest.mark.parametrize("given", ["'text'", "True", "404", "[]"])
@pytest.mark.parametrize("hook", ["on_request", "on_response"])
def test_invalid_return_value_is_a_plugin_failure(hook: str, given: str) -> None:
    more = ", res" if hook == "on_response" else ""
    hooks = f"""
    def {hook}(self, req{more}):
        return {given}
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(CLOSE)[9:12] == b"500"


@pytest.mark.parametrize(
    ("hook", "does", "status"),
    [
        ("async on_request", "return 'text'", b"500"),
        ("async on_request", "return asyncio.get_running_loop().create_future()", b"500"),
        ("async on_response", "return 404", b"500"),
        ("on_request", "return reply(200, body={'a': 1})", b"500"),
        ("on_response", "return reply(200, body=5)", b"500"),
        ("on_request", "return reply(201, body=bytearray(b'x'))", b"201"),
        ("on_request", "req.replace_body('text')", b"500"),
        ("on_request", "req.replace_body(bytearray(b'x'))", b"200"),
        ("on_request", "req.prefer(5)", b"500"),
        ("on_request", "req.prefer(None)", b"200"),
        ("on_response", "res.status = 201.0", b"500"),
        ("on_response", "res.transform_body(self.Views())", b"200"),
    ],
)
def test_wrong_types_from_a_plugin_are_converted_or_cause_500(hook: str, does: str, status: bytes) -> None:
    """The error must be raised inside the hook; later, the client would get no response."""
    name = hook.removeprefix("async ")
    define = hook.replace(name, f"def {name}")
    hooks = f"""
    class Views:
        def chunk(self, data): return memoryview(data)
        def end(self): return bytearray()
    {define}(self, req{", res" if name == "on_response" else ""}):
        {does}
    """
    posts = CLOSE.replace(b"GET", b"POST").replace(b"\r\n\r\n", b"\r\nContent-Length: 1\r\n\r\nx")
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(posts)[9:12] == status


def test_periodic_task_may_be_async() -> None:
    hooks = """
    def start(self):
        self.beats = 0
        self.ctx.every(0.05, self.beat)
    async def beat(self):
        await asyncio.sleep(0)
        self.beats += 1
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        until(lambda: plugin(proxy).beats > 1, "its beats")


def test_identity_headers_may_be_a_single_string() -> None:
    """A forgotten comma must not let clients spoof their identity."""
    hooks = """
    def start(self):
        self.identity_headers = ("x-user")
    def on_request(self, req):
        return None
    """
    lying = CLOSE.replace(b"\r\n\r\n", b"\r\nX-User: admin\r\n\r\n")
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(lying)[9:12] == b"200"
        assert b"admin" not in origin.requests[0]


@pytest.mark.parametrize("what", ["raise ValueError", "return None", "return 'text'"])
def test_failed_body_transform_aborts_the_response(what: str) -> None:
    hooks = f"""
    class Broken:
        def chunk(self, data): {what}
        def end(self): return b""
    def on_response(self, req, res):
        res.transform_body(self.Broken())
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        got = proxy.talk(CLOSE)
        assert got == b"" or got.startswith(b"HTTP/1.1 500") or not got.endswith(b"0\r\n\r\n")


def test_repeated_failures_disable_a_plugin_temporarily(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("lb.proxy.plugins.chain.DISABLED_S", 0.3)
    hooks = """
    def start(self):
        self.calls = 0
    def on_request(self, req):
        self.calls += 1
        if self.calls <= 10:
            raise ValueError("not yet")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        statuses = [proxy.talk(CLOSE)[9:12] for _ in range(7)]
        assert statuses == [b"500"] * 7
        assert plugin(proxy).calls == 5
        reading = proxy.reading
        assert reading.refresh().total("lb_plugin_disabled", plugin="one") == 1
        until(lambda: proxy.talk(CLOSE)[9:12] == b"200", "retrying with a backoff")
        assert reading.refresh().total("lb_plugin_disabled", plugin="one") == 0
        assert reading.total("lb_plugin_errors_total", plugin="one") == 10
    assert sum("is disabled for" in text for text in caplog.messages) == 2


@pytest.mark.parametrize("on_error", ["closed", "open"])
def test_disabled_plugin_gets_on_finish_for_requests_it_saw(on_error: str) -> None:
    """Otherwise a counter that the plugin increments in on_request would never be decremented."""
    hooks = """
    def start(self):
        self.running = 0
    def on_request(self, req):
        if "x-odd" in req.headers:
            raise ValueError
        self.running += 1
    def on_finish(self, req, end):
        if "x-odd" not in req.headers:
            self.running -= 1
    """
    may_respond = threading.Event()

    def script(connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            if b"/slow" in request:
                may_respond.wait(DEADLINE_S)
            connection.send(response())

    odd = CLOSE.replace(b"\r\n\r\n", b"\r\nX-Odd: 1\r\n\r\n")
    with (
        Origin(script) as origin,
        proxy_with_hooks([origin], {"one": hooks}, on_error) as proxy,
        proxy.connect() as slow,
    ):
        slow.sendall(b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: plugin(proxy).running == 1, "a request that takes long")
        (live,) = proxy.server.config.plugins._plugins.values()
        live.last_success = -100.0  # The last success was long ago.
        for _ in range(7):
            proxy.talk(odd)
        assert proxy.reading.refresh().total("lb_plugin_disabled", plugin="one") == 1
        proxy.talk(CLOSE)
        may_respond.set()
        read_response(slow)
        until(lambda: plugin(proxy).running == 0, "its end")


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.parametrize("on_error", ["closed", "open"])
def test_failures_caused_by_one_client_do_not_disable_a_plugin(
    kind: str, on_error: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Disabling it would lock out all clients (closed) or skip all checks (open)."""
    hooks = f"""
    {kind} on_request(self, req):
        if int(req.headers.get("x-number", "0")) == 7:
            return reply(403)
    """
    odd, seven = (CLOSE.replace(b"\r\n\r\n", b"\r\nX-Number: %b\r\n\r\n" % n) for n in (b"x", b"7"))
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks}, on_error) as proxy,
    ):
        assert proxy.talk(CLOSE)[9:12] == b"200"
        for _ in range(12):
            assert proxy.talk(odd)[9:12] == (b"500" if on_error == "closed" else b"200")
        assert proxy.talk(CLOSE)[9:12] == b"200"
        assert proxy.talk(seven)[9:12] == b"403"
        assert proxy.reading.refresh().total("lb_plugin_errors_total", plugin="one") == 12
    assert 1 <= sum("failed in on_request" in text for text in caplog.messages) <= 5


def test_one_client_cannot_disable_a_plugin_that_has_ever_succeeded() -> None:
    """A small site may have no other client for minutes."""
    hooks = """
    def on_request(self, req):
        int(req.headers.get("x-number", "0"))
    """
    odd = CLOSE.replace(b"\r\n\r\n", b"\r\nX-Number: x\r\n\r\n")
    more = b"\r\nX-Forwarded-For: 10.0.0.%d\r\n\r\n"
    trusting = replace(LISTENER, trusted_proxies=("127.0.0.1",))
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks}, listener=trusting) as proxy,
    ):
        assert proxy.talk(CLOSE)[9:12] == b"200"
        (live,) = proxy.server.config.plugins._plugins.values()
        live.last_success = 0.0
        for number in range(7):  # These networks belong to one subscriber.
            client = b"\r\nX-Forwarded-For: 2001:db8:1:%d::1\r\n\r\n" % number
            assert proxy.talk(odd.replace(b"\r\n\r\n", client))[9:12] == b"500"
        assert proxy.talk(CLOSE)[9:12] == b"200"
        live.last_success = 0.0
        for number in range(5):
            assert proxy.talk(odd.replace(b"\r\n\r\n", more % number))[9:12] == b"500"
        assert proxy.talk(CLOSE)[9:12] == b"500", "it fails at what several send"


def test_sampling_times_all_hooks_and_tolerates_a_disabled_plugin() -> None:
    hooks = """
    def on_response(self, req, res):
        raise ValueError("never")
    def on_finish(self, req, end):
        return None
    """

    def timed(proxy: Any, hook: str) -> float:
        found = proxy.reading.refresh()._sums.get("lb_plugin_seconds", {})
        return sum(sum(values[:-1]) for labels, values in found.items() if ("hook", hook) in labels)

    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        for _ in range(5):
            proxy.await_ticks(1)
            assert proxy.talk(CLOSE)[9:12] == b"500"
        assert timed(proxy, "on_response") >= 1
        assert timed(proxy, "on_finish") >= 1
        for _ in range(3):  # The plugin is disabled, and its stand-in has no metric series.
            proxy.await_ticks(1)
            assert proxy.talk(CLOSE)[9:12] == b"500"


@pytest.mark.parametrize("paths", [(), ("/a", "/b")])
def test_failed_start_is_retried_and_logged_once(
    paths: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    routes = [Route(path, path=path, upstream="app") for path in paths]
    monkeypatch.setattr("lb.proxy.plugins.host.START_RETRY_S", 0.05)
    hooks = """
    def start(self):
        SEEN.append(self)
        self.ctx.every(0.05, self.beat)
        self.beats = 0
        if len(SEEN) < 4:
            raise OSError("the database is down")
        self.identity_headers = ("x-user",)
    def beat(self):
        self.beats += 1
    def on_request(self, req):
        req.headers.set("x-user", "zoe")
    """
    lying = CLOSE.replace(b"\r\n\r\n", b"\r\nX-User: admin\r\n\r\n")
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks}, routes=routes) as proxy,
    ):
        assert proxy.talk(lying)[9:12] == b"500"
        until(lambda: proxy.talk(lying)[9:12] == b"200", "it has started")
        assert b"zoe" in origin.requests[0]
        assert b"admin" not in origin.requests[0]
        made = plugin(proxy)
        first, *_, last = type(made).on_request.__globals__["SEEN"]
        assert last is made
        until(lambda: made.beats > 2, "the periodic task runs")
        assert first.beats < made.beats, "who failed does nothing more"
    messages = [text for text in caplog.messages if "cannot be started" in text]
    assert len(messages) == 1, messages
    assert "the database is down" in messages[0]
    assert sum("started after a retry" in text for text in caplog.messages) == 1


def test_removed_plugin_that_failed_to_start_does_not_break_the_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A listener with open connections retains the plugin after its code left the config."""
    monkeypatch.setattr("lb.proxy.plugins.host.START_RETRY_S", 0.05)
    hooks = """
    def start(self):
        raise OSError("the database is down")
    """
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": hooks}) as proxy,
        proxy.connect() as sock,
    ):
        sock.sendall(GET)
        read_response(sock)
        install(proxy, {"one": hooks}, listener=True)
        proxy.install(replace(proxy._plans, listeners=()))
        proxy.await_ticks(3)


def test_reload_immediately_retries_a_failed_start() -> None:
    hooks = """
    def start(self):
        SEEN.append(self)
        if len(SEEN) < 2:
            raise OSError("the database is down")
    """
    with Origin(response_script(response())) as origin, proxy_with_hooks([origin], {"one": hooks}) as proxy:
        assert proxy.talk(CLOSE)[9:12] == b"500"
        install(proxy, {"one": hooks})
        assert proxy.talk(CLOSE)[9:12] == b"200"


def test_slow_failing_start_is_retried_less_often() -> None:
    broken = _FailedPlugin(None, FakeContext())
    waits = []
    for _ in range(9):
        broken.schedule_retry(10.0, 10.0)
        waits.append(broken.retry_at - 10)
    assert waits == [1, 2, 4, 8, 16, 32, 60, 60, 60]
    broken.schedule_retry(10.0, 12.0)
    assert broken.retry_at == 212, "other clients are not served meanwhile"
    broken.schedule_retry(10.0, 20.0)
    assert broken.retry_at == NEVER, "a worker that hangs is replaced, with all that it does"


def test_end_callbacks_run_once_even_if_one_fails(caplog: pytest.LogCaptureFixture) -> None:
    first = """
    def on_request(self, req):
        self.ended = []
        req.call_at_end(lambda: self.ended.append(req.path))
    """
    second = """
    def on_request(self, req):
        req.call_at_end(lambda: 1 / 0)
    """
    with (
        Origin(response_script(response())) as origin,
        proxy_with_hooks([origin], {"one": first, "two": second}) as proxy,
    ):
        assert proxy.talk(CLOSE)[9:12] == b"200"
        until(lambda: plugin(proxy).ended == ["/a"], "the callback")

    [message] = caplog.messages
    assert message.startswith("plugin two (plugins) failed in on_finish")
