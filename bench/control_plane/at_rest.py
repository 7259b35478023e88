"""
Measure the CPU time and memory of idle instances, for one or more builds in the same run.

Each instance has two workers and one backend. It serves one request, and is then left alone until
the processes that it needs only after a start have exited. All instances run at the same time, so
the files that they share count equally for each of them. Memory is the proportional set size (PSS).

    python bench/control_plane/at_rest.py --lb old/bin/lb --lb out/compiled/venv/bin/lb
"""

import argparse
import contextlib
import re
import shlex
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    Proxy,
    backend_config,
    certificate,
    checkout_lb,
    free_port,
    program,
    run_script,
)
from proxying.compare import cpu_seconds, family, running

CONFIG = """
[instance]
data_dir = "{directory}/{name}"
workers = 2

[admin]
address = "127.0.0.1:{admin}"

[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
{tls}

[upstream.app]
backends = ["127.0.0.1:{backend}"]
"""


def instance(name: str, lb: str, directory: Path, backend: int, pem: Path | None) -> Proxy:
    """Write the config of one instance, and return how to run it."""
    port, admin, path = free_port(), free_port(), directory / f"{name}.toml"
    tls = f'tls = {{ cert = "{pem}", key = "{pem}" }}' if pem else ""
    values = {"directory": directory, "name": name, "admin": admin, "port": port, "backend": backend}
    path.write_text(CONFIG.format(tls=tls, **values))
    command = [*shlex.split(lb), "run", "-c", str(path)]
    return Proxy(name, command, port, directory / f"{name}.log", admin, scheme="https" if pem else "http")


def pss_mib(pid: int) -> float:
    """Return the proportional set size of one process, in MiB."""
    found = re.search(r"^Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
    return int(found[1]) / 1024 if found else 0.0


def measure(pids: list[int], settle_s: float, seconds: float) -> list[tuple[float, list[float]]]:
    """Return each instance's percentage of a core, and the MiB of each of its processes."""
    time.sleep(settle_s)
    before = [cpu_seconds(pid) for pid in pids]
    time.sleep(seconds)
    return [
        (100 * (cpu_seconds(pid) - used) / seconds, [pss_mib(each) for each in sorted(family(pid))])
        for pid, used in zip(pids, before, strict=True)
    ]


def main() -> None:
    """Run the builds side by side, and print a table with ratios to the first one."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().partition("\n")[0])
    parser.add_argument("--lb", action="append", help="an `lb` command; repeat it to compare builds")
    parser.add_argument("--tls", action="store_true", help="serve HTTPS instead of HTTP")
    parser.add_argument("--settle", type=float, default=60.0, help="seconds before the measurement")
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of the measurement")
    options = parser.parse_args()
    builds = options.lb or [checkout_lb()]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="at-rest-")))
        backend, pem = free_port(), certificate(directory) if options.tls else None
        (directory / "backend.conf").write_text(backend_config(directory, [backend]))
        command = [program("nginx"), "-c", str(directory / "backend.conf"), "-p", str(directory)]
        stack.enter_context(running(Proxy("backend", command, backend, directory / "log"), None, directory))
        proxies = [
            stack.enter_context(
                running(instance(f"lb{number}", lb, directory, backend, pem), None, directory)
            )
            for number, lb in enumerate(builds)
        ]
        pids = [each.process.pid for each in proxies if each.process is not None]
        results = measure(pids, options.settle, options.seconds)
    first_cpu, first_memory = results[0]
    print("| build | % of a core | ratio | MiB | ratio | MiB by process, in order of start |")
    print("|---|---:|---:|---:|---:|---|")
    for lb, (cpu, memory) in zip(builds, results, strict=True):
        cpu_cells = f"{cpu:.2f} | {cpu / first_cpu:.2f}"
        memory_cells = f"{sum(memory):.1f} | {sum(memory) / sum(first_memory):.2f}"
        print(f"| {lb} | {cpu_cells} | {memory_cells} | {', '.join(f'{each:.1f}' for each in memory)} |")


if __name__ == "__main__":
    run_script(main)
