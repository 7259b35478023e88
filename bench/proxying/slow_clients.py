"""
Measure how one slow client delays others when the backend handles one request at a time.

gunicorn with a single sync worker runs behind nginx, behind Accord, and behind Accord with
`upstream.buffer`. One client uploads 60 kB in 6 s, then one downloads 40 MB in 6 s. Meanwhile other
clients send small requests in sequence. The script prints their longest wait.
"""

import argparse
import http.client
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common import proxy_configs

SECONDS = 6.0
STEPS = 60
UPLOAD = 60_000
DOWNLOAD = 40_000_000
BUFFER = 'buffer = { request = "64KiB", response = "256KiB", disk = "100MiB" }\n'
APP = f"""
def wsgi(environ, start_response):
    environ["wsgi.input"].read()
    body = b"x" * ({DOWNLOAD} if environ["PATH_INFO"] == "/big" else 2)
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


def ask(port: int) -> float:
    """Send a small request on a new connection and return its duration in seconds."""
    started = time.monotonic()
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request("GET", "/")
    assert connection.getresponse().read() == b"xx"
    connection.close()
    return time.monotonic() - started


def upload(port: int) -> None:
    """Send a body in small pieces."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.putrequest("POST", "/")
    connection.putheader("Content-Length", str(UPLOAD))
    connection.endheaders()
    for _ in range(STEPS):
        connection.send(b"x" * (UPLOAD // STEPS))
        time.sleep(SECONDS / STEPS)
    assert connection.getresponse().read() == b"xx"


def download(port: int) -> None:
    """Read a response in small pieces."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    connection.request("GET", "/big")
    response = connection.getresponse()
    size = 0
    while piece := response.read(DOWNLOAD // STEPS):
        size += len(piece)
        time.sleep(SECONDS / STEPS)
    assert size == DOWNLOAD, size


def longest_wait(port: int, slow: threading.Thread) -> float:
    """Return the longest wait of other clients while the slow client runs."""
    slow.start()
    time.sleep(SECONDS / 10)  # Let the slow client start.
    waits = [ask(port)]
    while slow.is_alive():
        waits.append(ask(port))
        time.sleep(SECONDS / STEPS)
    return max(waits)


def await_answer(port: int) -> None:
    """Wait until a request gets through."""
    end = time.monotonic() + 60
    while time.monotonic() < end:
        try:
            ask(port)
        except OSError, AssertionError, http.client.HTTPException:
            time.sleep(0.1)
        else:
            return
    raise proxy_configs.BenchError(f"no server responds on port {port}")


def measure(workdir: Path, lb: str) -> None:
    """Print a row for each program."""
    (workdir / "app.py").write_text(APP)
    backend = proxy_configs.free_port()
    gunicorn = [sys.executable, "-m", "gunicorn", "-w1", f"-b127.0.0.1:{backend}", "app:wsgi"]
    print("| | 60 kB up in 6 s | 40 MB down in 6 s |\n|---|---|---|")
    with subprocess.Popen(gunicorn, cwd=workdir, stderr=subprocess.DEVNULL) as app:
        try:
            for name in ("nginx", "Accord", "Accord with a buffer"):
                proxy = (
                    proxy_configs.nginx(workdir, [backend])
                    if name == "nginx"
                    else proxy_configs.accord(workdir, [backend], lb)
                )
                if name.endswith("buffer"):
                    with (workdir / "lb.toml").open("a") as config:
                        config.write(BUFFER)
                with subprocess.Popen(proxy.command, stderr=subprocess.DEVNULL) as process:
                    try:
                        await_answer(proxy.port)
                        waits = [
                            longest_wait(proxy.port, threading.Thread(target=slow, args=[proxy.port]))
                            for slow in (upload, download)
                        ]
                    finally:
                        process.terminate()
                print(f"| {name} | {waits[0]:.2f} s | {waits[1]:.2f} s |", flush=True)
        finally:
            app.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lb", default=proxy_configs.checkout_lb(), help="the command to measure")
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        measure(Path(name), parser.parse_args().lb)
