"""
Compare the CPU cost per request of Accord, nginx, HAProxy and Caddy.

Every proxy runs on core 0 with one worker or thread. The backends (one nginx) and the client (wrk)
share core 1. The proxies are measured in short, rotating runs, so that a noisy neighbour distorts
one round rather than one proxy. The metric is the CPU time of all of a proxy's processes divided by
the requests served, which is more stable than requests per second. bench/README.md explains how to
read the table.

    python bench/proxying/compare.py                                # everything, about six minutes
    python bench/proxying/compare.py --only nginx,accord --size 1k --rounds 3 --seconds 5
    python bench/proxying/compare.py --size half                    # latency at half load, in an open loop
    python bench/proxying/compare.py --vary                         # every request is different
    python bench/proxying/compare.py --size new,up,100m             # new connections; uploads; a large file
    python bench/proxying/compare.py --tls                          # the same over TLS 1.3
    python bench/proxying/compare.py --applications                 # responses of Django, Rails and others
    python bench/proxying/compare.py --lb DIR/bin/lb --only nginx,accord,accord-pure
    python bench/proxying/compare.py --also old=/other/bin/lb       # a second build in the same rounds

All traffic uses free loopback ports, and every process that was started is stopped by its pid.
"""

import argparse
import contextlib
import http.client
import json
import os
import platform
import shlex
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.closed_loop import POSTED
from common.proxy_configs import (
    PROXY_NAMES,
    BenchError,
    Proxy,
    accord,
    add_build_arguments,
    backend_config,
    caddy,
    certificate,
    checkout_lb,
    free_port,
    haproxy,
    nginx,
    program,
    run_script,
)
from common.sample_app import HEADER_BLOCKS

from proxying.chart import chart

ROOT = Path(__file__).resolve().parents[2]
SIZES = {"1k": 1024, "64k": 65536}
# In order: 1 KiB with a new connection per request; a 64 KiB POST; a 100 MiB file; 1 KiB in an open
# loop at half of the first proxy's maximum rate.
KINDS = ("new", "up", "100m", "half")
TITLES = {
    "1k": "1 KiB",
    "64k": "64 KiB",
    "new": "1 KiB, each over a new connection",
    "up": "an upload of 64 KiB",
    "100m": "100 MiB",
    "half": "1 KiB, at half load",
}
# For --applications: the cases whose path is not /NAME.
PATHS = {"chunks": "/django/chunks", "post": "/api"}
APPLICATIONS = (*HEADER_BLOCKS, "mixed", *PATHS, "field")  # With "field", the proxy adds a header.
DIALOGUES = ("messages", "events")
TLS_NAMES = ("nginx", "haproxy", "accord", "accord-pure")
BASE = {
    "1k": "nginx",
    "64k": "haproxy",
    "new": "nginx",
    "up": "haproxy",
    "100m": "haproxy",
    "half": "nginx",
}  # The baseline proxy for each size.

PROXY_CORE = 0
LOAD_CORE = 1
CONNECTIONS = 64
DOWNLOADS = 4  # Concurrent downloads of the large file.
FILE_BYTES = 100 << 20
START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 10.0
WARM_UP_SECONDS = 1
WARM_UP_RATE = 1000.0  # Requests per second, for `half`.
TICKS_A_SECOND = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class Measurement:
    """The measurements of one run: one proxy, one size, one round."""

    requests: float
    errors: int
    seconds: float
    p99_ms: float
    cpu_seconds: float

    @property
    def cost_us(self) -> float:
        """CPU microseconds per request, summed over the proxy's processes."""
        return self.cpu_seconds * 1e6 / max(1.0, self.requests)


# --- Processes --------------------------------------------------------------------------------


@contextlib.contextmanager
def running(proxy: Proxy, core: int | None, directory: Path) -> Iterator[Proxy]:
    """Run a program on one core or on all cores, wait until it serves, and stop it on exit."""
    errors = directory / f"{proxy.name}.stderr"
    # Open in append mode, so that the file can be truncated between runs while it is in use.
    with errors.open("ab") as stderr, proxy.log.open("ab") as stdout:
        proxy.process = subprocess.Popen(
            [*([] if core is None else ["taskset", "-c", str(core)]), *proxy.command],
            cwd=ROOT,
            env={**os.environ, **proxy.environment},
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
        )
    try:
        wait_ready(proxy, errors)
        yield proxy
    finally:
        stop(proxy.process)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Terminate a process, and kill it if it does not exit in time."""
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            for pid in family(process.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()


def wait_ready(proxy: Proxy, errors: Path) -> None:
    """Wait for the expected response, which also shows that the backends are reachable."""
    assert proxy.process is not None
    deadline = time.monotonic() + START_SECONDS_MAX
    reason = "no attempt was made"
    while time.monotonic() < deadline:
        if proxy.process.poll() is not None:
            raise BenchError(f"{proxy.name} exited during startup:\n{tail(errors)}")
        try:
            if proxy.ready_port is not None:
                fetch(proxy.ready_port, "/readyz")
            for size, length in SIZES.items():
                body = fetch(proxy.port, f"/{size}", proxy.scheme)
                if len(body) != length:
                    raise BenchError(f"{proxy.name}: {len(body)} bytes instead of {length}")
            return
        except (OSError, http.client.HTTPException) as error:
            reason = str(error)
            time.sleep(0.05)
    late = f"{proxy.name} is not ready after {START_SECONDS_MAX:g} s: {reason}"
    raise BenchError(f"{late}\n{tail(errors)}".rstrip())


def fetch(port: int, path: str, scheme: str = "http", timeout_s: float = 5, host: str = "") -> bytes:
    """Send a GET and return the body. The status must be 200."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout_s)
    if scheme == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=timeout_s, context=context)
    try:
        connection.request("GET", path, headers={"Host": host} if host else {})
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(f"{path} returned {response.status}")
        return body
    finally:
        connection.close()


def tail(path: Path, lines: int = 15) -> str:
    """Return the last lines of a file."""
    return "\n".join(path.read_text(errors="replace").splitlines()[-lines:])


def family(root: int) -> list[int]:
    """Return the pids of a process and all of its descendants."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                children.setdefault(int(stat_fields(int(entry.name))[1]), []).append(int(entry.name))
    found, left = [], [root]
    while left:
        pid = left.pop()
        found.append(pid)
        left.extend(children.get(pid, []))
    return found


def stat_fields(pid: int) -> list[str]:
    """Return /proc/PID/stat from the third field on. The second, the name, may contain spaces."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def cpu_seconds(root: int) -> float:
    """Return the user and system time of a process tree, including exited children."""
    seconds = 0.0
    for pid in family(root):
        with contextlib.suppress(OSError):
            # This is the clock id that clock_getcpuclockid(3) returns. /proc has only 10 ms
            # resolution.
            seconds += time.clock_gettime(~pid << 3 | 2)
            seconds += sum(map(int, stat_fields(pid)[13:15])) / TICKS_A_SECOND  # cutime cstime
    return seconds


# --- The load ---------------------------------------------------------------------------------


# A browser's headers, except Host. `--vary` replaces `@` with a number.
HEADERS = [
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0@",
    "Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/webp,*/*;q=0.8",
    "Accept-Language: en-GB,en;q=0.7,de;q=0.3",
    "Accept-Encoding: gzip, deflate, br",
    "Referer: https://shop.example.com/catalogue/chairs?page=3@",
    "Cookie: session=6f1ed002ab5595859014ebf0951522d9@; theme=dark; seen=1718000000",
    "Upgrade-Insecure-Requests: 1",
    "Sec-Fetch-Dest: document",
    "Sec-Fetch-Mode: navigate",
    "Sec-Fetch-Site: same-origin",
    'If-None-Match: "33a64df551425fcc55e4d42a148795d9@"',
]
# The final part of every wrk script.
RESULT = """
function done(summary, latency, requests)
  local e = summary.errors
  io.write(string.format('RESULT {"requests":%d,"bytes":%d,"errors":%d,"us":%d,"p99_us":%d}\\n',
    summary.requests, summary.bytes, e.connect + e.read + e.write + e.status + e.timeout,
    summary.duration, latency:percentile(99)))
end
"""


def path_of(size: str) -> str:
    """Return the request path for a benchmark case."""
    return PATHS.get(size, "/django" if size == "field" else f"/{size}")


def lua(port: int, size: str, vary: bool) -> str:
    """
    Return a wrk script that sends 12 browser headers and prints its result as JSON.

    With `vary`, the query, referer, cookie, user agent and cache validator differ in every request,
    which defeats any caching of parsed headers.
    """
    line, body = f"GET {path_of(size)}@ HTTP/1.1", ""
    fields = [f"Host: 127.0.0.1:{port}", *HEADERS]
    if size == "new":
        line, fields = "GET /1k@ HTTP/1.1", [*fields, "Connection: close"]
    elif size == "up":
        body = "x" * SIZES["64k"]
        line, fields = "POST /1k@ HTTP/1.1", [*fields, f"Content-Length: {len(body)}"]
    elif size == "post":
        body = POSTED.decode()
        line, json_type = line.replace("GET", "POST"), "Content-Type: application/json"
        fields = [*fields, json_type, f"Content-Length: {len(body)}"]
    text = "\r\n".join([line, *fields, "", body])
    pieces = text.split("@") if vary else [text.replace("@", "")]
    if vary:
        pieces[0] += "?n="
    quoted = ", ".join(lua_string(piece) for piece in pieces)
    return f"""
local pieces = {{ {quoted} }}
local count = 1000000
function request()
  count = count + 1
  return table.concat(pieces, tostring(count))
end
{RESULT}"""


def lua_string(text: str) -> str:
    """Quote text for Lua. The JSON escapes that headers need are also valid in Lua."""
    return json.dumps(text)


def put_under_load(proxy: Proxy, command: list[str], seconds: int) -> tuple[bytes, float]:
    """Run a client on its core. Return its output and the CPU seconds that the proxy used."""
    assert proxy.process is not None
    before = cpu_seconds(proxy.process.pid)
    done = subprocess.run(
        ["taskset", "-c", str(LOAD_CORE), *command], capture_output=True, check=True, timeout=seconds + 30
    )
    spent = cpu_seconds(proxy.process.pid) - before
    if proxy.process.poll() is not None:
        raise BenchError(f"{proxy.name} exited under load")
    os.truncate(proxy.log, 0)
    return done.stdout, spent


def forget_connections() -> None:
    """
    Flush the kernel's cached TCP metrics, which new connections would otherwise inherit.

    Without this, the cost of 64 KiB varies by up to 10% depending on which proxy ran before.
    """
    with contextlib.suppress(BenchError):  # The program may not be installed.
        flush = [program("ip"), "tcp_metrics", "flush", "127.0.0.1"]
        # This fails if there is nothing to flush, or without root.
        subprocess.run(flush, check=False, stderr=subprocess.DEVNULL)


def load(
    proxy: Proxy, size: str, seconds: int, vary: bool, directory: Path, rate: float = 0.0
) -> Measurement:
    """Measure one wrk run against one proxy. `rate` applies only to `half`."""
    forget_connections()
    if size in DIALOGUES:
        result, spent = ask_by("closed_loop.py", proxy, size, seconds)
        return Measurement(result["times"], 0, seconds, 0.0, spent)
    if size == "half":
        return keep_asking(proxy, rate, seconds)
    script = directory / f"{proxy.name}.{size}.lua"
    script.write_text(lua(proxy.port, size, vary))
    port = proxy.fields_port if size == "field" else proxy.port
    if size == "100m":  # Few downloads finish within a run, so count the bytes received.
        return press(proxy, port, script, DOWNLOADS, seconds, FILE_BYTES)
    return press(proxy, port, script, CONNECTIONS, seconds)


def press(
    proxy: Proxy, port: int, script: Path, connections: int, seconds: int, raw_bytes: int = 0
) -> Measurement:
    """Run a wrk script. If `raw_bytes` is given, that many bytes count as one request."""
    url = f"{proxy.scheme}://127.0.0.1:{port}/"
    wrk = [program("wrk"), "-t1", f"-c{connections}", f"-d{seconds}s", "-s", str(script), url]
    wrk[1:1] = ["--timeout", "30s"]
    out, spent = put_under_load(proxy, wrk, seconds)
    line = next(line for line in out.splitlines() if line.startswith(b"RESULT "))
    result = json.loads(line.removeprefix(b"RESULT "))
    requests = result["bytes"] / raw_bytes if raw_bytes else result["requests"]
    return Measurement(requests, result["errors"], result["us"] / 1e6, result["p99_us"] / 1e3, spent)


def ask_by(script: str, proxy: Proxy, how: str, seconds: int) -> tuple[dict[str, int], float]:
    """Run a client script. Return its counters and the CPU seconds that the proxy used."""
    file = ROOT / "bench/common" / script
    command = [sys.executable, str(file), str(proxy.port), how, str(seconds)]
    out, spent = put_under_load(proxy, command, seconds)
    return json.loads(out), spent


def keep_asking(proxy: Proxy, rate: float, seconds: int) -> Measurement:
    """Measure one open-loop run, which sends `rate` requests per second without waiting."""
    result, spent = ask_by("open_loop.py", proxy, f"{rate:.0f}", seconds)
    return Measurement(result["requests"], result["errors"], seconds, result["p99_us"] / 1e3, spent)


# --- The report -------------------------------------------------------------------------------

Results = dict[tuple[str, str], list[Measurement]]


def report(results: Results, arguments: argparse.Namespace) -> str:
    """Return the results as a Markdown table, preceded by a description of the setup."""
    kind = "every request different" if arguments.vary else "12 browser headers"
    if arguments.tls:
        kind += "; TLS 1.3, P-256"
    others = [name for name, _ in arguments.also]
    lines = [
        f"{platform.machine()}, {cpu_model()}, Linux {platform.release()}; {versions(arguments)}.",
        f"Median of {arguments.rounds} rounds in turn, {arguments.seconds} s each; "
        f"wrk, {CONNECTIONS} connections, {kind}; access logs and keep-alive on for all.",
        "",
        "| body | proxy | CPU µs/request | x nginx | x HAProxy |"
        + "".join(f" x {other} |" for other in others)
        + " requests/s | p99 ms | core 0 busy |",
        "|---|---|" + "---:|" * (6 + len(others)),
    ]
    for (size, name), turns in results.items():
        timed = size in (*SIZES, *KINDS, *APPLICATIONS)  # wrk times each request.
        cells = [
            size,
            name,
            f"{statistics.median(turn.cost_us for turn in turns):.1f}",
            ratio(results, size, name, "nginx"),
            ratio(results, size, name, "haproxy"),
            *(ratio(results, size, name, other) for other in others),
            f"{statistics.median(turn.requests / turn.seconds for turn in turns):,.0f}",
            f"{statistics.median(turn.p99_ms for turn in turns):.1f}" if timed else "-",
            f"{statistics.median(turn.cpu_seconds / turn.seconds for turn in turns):.0%}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def costs(results: Results) -> dict[str, dict[str, float]]:
    """Return the cost per request for each case and proxy."""
    found: dict[str, dict[str, float]] = {}
    for (size, name), turns in results.items():
        cost = statistics.median(turn.cost_us for turn in turns)
        found.setdefault(TITLES.get(size, size), {})[name] = cost
    return found


def ratio(results: Results, size: str, name: str, base: str) -> str:
    """Return the median over all rounds of the cost of `name` relative to `base`."""
    if (size, base) not in results:
        return "-"
    pairs = zip(results[size, name], results[size, base], strict=True)
    ratios = sorted(mine.cost_us / theirs.cost_us for mine, theirs in pairs)
    middle = f"{statistics.median(ratios):.2f}"
    if name == base:
        return middle
    if BASE.get(size, "nginx") == base:
        middle = f"**{middle}**"
    return f"{middle} ({ratios[0]:.2f}-{ratios[-1]:.2f})"


def relative_to_nginx(rounds: list[list[Measurement]]) -> str:
    """Return three table cells from pairs of runs: nginx's cost, Accord's, and their ratio."""
    if failed := sum(turn.errors for both in rounds for turn in both):
        raise BenchError(f"{failed} requests failed")
    theirs, ours = (statistics.median(both[at].cost_us for both in rounds) for at in (0, 1))
    ratios = sorted(second.cost_us / first.cost_us for first, second in rounds)
    middle = statistics.median(ratios)
    return f"{theirs:.1f} | {ours:.1f} | **{middle:.2f}** ({ratios[0]:.2f}-{ratios[-1]:.2f})"


def cpu_model() -> str:
    """Return the processor's model name."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return "unknown processor"


def versions(arguments: argparse.Namespace) -> str:
    """Return the versions that the programs report."""
    commands = {
        "nginx": (["-v"], "nginx "),
        "haproxy": (["-v"], "HAProxy "),
        "caddy": (["version"], "Caddy "),
    }
    notes = []
    for name in arguments.only:
        if name.startswith("accord"):
            words = shlex.split(arguments.lb if name == "accord" else checkout_lb())
            done = subprocess.run([*words, "version"], capture_output=True, text=True, check=True)
            notes.append(f"Accord on Python {platform.python_version()}: {done.stdout.splitlines()[0]}")
            continue
        flags, label = commands[name]
        done = subprocess.run([program(name), *flags], capture_output=True, text=True, check=False)
        words = (done.stdout + done.stderr).replace("/", " ").split()
        number = next((word for word in words if word[0].isdigit() or word[:2] == "v2"), "?")
        notes.append(label + number)
    return ", ".join(notes)


# --- Running it -------------------------------------------------------------------------------


def comma_list(allowed: tuple[str, ...]) -> Callable[[str], list[str]]:
    """Return an argparse type for a comma-separated subset of `allowed`, in that order."""

    def parse(text: str) -> list[str]:
        words = set(text.split(","))
        unknown = words - set(allowed)
        if unknown:
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))}: not in {allowed}")
        return [name for name in allowed if name in words]

    return parse


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", type=comma_list(PROXY_NAMES), default=list(PROXY_NAMES[:-1]), metavar="A,B")
    parser.add_argument("--size", type=comma_list((*SIZES, *KINDS)), default=list(SIZES))
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=int, default=5, help="the duration of one run")
    parser.add_argument("--vary", action="store_true", help="change the header values in every request")
    parser.add_argument("--tls", action="store_true", help="use TLS towards the client")
    parser.add_argument(
        "--applications", action="store_true", help="use responses like those of real applications"
    )
    parser.add_argument("--log", default="json", help="the format of Accord's access log")
    add_build_arguments(parser)
    parser.add_argument("--out", type=Path, help="write the table to this file too")
    parser.add_argument("--chart", type=Path, help="draw the costs into this file, as SVG")
    parser.add_argument("--keep", type=Path, help="keep the configs and logs in this directory")
    arguments = parser.parse_args()
    if arguments.tls:
        arguments.only = [name for name in arguments.only if name in TLS_NAMES]
    if arguments.applications:
        arguments.size = ["1k", *APPLICATIONS, *DIALOGUES]
        if arguments.tls:
            arguments.size = ["1k", *HEADER_BLOCKS, "mixed"]
    return arguments


def main() -> int:
    """Run the benchmark and print the table."""
    arguments = parse_arguments()
    if not os.sched_getaffinity(0) >= {PROXY_CORE, LOAD_CORE}:
        print("compare: cores 0 and 1 are needed, one to measure on and one for the load")
        return 2
    with contextlib.ExitStack() as stack:
        if arguments.keep:
            arguments.keep.mkdir(parents=True, exist_ok=True)
            directory = arguments.keep.resolve()
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="compare-")))
        results = run(arguments, directory, stack)
    table = report(results, arguments)
    print(f"\n{table}")
    if arguments.out:
        arguments.out.parent.mkdir(parents=True, exist_ok=True)
        arguments.out.write_text(table + "\n")
    if arguments.chart:
        arguments.chart.write_text(chart(costs(results)))
    return 0


def start_backends(arguments: argparse.Namespace, directory: Path, stack: contextlib.ExitStack) -> list[int]:
    """Start the backends on the load generator's core and return their ports."""
    backends = [free_port(), free_port()]
    config = directory / "backend.conf"
    config.write_text(backend_config(directory, backends))
    command = [program("nginx"), "-c", str(config), "-p", str(directory)]
    if "100m" in arguments.size:
        (directory / "100m").write_bytes(bytes(FILE_BYTES))
    if arguments.applications:
        backends = backends[:1]
        script = ROOT / "bench/common/sample_app.py"
        command = [sys.executable, str(script), str(backends[0])]
    backend = Proxy("backend", command, backends[0], directory / "backend.log")
    stack.enter_context(running(backend, LOAD_CORE, directory))
    return backends


def start_proxies(
    arguments: argparse.Namespace, directory: Path, backends: list[int], stack: contextlib.ExitStack
) -> list[Proxy]:
    """Start all selected proxies on one shared core."""
    pem = certificate(directory) if arguments.tls else None
    log = arguments.log
    makers: dict[str, Callable[[], Proxy]] = {
        "nginx": lambda: nginx(directory, backends, pem),
        "haproxy": lambda: haproxy(directory, backends, pem),
        "caddy": lambda: caddy(directory, backends),
        "accord": lambda: accord(directory, backends, arguments.lb, pem, log_format=log),
        "accord-pure": lambda: accord(directory, backends, checkout_lb(), pem, "accord-pure", log),
    }
    made = [makers[name]() for name in arguments.only]
    made += [accord(directory, backends, lb, pem, name, log) for name, lb in arguments.also]
    for proxy in made:
        proxy.scheme, proxy.port = ("https", proxy.tls_port) if pem else ("http", proxy.port)
    return [stack.enter_context(running(proxy, PROXY_CORE, directory)) for proxy in made]


def run(arguments: argparse.Namespace, directory: Path, stack: contextlib.ExitStack) -> Results:
    """Start all programs, warm them up, and run the rounds."""
    backends = start_backends(arguments, directory, stack)
    proxies = start_proxies(arguments, directory, backends, stack)
    for proxy in proxies:
        for size in arguments.size:
            load(proxy, size, WARM_UP_SECONDS, arguments.vary, directory, WARM_UP_RATE)
    rate = 0.0
    if "half" in arguments.size:
        peak = load(proxies[0], "1k", arguments.seconds, arguments.vary, directory)
        rate = peak.requests / peak.seconds / 2
        print(f"half of what {proxies[0].name} can do: {rate:,.0f} requests/s", flush=True)

    results: Results = {(size, proxy.name): [] for size in arguments.size for proxy in proxies}
    for number in range(arguments.rounds):
        for size in arguments.size:
            for proxy in proxies:
                turn = load(proxy, size, arguments.seconds, arguments.vary, directory, rate)
                if turn.errors:
                    raise BenchError(f"{proxy.name} {size}: {turn.errors} requests failed")
                results[size, proxy.name].append(turn)
                print(
                    f"round {number + 1} {size:>3} {proxy.name:8} {turn.cost_us:7.1f} us "
                    f"{turn.requests / turn.seconds:9,.0f}/s p99 {turn.p99_ms:6.1f} ms",
                    flush=True,
                )
    return results


if __name__ == "__main__":
    run_script(main)
