"""A client's own deadline ejects no backend, and a broken backend is ejected in spite of it."""

from math import inf
from time import monotonic

import pytest
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived

from harness.wire.proxy import Connection, Origin, Proxy, response, response_script, until
from http2.harness import h2_script
from http2.test_attribution import ask, upstream
from lb.balance.client_deadline_failures import EVIDENCE_S, ClientDeadlineHistory, failed_at_client_deadline
from lb.balance.load_figures import DEBT
from lb.balance.retry import Failure
from lb.http1.client_timeout import client_timeout
from lb.model import Retries

SHORT = (b"connect-timeout-ms", b"20")
LONG = (b"connect-timeout-ms", b"600000")


@pytest.mark.parametrize(
    ("line", "seconds"),
    [
        (b"Connect-Timeout-Ms: 20", 0.02),
        (b"grpc-timeout: 2S", 2.0),
        (b"Grpc-Timeout:1500u", 0.0015),
        (b"grpc-timeout: 2M\r\nconnect-timeout-ms: 9000, 1000", 1.0),
        (b"X-Envoy-Expected-Rq-Timeout-Ms: 250", 0.25),
        (b"x-envoy-upstream-rq-timeout-ms: 0", inf),
        (b"Request-Timeout: 1.5", 1.5),
        (b"connect-timeout-ms: -5", 0.0),
        (b"connect-timeout-ms: soon", inf),
        (b"connect-timeout-ms: " + b"9" * 5000, inf),
        (b"grpc-timeout: 5", inf),
        (b"grpc-timeout:", inf),
        (b"x: grpc-timeout: 1S", inf),
    ],
    ids=range(13),
)
def test_client_timeout_headers_are_parsed(line: bytes, seconds: float) -> None:
    assert client_timeout(b"\r\nAccept: */*\r\n" + line) == pytest.approx(seconds)


def test_which_failures_are_due_to_a_deadline() -> None:
    assert failed_at_client_deadline(504, 0.95, 1.0)
    assert failed_at_client_deadline(Failure.CLOSED, 1.1, 1.0)
    assert not failed_at_client_deadline(504, 0.5, 1.0)
    assert not failed_at_client_deadline(504, 100.0, inf)
    assert not failed_at_client_deadline(Failure.CLOSED, 60.0, 1.0)
    assert not failed_at_client_deadline(Failure.REFUSED, 1.0, 1.0)
    assert not failed_at_client_deadline(Failure.TIMEOUT, 1.0, 1.0)


def test_a_miss_counts_only_if_another_backend_meets_the_same_deadline() -> None:
    missed = ClientDeadlineHistory()
    assert missed.record_miss_is_excused("a", b"/x", 2.0, 0.0, outcome=504)
    missed.record_success("b", b"/x", 2.0, 1.0)

    assert not missed.record_miss_is_excused("a", b"/x", 2.0, 2.0, outcome=504)
    assert missed.record_miss_is_excused("a", b"/other", 2.0, 2.0, outcome=504)
    assert missed.record_miss_is_excused("a", b"/x", 1.0, 2.0, outcome=504)
    assert missed.record_miss_is_excused("a", b"/x", 2.0, 2.0 + EVIDENCE_S, outcome=504)
    assert missed.record_miss_is_excused("b", b"/x", 2.0, 3.0, outcome=504)
    assert missed.record_miss_is_excused("a", b"/x", 2.0, 3.0, outcome=504), "b has missed it too"

    missed.record_success("b", b"/x", 0.02, 4.0)
    assert missed.record_miss_is_excused("a", b"/x", 0.02, 4.0, outcome=504), "it may merely be slower"
    assert not missed.record_miss_is_excused("a", b"/x", 0.02, 4.0, outcome=503)


def let_the_deadline_pass() -> None:
    deadline = monotonic() + int(SHORT[1]) / 1000
    until(lambda: monotonic() >= deadline, "the deadline")


def failing(how: str) -> Origin:
    """Return a backend that fails each request after 20 ms: by a status, or by an abort."""

    def handle(h2: H2Connection, event: RequestReceived, number: int) -> None:
        let_the_deadline_pass()
        if how == "h2 reset":
            h2.reset_stream(event.stream_id, ErrorCodes.INTERNAL_ERROR)
        else:
            h2.send_headers(event.stream_id, [(b":status", b"200"), (b"x", b"1")])
            h2.send_headers(event.stream_id, [(b"grpc-status", b"14")], end_stream=True)

    def script(connection: Connection, number: int) -> None:
        while connection.request() is not None:
            let_the_deadline_pass()
            if how == "close":
                return
            connection.send(response(status=how.encode() + b" Failed"))

    return Origin(h2_script(handle) if how.startswith("h2") else script)


@pytest.mark.parametrize("how", ["504", "503", "500", "close", "h2 reset", "h2 trailers"])
def test_a_failure_at_the_deadline_is_neither_counted_nor_retried(how: str) -> None:
    policy = upstream("h2" if how.startswith("h2") else "", retries=Retries(statuses=(503, 504)))
    with failing(how) as one, failing(how) as two, Proxy([one, two], upstream=policy) as proxy:
        for _ in range(4):
            ask(proxy, "h2", SHORT)

        assert proxy.failure_runs()[0] == 0
        assert proxy.call(lambda: [each.load.words[DEBT] for each in proxy.backends]) == [0, 0]
        assert proxy.reading.refresh().total("lb_retries_total") == 0


@pytest.mark.parametrize(("how", "deadline"), [("504", LONG), ("close", LONG), ("503", SHORT)])
def test_a_broken_backend_is_ejected_when_all_clients_send_deadlines(
    how: str, deadline: tuple[bytes, bytes]
) -> None:
    with (
        failing(how) as broken,
        Origin(response_script(response())) as healthy,
        Proxy([broken, healthy], upstream=upstream("")) as proxy,
    ):
        for _ in range(14):
            ask(proxy, "h2", deadline, method=b"POST")

        assert proxy.failure_runs()[0] >= 5
        assert proxy.backends[0].ejection is not None
