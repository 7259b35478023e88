"""
`make load`: start the demo, run locust against it, write a report, and stop the demo.

A second instance proxies `sample_app.py` for some of the simulated users.

The report is out/load.html and the statistics are in out/load_stats.csv. See locustfile.py for load
shapes and limits. The environment variable LOCUST names the locust program; by default it is looked
up in PATH.
"""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from common.proxy_configs import Proxy, accord, checkout_lb, free_port
from proxying.compare import running

from harness.crash_watcher import CRASH
from harness.ports import free_ports

ROOT = Path(__file__).resolve().parent.parent
OUT = ROOT / "out"
START_SECONDS_MAX = 30.0
STOP_SECONDS_MAX = 40.0
SLACK_SECONDS = 60.0


def wait_ready(demo: subprocess.Popen[bytes], admin: int) -> None:
    """Wait until the demo is ready, or report why it is not."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < deadline:
        if demo.poll() is not None:
            raise SystemExit(f"load: the demo ended at its start; see {OUT / 'load-demo.log'}")
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{admin}/readyz", timeout=2):
                return
        except OSError:
            time.sleep(0.1)
    raise SystemExit(f"load: the demo is not ready after {START_SECONDS_MAX:g} s")


@contextlib.contextmanager
def applications() -> Iterator[int]:
    """Run an instance in front of `sample_app.py` and yield its port."""
    backend = free_port()
    script = str(ROOT / "bench/common/sample_app.py")
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        command = [sys.executable, script, str(backend)]
        for proxy in (
            Proxy("applications", command, backend, directory / "applications.log"),
            accord(directory, [backend], checkout_lb()),
        ):
            stack.enter_context(running(proxy, None, directory))
        yield proxy.port


def locust(port: int, applications: int) -> int:
    """Run locust and return its exit status, which is 1 if a limit was exceeded."""
    command = [
        *(os.environ.get("LOCUST", "locust"), "-f", str(ROOT / "bench" / "locustfile.py")),
        *("--headless", "--only-summary", "--host", f"http://127.0.0.1:{port}"),
        *("--html", str(OUT / "load.html"), "--csv", str(OUT / "load")),
    ]
    seconds = float(os.environ.get("LOAD_SECONDS", "60"))
    environment = {**os.environ, "LOAD_APPLICATIONS": f"http://127.0.0.1:{applications}"}
    wait_timeout_s = seconds + SLACK_SECONDS
    return subprocess.run(command, check=False, env=environment, timeout=wait_timeout_s).returncode


def main() -> int:
    """Start the demo, run locust, and stop the demo."""
    OUT.mkdir(exist_ok=True)
    port, admin, toys = map(str, free_ports(3))
    words = ("demo", "--port", port, "--admin-port", admin, "--backend-port", toys)
    with (OUT / "load-demo.log").open("wb") as log:
        demo = subprocess.Popen(
            [sys.executable, "-P", "-c", "from lb.cli import main; main()", *words],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
        )
    try:
        wait_ready(demo, int(admin))
        with applications() as responses:
            status = locust(int(port), responses)
    finally:
        demo.send_signal(signal.SIGINT)
        try:
            demo.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            demo.kill()
            demo.wait()
    if CRASH.search((OUT / "load-demo.log").read_text()):
        raise SystemExit(f"load: a process of the demo crashed; see {OUT / 'load-demo.log'}")
    print(f"load: the report is {OUT / 'load.html'}")
    return status


if __name__ == "__main__":
    sys.exit(main())
