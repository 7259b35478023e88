"""
Measure the longest time in which a worker serves nobody, while clients or backends change.

    python bench/proxying/pauses.py --lb out/compiled/venv/bin/lb --also base=old/bin/lb     # two minutes

It needs a C compiler. The proxies are those of `large_machines.py`. bench/README.md explains the rows.
"""

import argparse
import contextlib
import shlex
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, add_build_arguments, program, run_script

from proxying.compare import comma_list
from proxying.edge import running_testbed
from proxying.edge_traffic.testbed import PROXY_CORE, Server, Testbed
from proxying.large_machines import (
    Site,
    configure,
    connect,
    loopback_address,
    send_requests,
    start_backend,
    wait_until_serving,
)
from proxying.stress_rows.testbed import wait_until_idle, worker_pid

SCENES = {
    "websockets": Site(backends=20),
    "hash": Site(backends=100, upstream='balance = "hash"\nhash_by = "client_ip"'),
}
BATCH = 10  # The clients that arrive together. They are few, so that serving them is no long iteration.
STAY_S = 5.0
REPEATS = 3
UPGRADE = (
    b"GET /push HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)


class Recorder:
    """Compiles `loop_iterations.c`, and reads what it has recorded."""

    def __init__(self, directory: Path) -> None:
        self._output = directory / "iterations"
        self._output.touch()
        self.library = directory / "loop_iterations.so"
        options = ["-O2", "-shared", "-fPIC", f'-DOUTPUT="{self._output}"', "-o", str(self.library)]
        subprocess.run([program("cc"), *options, Path(__file__).with_name("loop_iterations.c")], check=True)

    def longest_ms(self, proxy: Server, event: Callable[[], object]) -> float:
        """Return the worker's longest iteration during `event` and in the second after it."""
        start = time.monotonic()
        event()
        time.sleep(1)
        worker = worker_pid(proxy)
        lines = [line.split() for line in self._output.read_text().split("\n")[:-1]]
        return max(
            (float(ms) for pid, at, ms in lines if int(pid) == worker and float(at) > start), default=0.2
        )


@contextlib.contextmanager
def steady_traffic(proxy: Server) -> Iterator[None]:
    """Send about 200 requests per second during the block."""
    stop = threading.Event()

    def send() -> None:
        while not stop.wait(0.005):
            with contextlib.suppress(OSError, BenchError), connect(proxy) as sock:
                while not stop.wait(0.005):
                    send_requests([sock])

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def measure_websockets(testbed: Testbed, proxy: Server, recorder: Recorder, count: int) -> dict[str, float]:
    """Return the longest iteration while `count` WebSockets arrive, stay and leave."""
    clients: list[socket.socket] = []
    backends: list[socket.socket] = []

    def arrive() -> None:
        while len(clients) < count:
            batch = [connect(proxy, len(clients) + number) for number in range(BATCH)]
            clients.extend(batch)
            for sock in batch:
                sock.sendall(UPGRADE)
            backends.extend(sock for sock, _ in testbed.streams.accept_streams(BATCH))
            if not all(sock.recv(4096).startswith(b"HTTP/1.1 101") for sock in batch):
                raise BenchError(f"{proxy.name} refused a WebSocket")

    def leave() -> None:
        while clients:
            clients.pop().close()
            backends.pop().close()  # A real backend closes its side too.
            time.sleep(0.0005)

    events: dict[str, Callable[[], object]] = {
        "arrive": arrive,
        "stay": partial(time.sleep, STAY_S),
        "leave": leave,
    }
    results = {f"websockets-{name}": recorder.longest_ms(proxy, event) for name, event in events.items()}
    testbed.streams.close_connections()
    return results


def measure_hash(testbed: Testbed, proxy: Server, recorder: Recorder, port: int) -> dict[str, float]:
    """Return the median of the longest iterations while a backend is added, and while one is drained."""

    def change(action: str, number: int) -> None:
        arguments = ["backend", action, "web", f"{loopback_address(number)}:{port}", "-c", str(proxy.config)]
        subprocess.run(
            [*shlex.split(testbed.builds[proxy.name]), *arguments], check=True, capture_output=True
        )

    return {
        f"hash-{action}": statistics.median(
            recorder.longest_ms(proxy, partial(change, action, first + number)) for number in range(REPEATS)
        )
        for action, first in (("add", 1000), ("drain", 0))
    }


def main() -> int:
    """Run the benchmark, and print the rows of each scene when it is complete."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--scenes", type=comma_list(tuple(SCENES)), default=list(SCENES), metavar="A,B")
    parser.add_argument("--connections", type=int, default=4500, help="the number of WebSockets")
    add_build_arguments(parser)
    arguments = parser.parse_args()
    with running_testbed(arguments) as (testbed, stack):
        port, recorder = start_backend(testbed.directory, stack), Recorder(testbed.directory)
        names = ["nginx", *testbed.builds]
        print(f"| longest iteration in ms | {' | '.join(names)} |\n|---|{'---:|' * len(names)}", flush=True)
        for scene in arguments.scenes:
            results: dict[str, dict[str, float]] = {}
            for name in names if scene == "websockets" else testbed.builds:
                proxy = configure(testbed, name, SCENES[scene], port)
                proxy.command = ["env", f"LD_PRELOAD={recorder.library}", *proxy.command]
                with proxy.running(PROXY_CORE):
                    wait_until_serving(proxy)
                    wait_until_idle(proxy)
                    with steady_traffic(proxy):
                        if scene == "websockets":
                            results[name] = measure_websockets(
                                testbed, proxy, recorder, arguments.connections
                            )
                        else:
                            results[name] = measure_hash(testbed, proxy, recorder, port)
            for row in results["accord"]:
                cells = [f"{results[name][row]:.1f}" if name in results else "-" for name in names]
                print(f"| {row} | {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
