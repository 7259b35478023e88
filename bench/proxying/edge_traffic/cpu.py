"""
Measures CPU time per request, message or connection.

A workload is a generator that yields twice per round: first when its preparation is complete, and
then the number of operations that it performed. Only the time between the two is measured.
"""

import contextlib
import ssl
import time
from collections.abc import Callable, Generator
from functools import partial

from common.proxy_configs import BenchError

from proxying.edge_traffic import browser, configs, sessions, site_rules
from proxying.edge_traffic.browser import FORM, Script, grpc_script, http1_script, http2_script, visit
from proxying.edge_traffic.client import CONNECT_BATCH, Client, close, connect, poll_until_done, run_scripts
from proxying.edge_traffic.testbed import PROXY_CORE, Samples, Server, Testbed

Rounds = Generator[int]
Workload = Callable[[Testbed, Server], Rounds]

NO_PLUGINS = "no-plugins"  # The name of the instance with which a session or a site's rule is compared.
_EVENT = b'data: {"id":"c-118","choices":[{"index":0,"delta":{"content":" token"}}]}\n\n'
_CLOSE_DELAY_S = 0.05  # This lets the proxy process the closed connections within the measured time.


def _requests(
    listener: str,
    protocol: str,
    scripts: list[Script],
    concurrency: int,
    body_min: int,
    streams: tuple[int, int] = (6, 30),
) -> Workload:
    def rounds(_: Testbed, proxy: Server) -> Rounds:
        while True:
            clients = connect(getattr(proxy.ports, listener), protocol, len(scripts))
            yield 0
            yield run_scripts(clients, scripts, concurrency, body_min, streams)
            close(clients)

    return rounds


def _handshakes(count: int, *, resume: bool) -> Workload:
    scripts = _visits(count, "/1k", 1)

    def rounds(_: Testbed, proxy: Server) -> Rounds:
        sessions: list[ssl.SSLSession | None] = []
        while True:
            yield 0
            clients = connect(proxy.ports.web, "h2", count, sessions)
            run_scripts(clients, scripts, CONNECT_BATCH)
            if sessions and not all(client.sock.session_reused for client in clients):
                raise BenchError(f"{proxy.name} did not resume every session")
            sessions = [client.sock.session for client in clients] if resume else []
            close(clients)
            time.sleep(_CLOSE_DELAY_S)
            yield count

    return rounds


def _has_received(client: Client, size: int) -> bool:
    client.read()
    return client.body_bytes >= size


def _streams(streams: int, messages: int, *, grpc: bool) -> Workload:
    """Each stream gets its next message only after the previous one has arrived, so none are merged."""
    payload = browser.grpc_message(_EVENT) if grpc else _EVENT
    per_connection = 10 if grpc else 1
    batch_size = CONNECT_BATCH // per_connection

    def rounds(testbed: Testbed, proxy: Server) -> Rounds:
        clients = connect(proxy.ports.rpc if grpc else proxy.ports.web, "h2", streams // per_connection)
        batches = []
        for first in range(0, len(clients), batch_size):
            batch = clients[first : first + batch_size]
            for user, client in enumerate(batch):
                client.in_flight = per_connection
                script = (
                    grpc_script(per_connection, "push.Feed") if grpc else http2_script(visit(user, ["/push"]))
                )
                client.sock.send(b"".join(script))
            batches.append((batch, testbed.streams.accept_streams(len(batch) * per_connection)))
        chunk, expected = b"%x\r\n%b\r\n" % (len(payload), payload), 0
        try:
            while True:
                yield 0
                for _ in range(messages):
                    expected += len(payload) * per_connection
                    for batch, sources in batches:
                        for sock, stream in sources:
                            sock.send(browser.frame(browser.DATA, 0, stream, payload) if grpc else chunk)
                        poll_until_done(batch, partial(_has_received, size=expected))
                yield streams * messages
        finally:
            close(clients)

    return rounds


def _visits(users: int, prefix: str, requests: int, *, bearer: bool = False) -> list[Script]:
    return [http2_script(visit(user, [prefix] * requests, bearer=bearer)) for user in range(users)]


def _posts(protocol: str, users: int, requests: int, concurrency: int) -> Workload:
    encode = http2_script if protocol == "h2" else http1_script
    scripts = [encode(visit(user, ["/form"] * requests), body=FORM) for user in range(users)]
    # The client ignores flow control, so a burst must fit into the initial window of 64 KiB.
    return _requests("web", protocol, scripts, concurrency, 10, (8, 8))


def _site_requests(row: str) -> Workload:
    return _requests("api", "h2", site_rules.scripts(row, 24, 150), 4, 900)


# Workloads are built on demand, because encoding their requests takes time.
WORKLOADS: dict[str, Callable[[], Workload]] = {
    "h2-1k": lambda: _requests("web", "h2", _visits(24, "/1k", 150), 4, 900),
    "h2-32k": lambda: _requests("web", "h2", _visits(12, "/32k", 100), 4, 32 << 10),
    "h2-1m": lambda: _requests("web", "h2", _visits(6, "/1m", 12), 2, 1 << 20, (6, 6)),
    "h1-1k": lambda: _requests(
        "web", "http/1.1", [http1_script(visit(user, ["/1k"] * 60)) for user in range(48)], 48, 900
    ),
    "post-h2": lambda: _posts("h2", 24, 150, 4),
    "post-h1": lambda: _posts("http/1.1", 48, 60, 48),
    "plugins-1k": lambda: _requests("api", "h2", _visits(16, "/1k", 150, bearer=True), 4, 900),
    "plugins-32k": lambda: _requests("api", "h2", _visits(4, "/32k", 40, bearer=True), 4, 4000),
    "session": lambda: _requests("api", "h2", [sessions.script(user, 150) for user in range(16)], 4, 900),
    "grpc-unary": lambda: _requests("rpc", "h2", [grpc_script(300, "shop.Items")] * 8, 4, 300),
    "grpc-stream": lambda: _streams(1000, 6, grpc=True),
    "sse": lambda: _streams(1000, 4, grpc=False),
    "tls-full": lambda: _handshakes(100, resume=False),
    "tls-resumed": lambda: _handshakes(100, resume=True),
    **{row: partial(_site_requests, row) for row in site_rules.SITE_ROWS},
}


def measure_cpu(testbed: Testbed, proxies: list[Server], row: str, rounds: int) -> Samples:
    """Return each proxy's CPU microseconds per operation in each round. The proxies take turns."""
    workload = WORKLOADS[row]()
    generators = {proxy.name: workload(testbed, proxy) for proxy in proxies}
    samples: Samples = {proxy.name: [] for proxy in proxies}
    for number in range(rounds + 1):
        first = number % len(proxies)
        for proxy in proxies[first:] + proxies[:first]:
            next(generators[proxy.name])
            before = proxy.cpu_seconds()
            operations = next(generators[proxy.name])
            if number:  # The first round is a warm-up.
                samples[proxy.name].append((proxy.cpu_seconds() - before) * 1e6 / operations)
    for generator in generators.values():
        generator.close()
    testbed.streams.close_connections()
    return samples


def measure_session(testbed: Testbed, rounds: int) -> Samples:
    """Measure the same requests in two instances of the main build, with and without a login."""
    with contextlib.ExitStack() as stack:
        proxies = []
        for name in ("accord", NO_PLUGINS):
            ports, plugins = configs.Ports(), name != NO_PLUGINS
            text = configs.accord(testbed.setup, ports, 1, name, plugins=False)
            text += sessions.listener(testbed.setup, ports, plugins=plugins)
            proxy = stack.enter_context(testbed.server(name, ports, text, "accord").running(PROXY_CORE))
            proxy.wait_until_proxying()
            if plugins:
                sessions.wait_for_discovery(proxy.config.with_suffix(".out"))
            proxies.append(proxy)
        return measure_cpu(testbed, proxies, "session", rounds)


def measure_site_rule(testbed: Testbed, row: str, rounds: int) -> Samples:
    """Measure the same requests in two instances of the main build, with and without the row's feature."""
    with contextlib.ExitStack() as stack:
        proxies = []
        for name in ("accord", NO_PLUGINS):
            ports = configs.Ports()
            text = site_rules.config(row, testbed.setup, ports, name, enabled=name != NO_PLUGINS)
            proxy = stack.enter_context(testbed.server(name, ports, text, "accord").running(PROXY_CORE))
            proxy.wait_until_proxying()
            proxies.append(proxy)
        return measure_cpu(testbed, proxies, row, rounds)
