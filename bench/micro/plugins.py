"""
Measure the per-request overhead of plugins, using two synchronous hooks that do nothing.

A request passes through all of the proxy code, with stubs in place of the client and the backend.
Batches alternate between a route without plugins and a route with two plugins that implement
`on_request` and `on_response`. The fastest batch of each is taken as its undisturbed cost.

    python bench/micro/plugins.py [--seconds 2]

The target is an overhead of at most `TARGET_US` for each of the two kinds of hook.
"""

import argparse
import asyncio
import os
import random
import sys
from time import monotonic, process_time
from typing import Any, Final

from lb.balance.two_versions import NO_KEY
from lb.http.client_info import direct_client
from lb.http1.parser import parse_request_head, parse_response_head
from lb.model import Endpoint, Listener, Upstream
from lb.plugin import Plugin, Request, Response
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.exchanges.exchange import Exchange
from lb.proxy.exchanges.plugin_hooks import run_request_plugins
from lb.proxy.exchanges.route_context import RouteContext
from lb.proxy.plugins.chain import LoadedPlugin, PluginChain
from lb.proxy.worker_state import WorkerState
from lb.telemetry.metrics import MetricsWriter, create_metrics_memory
from lb.testing import FakeContext

TARGET_US: Final = 0.5
BATCH: Final = 100
HEAD: Final = (
    b"GET /catalogue/chairs?page=2 HTTP/1.1\r\nHost: shop.example.com\r\nUser-Agent: bench\r\n"
    b"Accept: */*\r\nAccept-Encoding: gzip\r\nCookie: theme=dark\r\n\r\n"
)
ANSWER: Final = b"HTTP/1.1 200 OK\r\nServer: x\r\nContent-Type: text/plain\r\nContent-Length: 5\r\n\r\n"


class RequestHook(Plugin[None]):
    """A plugin with an empty request hook."""

    name = "asks"

    def on_request(self, req: Request) -> None:
        """Do nothing."""


class ResponseHook(Plugin[None]):
    """A plugin with an empty response hook."""

    name = "shows"

    def on_response(self, req: Request, res: Response) -> None:
        """Do nothing."""


class NullStub:
    """A stub for the client, the backend connection and the pool that ignores every call."""

    write_paused = is_keyed = sni_from_host = False
    listener = Listener("web", ())
    pinned = None
    send_proxy = ""
    idle_count = busy_count = 0
    avoid_race_until = 0.0

    def acquire(self, now: float) -> NullStub:
        """Return this stub as the pooled connection."""
        return self

    def _nothing(self, *_: object, **__: object) -> int:
        """Ignore the call."""
        return 0

    send_request = release = send_head = send_end = on_request_done = configure = close = _nothing


def exchanges(*plugins: type[Plugin[Any]]) -> Any:
    """Return a function that runs one complete request through these plugins."""
    loop = asyncio.new_event_loop()
    memory = create_metrics_memory()
    meters = MetricsWriter(memory)
    os.close(memory)
    worker = WorkerState(loop, meters, random.Random(1), 0)
    upstream = LiveUpstream("app", worker)
    upstream.install(Upstream("app"), (Endpoint("a", "127.0.0.1:1"),), {}, {})
    stub: Any = NullStub()
    for live in upstream._endpoints.values():
        live.pool = stub
    lives = [
        LoadedPlugin(each(None, FakeContext()), "bench", "", meters, lambda *_: None, fail_open=False)
        for each in plugins
    ]
    route = RouteContext(meters, "web", None, "app", PluginChain(lives) if lives else None)
    head = parse_request_head(HEAD, None, 8192, 100)
    response = parse_response_head(ANSWER, None)
    client = direct_client("192.0.2.1")

    def carry() -> None:
        now = monotonic()
        exchange = Exchange(worker, route, upstream, stub, client, head, now)
        if route.chain is None:
            exchange.dispatch(NO_KEY)
        else:
            run_request_plugins(exchange, route.chain, NO_KEY)
        exchange.on_response_head(response, None, b"", now)
        exchange.on_response_end(now, reusable=True)

    return carry


def batch_us(carry: Any) -> float:
    """Return the microseconds per request for one batch."""
    start = process_time()
    for _ in range(BATCH):
        carry()
    return (process_time() - start) * 1e6 / BATCH


def main() -> int:
    """Measure and report whether the target is met."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0)
    seconds = parser.parse_args().seconds
    plain = exchanges()
    ways = {
        "one on_request": exchanges(RequestHook),
        "two on_request": exchanges(RequestHook, RequestHook),
        "on_request and on_response": exchanges(RequestHook, ResponseHook),
        "two of each": exchanges(RequestHook, RequestHook, ResponseHook, ResponseHook),
    }
    bare = []
    more: dict[str, list[float]] = {name: [] for name in ways}
    end = monotonic() + seconds
    while monotonic() < end:
        for name, carry in ways.items():
            bare.append(batch_us(plain))
            more[name].append(batch_us(carry))
    print(f"without plugins: {min(bare):.2f} us an exchange")
    for name, found in more.items():
        print(f"{name}: {min(found) - min(bare):+.2f} us")
    wanted = min(more["two on_request"]) - min(bare)
    print(f"wanted for two plain hooks: at most {TARGET_US} us")
    return 0 if wanted <= TARGET_US else 1


if __name__ == "__main__":
    sys.exit(main())
