"""gRPC health Watch calls are moved to a healthy backend."""

import json
import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import grpc
import pytest

from harness.wire.proxy import Proxy, until
from http2.harness import connect
from lb.model import Endpoint, Health, Upstream, UpstreamTimeouts

UPSTREAM = Upstream("app", protocol="h2", checked=True, timeouts=UpstreamTimeouts(30.0))
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
WATCHES = {
    "grpc.lb_policy_name": "round_robin",
    "grpc.service_config": json.dumps({"healthCheckConfig": {"serviceName": ""}}),
}
WATCH = b"/grpc.health.v1.Health/Watch"
CALL = ((b"content-type", b"application/grpc"), (b"te", b"trailers"))


class Server(grpc.GenericRpcHandler):  # type: ignore[misc]
    """A service that returns its name, and streams its health to watchers."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.watches = 0
        self.updates: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        if details.method.endswith("/Watch"):
            return grpc.unary_stream_rpc_method_handler(self._watch)
        return grpc.unary_unary_rpc_method_handler(lambda _, __: self.name)

    def _watch(self, _: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        context.add_callback(lambda: self.updates.put(b""))
        self.watches += 1
        yield SERVING
        while word := self.updates.get():
            yield word


@contextmanager
def two_servers() -> Iterator[tuple[dict[str, Server], Proxy]]:
    servers, started = {}, []
    for name in (b"a", b"b"):
        server = grpc.server(ThreadPoolExecutor(8), options=[("grpc.so_reuseport", 0)])
        handler = Server(name)
        server.add_generic_rpc_handlers((handler,))
        servers[f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"] = handler
        server.start()
        started.append(server)
    endpoints = [Endpoint(address, address) for address in servers]
    try:
        with Proxy(endpoints, upstream=UPSTREAM) as proxy:
            ill(proxy, servers)
            yield servers, proxy
    finally:
        for server in started:
            server.stop(None).wait()


def ill(proxy: Proxy, servers: dict[str, Server], *names: str) -> None:
    """Mark the named backends as unhealthy and the others as healthy."""
    statuses = dict.fromkeys(servers, Health.HEALTHY) | dict.fromkeys(names, Health.UNHEALTHY)
    proxy.install(verdicts=statuses)


def test_watch_moves_away_from_an_unhealthy_backend() -> None:
    with (
        two_servers() as (servers, proxy),
        grpc.insecure_channel(f"127.0.0.1:{proxy.port}", list(WATCHES.items())) as channel,
    ):
        ask = channel.unary_unary("/s.S/Who")
        assert ask(b"", timeout=30, wait_for_ready=True) in (b"a", b"b")
        ((name, first),) = [each for each in servers.items() if each[1].watches]
        (other,) = [each for each in servers.values() if each is not first]
        ill(proxy, servers, name)
        until(lambda: other.watches, "a watch of the other one")
        first.updates.put(NOT_SERVING)
        assert {ask(b"", timeout=30, wait_for_ready=True) for _ in range(20)} == {other.name}


@pytest.mark.parametrize("others", ["well", "ill too"])
def test_watch_ends_only_if_another_backend_is_healthy(others: str) -> None:
    with two_servers() as (servers, proxy), connect(proxy) as client:
        stream = client.send(WATCH, *CALL, method=b"POST", body=b"\0\0\0\0\0")
        while not client.answers[stream].body:
            client.read()
        watched = [name for name, server in servers.items() if server.watches]
        ill(proxy, servers, *(watched if others == "well" else servers))
        if others == "well":
            assert client.wait(stream).trailers[b"grpc-status"] == b"14"
        else:
            proxy.await_ticks(2)
            assert proxy.running == 1


def test_a_watch_ends_with_its_upstream() -> None:
    """The old backends are no longer health-checked, and calls go to other backends."""
    with two_servers() as (_, proxy), connect(proxy) as client:
        stream = client.send(WATCH, *CALL, method=b"POST", body=b"\0\0\0\0\0")
        while not client.answers[stream].body:
            client.read()
        listener = replace(proxy.listener, upstream="new")
        upstreams = (replace(UPSTREAM, name="new"),)
        proxy.install(replace(proxy._plans, listeners=(listener,), upstreams=upstreams))
        assert client.wait(stream).trailers[b"grpc-status"] == b"14"
