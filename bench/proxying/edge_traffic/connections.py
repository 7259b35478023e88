"""Measures the memory of idle connections, and TLS session resumption across workers."""

import time
from collections.abc import Callable

from common.proxy_configs import BenchError

from proxying.edge_traffic.browser import Script, http1_script, http2_script, upload_script, visit
from proxying.edge_traffic.client import CONNECT_BATCH, Client, close, connect, poll_until_done, run_scripts
from proxying.edge_traffic.testbed import Samples, Server, Testbed

_WEBSOCKET_HEADERS = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="
)
_PAGE = ["/32k"] * 3 + ["/300k"] + ["/1k"] * 16  # 20 resources, 0.4 MiB.
_IDLE_S = 1.0  # How long the connections are idle before memory is read.
_WORKER_START_S = 2.0  # The peers do not report when all of their workers accept connections.
_RETURNING_CLIENTS = 200

# The protocol, and what each user sends before the connection becomes idle.
MEMORY_WORKLOADS: dict[str, tuple[str, Callable[[int], Script]]] = {
    "mem-h1": ("http/1.1", lambda user: http1_script(visit(user, ["/1k"]))),
    "mem-h2": ("h2", lambda user: http2_script(visit(user, ["/1k"]))),
    "mem-h2-page": ("h2", lambda user: http2_script(visit(user, _PAGE))),
    "mem-h2-upload": ("h2", upload_script),
    "mem-ws": ("http/1.1", lambda user: http1_script(visit(user, ["/push"]), _WEBSOCKET_HEADERS)),
}


def _open_idle_connections(testbed: Testbed, proxy: Server, row: str, count: int) -> list[Client]:
    protocol, build_script = MEMORY_WORKLOADS[row]
    scripts, clients = [build_script(user) for user in range(CONNECT_BATCH)], []
    for _ in range(count // CONNECT_BATCH):
        batch = connect(proxy.ports.web, protocol, CONNECT_BATCH)
        clients += batch
        if row != "mem-ws":
            run_scripts(batch, scripts, 4 if row.startswith("mem-h2-") else CONNECT_BATCH)
            continue
        for client, script in zip(batch, scripts, strict=True):
            client.in_flight = 1
            client.sock.send(script[0])
        testbed.streams.accept_streams(CONNECT_BATCH)
        poll_until_done(batch, Client.advance)
        if not all(client.successes for client in batch):
            raise BenchError(f"{proxy.name} refused a WebSocket")
    return clients


def measure_memory(testbed: Testbed, rows: list[str], count: int) -> dict[str, Samples]:
    """Return the growth of each proxy's worker, in KiB per connection, over `count` idle connections."""
    samples: dict[str, Samples] = {row: {} for row in rows}
    for name in testbed.names:
        with testbed.proxies([name]) as (proxy,):
            clients = []  # They stay open, so that no row reuses memory that an earlier row has freed.
            for row in rows:
                clients += _open_idle_connections(testbed, proxy, row, 2 * CONNECT_BATCH)  # A warm-up.
                before = proxy.worker_rss_kib()
                measured = _open_idle_connections(testbed, proxy, row, count)
                time.sleep(_IDLE_S)
                samples[row][name] = [(proxy.worker_rss_kib() - before) / len(measured)]
                clients += measured
        close(clients)
    return samples


def measure_resumption(testbed: Testbed) -> Samples:
    """Return the percentage of returning clients that resume their TLS session, with four workers."""
    samples, scripts = {}, [http2_script(visit(0, ["/1k"]))] * _RETURNING_CLIENTS
    with testbed.proxies(testbed.names, workers=4) as proxies:
        time.sleep(_WORKER_START_S)
        for proxy in proxies:
            first = connect(proxy.ports.web, "h2", _RETURNING_CLIENTS)
            run_scripts(first, scripts, CONNECT_BATCH)
            sessions = [client.sock.session for client in first]
            close(first)
            second = connect(proxy.ports.web, "h2", _RETURNING_CLIENTS, sessions)
            run_scripts(second, scripts, CONNECT_BATCH)
            resumed = sum(bool(client.sock.session_reused) for client in second)
            samples[proxy.name] = [100 * resumed / _RETURNING_CLIENTS]
            close(second)
    return samples
