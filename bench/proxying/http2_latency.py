"""
Time an 8 MB HTTP/2 transfer with added latency: direct, through nginx and through Accord.

A forwarder adds half of the round-trip time in each direction and buffers all data in flight, so
only the flow-control windows limit the speed. The fastest round counts. nginx uses HTTP/1.1, which
has no such windows, to reach its backend.

    python bench/proxying/http2_latency.py [--ms 20 100] [--rounds 5] [--lb .venv/bin/lb]
"""

import argparse
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

SIZE: Final = 8_000_000
WAIT_TIMEOUT_S: Final = 30.0
# The backend serves files over HTTP/1.1 and HTTP/2. It proxies uploads in order to read them fully.
NGINX: Final = """
daemon off; pid {directory}/pid; error_log {directory}/error.log; worker_processes 1;
events {{}}
http {{
  access_log off; client_body_temp_path {directory}/a; proxy_temp_path {directory}/b;
  fastcgi_temp_path {directory}/c; uwsgi_temp_path {directory}/d; scgi_temp_path {directory}/e;
  client_max_body_size 0; sendfile on;
  server {{ listen 127.0.0.1:{one}; listen 127.0.0.1:{two} http2; root {directory};
    location /up {{ proxy_pass_request_body off; proxy_set_header Content-Length "";
      proxy_pass http://127.0.0.1:{end}; }} }}
  server {{ listen 127.0.0.1:{end}; location / {{ return 200 ok; }} }}
  server {{ listen 127.0.0.1:{near} http2; location / {{ proxy_http_version 1.1;
    proxy_pass http://127.0.0.1:{one}; }} }}
  server {{ listen 127.0.0.1:{far} http2; location / {{ proxy_http_version 1.1;
    proxy_pass http://127.0.0.1:{away}; }} }}
}}
"""
ACCORD: Final = """
[instance]
data_dir = "{directory}/state"
workers = 1
shutdown_delay = "0s"
[admin]
address = "127.0.0.1:{admin}"
[access_log]
output = "off"
[listener.near]
address = "127.0.0.1:{near}"
upstream = "near"
[listener.far]
address = "127.0.0.1:{far}"
upstream = "far"
[upstream.near]
protocol = "h2"
backends = ["127.0.0.1:{two}"]
[upstream.far]
protocol = "h2"
backends = ["127.0.0.1:{away}"]
"""


def free() -> int:
    """Return an unused port."""
    with closing(socket.create_server(("127.0.0.1", 0))) as sock:
        port: int = sock.getsockname()[1]
        return port


class Forwarder:
    """Forwards bytes to a port after a delay."""

    def __init__(self, port: int, target: int) -> None:
        self._target = target
        self.delay = 0.0  # seconds, each way
        self._listening = socket.create_server(("127.0.0.1", port), backlog=64)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            near, _ = self._listening.accept()
            far = socket.create_connection(("127.0.0.1", self._target))
            for source, sink in ((near, far), (far, near)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                line: queue.Queue[tuple[float, bytes]] = queue.Queue()  # Bounded by SIZE.
                threading.Thread(target=self._read, args=(source, line), daemon=True).start()
                threading.Thread(target=self._write, args=(line, sink), daemon=True).start()

    def _read(self, source: socket.socket, line: queue.Queue[tuple[float, bytes]]) -> None:
        data = b"-"
        while data:
            try:
                data = source.recv(262144)
            except OSError:
                data = b""
            line.put((time.monotonic() + self.delay, data))

    def _write(self, line: queue.Queue[tuple[float, bytes]], sink: socket.socket) -> None:
        data = b"-"
        while data:
            due, data = line.get()
            time.sleep(max(0.0, due - time.monotonic()))
            try:
                sink.sendall(data)
            except OSError:
                return
        sink.close()


@contextmanager
def running(command: list[str], port: int) -> Iterator[None]:
    """Start a program, wait until it listens, and stop it on exit."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        end = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except OSError:
                if time.monotonic() > end or process.poll() is not None:
                    sys.exit(f"{command[0]} does not start")
                time.sleep(0.1)
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(WAIT_TIMEOUT_S)


def seconds(port: int, *words: str) -> float:
    """Return how long one request takes."""
    command = ["curl", "-sf", "--http2-prior-knowledge", "-o", "/dev/null", "-w", "%{time_total}"]
    url = f"http://127.0.0.1:{port}/{'up' if words else 'file'}"
    done = subprocess.run([*command, *words, url], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"curl: {done.returncode} for {url}")
    return float(done.stdout)


def measure(options: argparse.Namespace, stack: ExitStack) -> None:
    """Start all programs and print a row for each direction and latency."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    directory.chmod(0o755)
    file = directory / "file"
    file.write_bytes(bytes(SIZE))
    names = ("one", "two", "end", "near", "far", "away", "late", "nginx_late", "accord_late")
    ports = {name: free() for name in names}
    accord = {name: free() for name in ("near", "far", "admin", "away")}
    (directory / "nginx.conf").write_text(NGINX.format(directory=directory, **ports))
    plain = ACCORD.format(directory=directory, two=ports["two"], **accord)
    (directory / "lb.toml").write_text(plain)
    late = [
        Forwarder(ports["away"], ports["one"]),  # Distant backends, for nginx and Accord.
        Forwarder(accord["away"], ports["two"]),
        Forwarder(ports["late"], ports["two"]),  # Distant clients, for all three.
        Forwarder(ports["nginx_late"], ports["near"]),
        Forwarder(ports["accord_late"], accord["near"]),
    ]
    stack.enter_context(running(["nginx", "-c", f"{directory}/nginx.conf"], ports["near"]))
    command = [options.lb, "run", "-c", f"{directory}/lb.toml"]
    stack.enter_context(running(command, accord["far"]))
    direct = ports["late"]
    ways: list[tuple[str, Callable[[int], float], tuple[int, int, int]]] = [
        ("client far, down", seconds, (direct, ports["nginx_late"], ports["accord_late"])),
        ("client far, up", lambda port: seconds(port, "-T", str(file)),
         (direct, ports["nginx_late"], ports["accord_late"])),
        ("backend far, down", seconds, (direct, ports["far"], accord["far"])),
        ("backend far, up", lambda port: seconds(port, "-T", str(file)),
         (direct, ports["far"], accord["far"])),
    ]  # fmt: skip
    print(f"| {SIZE // 10**6} MB, ms | round trip | direct | nginx | Accord | of nginx's |")
    print("|---|--:|--:|--:|--:|--:|")
    for ms in options.ms:
        for forwarder in late:
            forwarder.delay = ms / 2000
        for what, ask, asked in ways:
            times: list[list[float]] = [[], [], []]
            for turn in range(options.rounds + 1):
                for port, found in zip(asked, times, strict=True):
                    took = ask(port)
                    if turn:  # The first round only opens the connections.
                        found.append(took)
            one, two, three = (min(found) * 1000 for found in times)
            row = f"{one:.0f} | {two:.0f} | {three:.0f} | {three / two:.2f}"
            print(f"| {what} | {ms} | {row} |", flush=True)


def main() -> None:
    """Parse the command line and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ms", type=int, nargs="+", default=[20, 100], help="round trips")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--lb", default=str(Path(sys.executable).with_name("lb")))
    with ExitStack() as stack:
        measure(parser.parse_args(), stack)


if __name__ == "__main__":
    main()
