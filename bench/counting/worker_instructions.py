"""
Count the instructions per request of a complete compiled worker, nginx and HAProxy.

The benchmark uses real sockets, realistic responses (`sample_app.py`) and eight clients
(`closed_loop.py`). Valgrind counts all user-space work (event loop, Python, OpenSSL and Accord) but
not the kernel. Machine load has little effect on the counts.

    make -f bench/Makefile instructions                                          # also runs `make compiled`
    python bench/counting/worker_instructions.py --only nginx,accord --visits django,WebSocket
    python bench/counting/worker_instructions.py --also old /other/venv/bin/python
        /other/bench/counting/one_worker.py
"""

import argparse
import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from caching.cache_hits import change
from common.closed_loop import Visit, ask, visits
from common.proxy_configs import BenchError, Proxy, accord, certificate, free_port, haproxy, nginx, run_script
from proxying.compare import stop

ROOT = Path(__file__).resolve().parents[2]
COMPILED = ROOT / "out/compiled/venv/bin/python"
PEERS = ("nginx", "haproxy")
NAMES = (*PEERS, "accord", "accord-combined")
# The safe path makes the worker import the compiled package rather than the checkout.
WORKER_ENVIRONMENT = {"PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}
COUNTS = (64, 576)
WARM_UP = 64  # Requests of each kind before counting starts.
START_SECONDS_MAX = 600.0
# Config for responses without a backend: /site/ serves static files, and other paths are cached.
BY_NGINX = """proxy_cache_path {directory}/kept keys_zone=kept:10m;
  server {{
    listen 127.0.0.1:{port};
    location /site/ {{ root {directory}; sendfile on; open_file_cache max=9; }}
    location / {{ proxy_pass http://app; proxy_cache kept; proxy_cache_valid 200 1h; }}
  }}
  upstream app"""
BY_ACCORD = """
[listener.inside]
address = "127.0.0.1:{port}"

[route.files]
listener = ["inside"]
path = "/site/"
files = "{directory}/site"

[route.kept]
listener = ["inside"]
cache = true
upstream = "app"
"""


def add_build_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that select the builds of Accord, and `--keep`."""
    parser.add_argument("--python", type=Path, default=COMPILED, help="whose `lb` is counted")
    parser.add_argument(
        "--also",
        action="append",
        nargs=3,
        default=[],
        metavar=("NAME", "PYTHON", "SCRIPT"),
        help="count another build too; SCRIPT is the one_worker.py of its checkout",
    )
    parser.add_argument("--keep", type=Path, help="keep the output in this directory, for callgrind_annotate")


@dataclass(frozen=True)
class Build:
    """A build of Accord: the Python in which it is installed, and the `one_worker.py` of its checkout."""

    python: Path
    script: Path

    @property
    def lb(self) -> str:
        """The `lb` command of this build."""
        return shlex.quote(str(self.python.with_name("lb")))

    def command(self, config: Path | str) -> list[str]:
        """Return the command that runs one worker."""
        return [str(self.python), str(ROOT / "bench/counting/steady_clock.py"), str(self.script), str(config)]


def builds(given: argparse.Namespace) -> dict[str, Build]:
    """Return the builds that the options of `add_build_arguments` select."""
    if not given.python.exists():
        raise BenchError(f"{given.python} does not exist. Run `make compiled`, or pass --python.")
    paths = [("accord", given.python, ROOT / "bench/counting/one_worker.py"), *given.also]
    return {name: Build(Path(python).absolute(), Path(script).absolute()) for name, python, script in paths}


def commands(directory: Path, backend: int, workers: dict[str, Build]) -> dict[str, Proxy]:
    """Return each program as one process that serves in the foreground."""
    pem = certificate(directory)
    made = {
        "nginx": nginx(directory, [backend], pem),
        "haproxy": haproxy(directory, [backend], pem),
        **{name: accord(directory, [backend], build.lb, pem, name) for name, build in workers.items()},
        "accord-combined": accord(directory, [backend], "", pem, "accord-combined", "combined"),
    }
    (directory / "site").mkdir(exist_ok=True)
    (directory / "site" / "1k").write_bytes(b"x" * 1024)
    for proxy in (each for name, each in made.items() if name != "haproxy"):
        port = proxy.inside_port = free_port()
        if proxy.name == "nginx":
            change(directory / "nginx.conf", "upstream app", BY_NGINX.format(directory=directory, port=port))
        else:
            with Path(proxy.command[-1]).open("a") as file:
                file.write(BY_ACCORD.format(directory=directory, port=port))
    made["nginx"].command += ["-g", "master_process off;"]
    for name, build in {**workers, "accord-combined": workers["accord"]}.items():
        made[name].command = build.command(made[name].command[-1])
        made[name].environment = WORKER_ENVIRONMENT
    return made


def start(proxy: Proxy, directory: Path) -> subprocess.Popen[bytes]:
    """Start a program under Valgrind."""
    out = directory / f"{proxy.name}.callgrind"
    # Startup is faster without instrumentation. Each dump must be readable on its own.
    options = ["--instr-atstart=no", "--compress-strings=no"]
    command = ["valgrind", "--tool=callgrind", *options, f"--callgrind-out-file={out}", *proxy.command]
    with proxy.log.open("ab") as log, (directory / f"{proxy.name}.stderr").open("wb") as errors:
        environment = {**os.environ, **proxy.environment}
        return subprocess.Popen(command, stdout=log, stderr=errors, env=environment, cwd=directory)


def wait_ready(proxy: Proxy, process: subprocess.Popen[bytes], directory: Path) -> None:
    """Wait for the first response."""
    end = time.monotonic() + START_SECONDS_MAX
    while time.monotonic() < end and process.poll() is None:
        with contextlib.suppress(OSError):
            ask("/1k", proxy.port, 1)
            tell(process.pid, "--instr=on")
            return
        time.sleep(0.1)
    stderr = (directory / f"{proxy.name}.stderr").read_text()
    raise BenchError(f"{proxy.name} does not answer:\n{stderr}")


def count(proxy: Proxy, pid: int, visit: Visit, port: int, directory: Path) -> float:
    """
    Return the instructions per visit, or 0 if the proxy has no listener for it.

    The result is the difference between a long and a short run, which excludes handshakes.
    """
    if not port:
        return 0.0
    visit(port, WARM_UP)
    write_log(proxy, pid)
    tell(pid, "--zero")
    costs, dumps = [], f"{proxy.name}.callgrind.*"
    for times in COUNTS:
        visit(port, times)
        write_log(proxy, pid)
        before = set(directory.glob(dumps))
        tell(pid, "--dump")
        (dump,) = set(directory.glob(dumps)) - before
        total = re.search(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)
        assert total is not None, "callgrind writes one"
        costs.append(int(total[1]))
    return (costs[1] - costs[0]) / (COUNTS[1] - COUNTS[0])


def write_log(proxy: Proxy, pid: int) -> None:
    """Make Accord flush its buffered log lines. The other proxies write them immediately."""
    if proxy.name not in PEERS:
        os.kill(pid, signal.SIGUSR1)
        ask("/1k", proxy.port, 1)  # The flush is done once this request returns.


def listener_port(proxy: Proxy, listener: str) -> int:
    """Return the port of the named listener."""
    if listener == "inside":
        return proxy.inside_port
    ports = {"tls": proxy.tls_port, "fields": proxy.fields_port, "http2": proxy.http2_port}
    return ports.get(listener) or proxy.port


def tell(pid: int, what: str) -> None:
    """Send a callgrind_control command to a process."""
    subprocess.run(["callgrind_control", what, str(pid)], check=True, capture_output=True)


def main() -> int:
    """Count the instructions and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--only", default=",".join(NAMES), help=f"some of {', '.join(NAMES)}")
    parser.add_argument("--visits", default="", help="words of their names, with commas between")
    add_build_arguments(parser)
    given = parser.parse_args()
    workers = builds(given)
    names = [name for name in NAMES if name in given.only.split(",")]
    names += [name for name in workers if name not in NAMES]
    words = given.visits.lower().split(",")
    wanted = [each for each in visits() if any(word in each[0].lower() for word in words)]
    with contextlib.ExitStack() as stack:
        if given.keep:
            given.keep.mkdir(parents=True, exist_ok=True)
        directory = (given.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
        backend = free_port()
        script = str(ROOT / "bench/common/sample_app.py")
        stack.callback(stop, subprocess.Popen([sys.executable, script, str(backend)]))
        made = commands(directory, backend, workers)
        running = {name: start(made[name], directory) for name in names}
        for process in running.values():
            stack.callback(stop, process)
        for name, process in running.items():
            wait_ready(made[name], process, directory)
        print(f"| thousands of instructions | {' | '.join(names)} |")
        print("|---|" + "---:|" * len(names))
        pool = stack.enter_context(ThreadPoolExecutor(len(names)))
        for title, listener, visit in wanted:
            counts = [
                pool.submit(
                    count,
                    made[name],
                    running[name].pid,
                    visit,
                    listener_port(made[name], listener),
                    directory,
                )
                for name in names
            ]
            cells = [f"{each.result() / 1000:.1f}" if each.result() else "-" for each in counts]
            print(f"| {title} | {' | '.join(cells)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
