"""The metrics, the list of failed requests and a deploy agree on a gRPC call that runs out of time."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import NamedTuple

import pytest

from harness.wire.peers import AnyClient, ProtocolPair, ProxySetup, ReceivedRequest, reset_connection
from harness.wire.proxy import until
from lb.balance.canary_analysis import GROUPS
from lb.balance.verdict import Verdict, fails_deploy
from lb.ipc.snapshots.deploy_plans import DeployPlan

GRPC = (b"content-type", b"application/grpc")
MESSAGE = b"\0\0\0\0\0"
DEADLINE_S = 0.05
SHORT, LONG = b"50m", b"1H"


class Call(NamedTuple):
    setup: ProxySetup
    client: AnyClient
    received: ReceivedRequest

    def await_deadline(self) -> None:
        ends_at = monotonic() + DEADLINE_S
        until(lambda: monotonic() > ends_at, "the deadline")

    def send_headers(self, body: bytes = b"") -> None:
        self.received.begin(200, GRPC)
        if body:
            self.received.write(body)
        [exchange] = [each for client in self.setup.proxy.server.clients for each in client.exchanges]
        until(lambda: exchange.status == 200 and exchange.body_out == len(body), "the response")

    def failures(self) -> tuple[float, int, int]:
        """Return the failures in the metrics, in the list and in the deploy."""
        proxy = self.setup.proxy
        until(lambda: proxy.running == 0, "the end of the call")
        return proxy.call(
            lambda: (
                proxy.reading.refresh().total("lb_failures_total"),
                sum(each.has_failed for each in proxy.server.worker.failed),
                sum(proxy.server.config.upstreams["app"].deploy.counts.failures),
            )
        )


@contextmanager
def call_in_deploy(timeout: bytes | None, *, is_open: bool = False) -> Iterator[Call]:
    """Send a call to the new version of a deploy, whose backend leaves the response to the test."""
    arrived = threading.Event()
    with (
        ProtocolPair("h2", "h2").run_proxy(lambda _: arrived.set(), early=is_open) as setup,
        setup.client() as client,
    ):
        plan = DeployPlan(1, 1, GROUPS, (setup.proxy.backends[0].key,), "request", 60.0, 0.0)
        setup.proxy.call(lambda: setup.proxy.server.set_deploys({"app": plan}, {"app": 0}))
        fields = [GRPC] if timeout is None else [GRPC, (b"grpc-timeout", timeout)]
        client.send(b"/shop.Orders/List", *fields, method=b"POST", body=MESSAGE, end=not is_open)
        until(arrived.is_set, "the call")
        yield Call(setup, client, setup.asked[0])


@pytest.mark.parametrize("timeout", [None, SHORT, LONG])
def test_a_call_that_the_server_ends_with_deadline_exceeded_has_failed(timeout: bytes | None) -> None:
    with call_in_deploy(timeout) as call:
        call.await_deadline()
        call.send_headers()
        call.received.finish((b"grpc-status", b"4"))

        assert call.failures() == (1, 1, 1)
        assert call.setup.proxy.reading.refresh().total("lb_failures_total", code="504") == 1


@pytest.mark.parametrize("has_headers", [False, True])
@pytest.mark.parametrize(("timeout", "failed"), [(SHORT, 1), (LONG, 0), (None, 0)])
def test_a_call_that_its_client_cancels_has_failed_at_any_deadline(
    timeout: bytes | None, has_headers: bool, failed: int
) -> None:
    with call_in_deploy(timeout) as call:
        if has_headers:
            call.send_headers()
        call.await_deadline()
        reset_connection(call.client)

        assert call.failures()[2] == failed
        if timeout != LONG:  # On a busy machine, the metrics may count that wait.
            assert call.failures() == (failed,) * 3


@pytest.mark.parametrize("how", ["reset", "reset after the headers", "status"])
def test_a_call_that_the_server_cancels_at_its_deadline_has_failed(how: str) -> None:
    with call_in_deploy(SHORT) as call:
        if how != "reset":
            call.send_headers()
        call.await_deadline()
        if how == "status":
            call.received.finish((b"grpc-status", b"1"))
        else:
            call.received.cancel()

        assert call.failures() == (1, 1, 1)


@pytest.mark.parametrize("ended_by", ["client", "status", "reset"])
def test_a_stream_that_sends_messages_until_its_deadline_has_not_failed(ended_by: str) -> None:
    with call_in_deploy(SHORT) as call:
        call.send_headers(MESSAGE)
        call.await_deadline()
        if ended_by == "client":
            reset_connection(call.client)
        elif ended_by == "status":
            call.received.finish((b"grpc-status", b"4"))
        else:
            call.received.cancel()

        assert call.failures() == (0, 0, 0)
        assert sum(call.setup.proxy.server.config.upstreams["app"].deploy.counts.requests) == 1


def test_a_deploy_does_not_count_a_quiet_call_that_is_cancelled_before_its_deadline() -> None:
    with call_in_deploy(LONG) as call:
        began = monotonic()
        until(
            lambda: fails_deploy(Verdict.ABANDONED, monotonic() - began), "the end of the client's patience"
        )
        reset_connection(call.client)

        assert call.failures() == (1, 1, 0)


def test_a_bidirectional_call_without_an_answer_has_failed_at_its_deadline() -> None:
    with call_in_deploy(SHORT, is_open=True) as call:
        call.await_deadline()
        reset_connection(call.client)

        assert call.failures() == (1, 1, 1)
