"""Decisions local to a worker: outlier ejection, half-open trials, slow start and draining."""

import socket
import struct
import time
from collections.abc import Callable

import pytest

from harness.wire.plugin import proxy_with_hooks
from harness.wire.proxy import Connection, Origin, Proxy, response, response_script, until
from lb.model import Drain, Endpoint, Outlier, State, Upstream

GET = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
POST = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx"
RULE = Outlier(errors=3, eject=0.5, ejected_max=0.5)
BUSY = response(b"busy", status=b"503 Service Unavailable")


class SwitchableBackend:
    """A backend script whose response the test can change."""

    def __init__(self) -> None:
        self.answer = response(b"well")

    @property
    def script(self) -> Callable[[Connection, int], None]:
        def script(connection: Connection, number: int) -> None:
            while connection.request() is not None:
                connection.send(self.answer)

        return script


def times_out(proxy: Proxy) -> int:
    """Return the first backend's number of consecutive ejections, or 0 if it is not ejected."""

    def count() -> int:
        ejection = proxy.backends[0].ejection
        return 0 if ejection is None else ejection.count

    return int(proxy.call(count))


def is_out(proxy: Proxy) -> bool:
    return times_out(proxy) > 0


def weights(proxy: Proxy) -> set[int]:
    return set(proxy.call(lambda: [each.weight for each in proxy.backends]))


def eject_first(proxy: Proxy, switchable: SwitchableBackend) -> None:
    switchable.answer = BUSY
    until(lambda: proxy.talk(GET) and is_out(proxy), "the ejection")


def test_one_trial_request_decides_whether_a_backend_returns() -> None:
    switchable = SwitchableBackend()
    with (
        Origin(switchable.script) as bad,
        Origin(response_script(response(b"good"))) as good,
        Proxy([bad, good], upstream=Upstream("app", outlier=RULE)) as proxy,
    ):
        eject_first(proxy, switchable)
        first = times_out(proxy)
        asked = len(bad.requests)
        until(lambda: proxy.talk(GET) and len(bad.requests) > asked, "the trial")
        until(lambda: times_out(proxy) > 1, "out again")
        assert first == 1
        assert len(bad.requests) == asked + 1, "one request was enough to know"
        switchable.answer = response(b"well")
        until(lambda: proxy.talk(GET) and not is_out(proxy), "its return")


def test_ejected_backend_is_probed_with_a_get_rather_than_a_post() -> None:
    switchable = SwitchableBackend()
    with (
        Origin(switchable.script) as bad,
        Origin(response_script(response(b"good"))) as good,
        Proxy([bad, good], upstream=Upstream("app", outlier=RULE)) as proxy,
    ):
        eject_first(proxy, switchable)
        asked = len(bad.requests)
        until(lambda: proxy.call(lambda: proxy.server.config.upstreams["app"].trials), "a trial")
        for _ in range(10):
            assert b"good" in proxy.talk(POST)
        assert len(bad.requests) == asked
        switchable.answer = response(b"well")
        until(lambda: b"well" in proxy.talk(GET), "the trial, by a GET")
        assert not is_out(proxy)


def test_ejected_backend_is_used_if_all_others_refuse() -> None:
    switchable = SwitchableBackend()
    rule = Outlier(errors=3, eject=600.0, ejected_max=0.5)
    with (
        Origin(switchable.script) as back,
        Origin(response_script(response(b"good", b"Connection: close"))) as good,
        Proxy([back, good], upstream=Upstream("app", outlier=rule)) as proxy,
    ):
        eject_first(proxy, switchable)
        switchable.answer = response(b"well")
        good.close()
        until(lambda: b"well" in proxy.talk(GET), "the other backend's response")
        for request in (GET, POST, GET):
            assert b"well" in proxy.talk(request)
        assert is_out(proxy), "its time is not over"


def test_client_disconnects_do_not_eject_a_backend() -> None:
    def silent(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            pass

    with (
        Origin(silent) as slow,
        Origin(silent) as other,
        Proxy([slow, other], upstream=Upstream("app", outlier=RULE)) as proxy,
    ):
        for count in range(1, 9):
            client = proxy.connect()
            client.sendall(GET)
            until(lambda n=count: len(slow.requests) + len(other.requests) >= n)  # type: ignore[misc]
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            until(lambda: proxy.running == 0, "the request ends")
        assert not is_out(proxy)


def test_slow_start_applies_to_backends_added_later() -> None:
    policy = Upstream("app", slow_start=2.0)
    body = response_script(response(b"old"))
    with (
        Origin(body) as one,
        Origin(body) as two,
        Origin(response_script(response(b"new"))) as new,
        Proxy([one, two], upstream=policy) as proxy,
    ):
        assert weights(proxy) == {20}
        addresses = (one.address, two.address, new.address)
        proxy.install(endpoints=[Endpoint(each, each) for each in addresses])
        began = time.monotonic()
        responses = [proxy.talk(GET) for _ in range(42)]
        share = sum(b"new" in each for each in responses) / len(responses)
        assert share < 0.2 or time.monotonic() - began > 0.5
        until(lambda: weights(proxy) == {20}, "its whole share")


def test_an_idle_connection_to_a_backend_that_drains_is_closed() -> None:
    with (
        Origin(response_script(response(b"ok"))) as origin,
        Origin(response_script(response())) as other,
        Proxy([origin, other]) as proxy,
    ):
        until(lambda: proxy.talk(GET) and proxy.idle == 2, "both kept")
        proxy.install(
            endpoints=[
                Endpoint(origin.address, origin.address, state=State.DRAINING),
                Endpoint(other.address, other.address),
            ]
        )
        assert proxy.idle == 1


def test_responses_get_connection_close_after_the_soft_drain_timeout() -> None:
    def slow(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            until(lambda: gone, "the drain")
            connection.send(response(b"late"))

    gone: list[bool] = []
    policy = Upstream("app", drain=Drain(soft_timeout=0.0, timeout=60.0))
    with Origin(slow) as origin, Proxy([origin], upstream=policy) as proxy, proxy.connect() as client:
        client.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: origin.requests, "the request")
        proxy.install(endpoints=[])
        proxy.await_ticks(2)
        gone.append(True)
        reply = client.recv(65536)
        assert b"late" in reply
        assert b"connection: close" in reply.lower()


@pytest.mark.parametrize("left", ["another", "none"])
def test_address_removed_from_dns_finishes_its_requests(left: str) -> None:
    def slow(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            until(lambda: gone, "the end of the drain")
            connection.send(response(b"late"))

    gone: list[bool] = []
    policy = Upstream("app", drain=Drain(soft_timeout=0.0, timeout=0.0))
    with Origin(slow) as origin, Origin(slow) as other:
        endpoint = Endpoint("cdn", origin.address, host="cdn.example")
        rest = Endpoint("cdn", other.address if left == "another" else "", 0, host="cdn.example")
        with Proxy([endpoint], upstream=policy) as proxy, proxy.connect() as client:
            client.sendall(GET)
            until(lambda: origin.requests, "the request")
            proxy.install(endpoints=[rest])
            proxy.await_ticks(2)
            gone.append(True)
            assert b"late" in client.recv(65536)


def test_requests_to_an_old_dns_address_end_when_the_backend_is_removed() -> None:
    def silent(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            pass

    policy = Upstream("app", drain=Drain(soft_timeout=0.0, timeout=0.0))
    with Origin(silent) as origin:
        endpoint = Endpoint("cdn", origin.address, host="cdn.example")
        with Proxy([endpoint], upstream=policy) as proxy, proxy.connect() as client:
            client.sendall(GET)
            until(lambda: origin.requests, "the request")
            proxy.install(endpoints=[Endpoint("cdn", "", 0, host="cdn.example")])
            proxy.await_ticks(2)
            proxy.install(endpoints=[])
            assert b" 503 " in client.recv(65536)


@pytest.mark.parametrize("state", list(State))
def test_weight_0_backend_gets_only_requests_that_prefer_it(state: State) -> None:
    hooks = """
    def on_request(self, req):
        if req.path == "/mine":
            req.prefer("b")
    """
    with Origin(response_script(response(b"a"))) as one, Origin(response_script(response(b"b"))) as two:
        endpoints = [Endpoint("a", one.address), Endpoint("b", two.address, 0, state)]
        with proxy_with_hooks(endpoints, {"one": hooks}) as proxy:
            assert {proxy.talk(GET)[-1:] for _ in range(4)} == {b"a"}
            mine = proxy.talk(GET.replace(b"/ ", b"/mine ", 1))
            assert mine[-1:] == (b"b" if state is State.ACTIVE else b"a")


def test_requests_to_a_removed_backend_can_be_aborted() -> None:
    def silent(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            pass

    with Origin(silent) as origin, Proxy([origin]) as proxy, proxy.connect() as client:
        client.sendall(GET)
        until(lambda: origin.requests, "the request")
        proxy.install(endpoints=[])
        proxy.call(lambda: proxy.server.config.schedule_backend_abort("app", origin.address))
        assert b" 503 " in client.recv(65536)
