"""
Compare the time from installation to the first proxied response for Accord and Caddy.

Each method starts with empty caches in its own directory. It installs and starts the proxy, which
is then polled until it returns a backend's response. micromamba installs Caddy from conda-forge,
uvx runs the wheel and downloads its dependencies, and the standalone bundle is unpacked. Accord's
own release file is local, so its download is not timed.

    make -f packaging/Makefile release && python bench/control_plane/time_to_first_response.py
    python bench/control_plane/time_to_first_response.py --only caddy,uvx --wheel out/compiled/*.whl
"""

import argparse
import contextlib
import http.client
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, Proxy, backend_config, free_port, program, run_script
from proxying.compare import ROOT, comma_list, fetch, running, tail

WAYS = ("caddy", "uvx", "folder")
RELEASE = ROOT / "out/release"
SECONDS_MAX = 180.0
STEP_S = 0.01  # Polling interval.


def released(pattern: str) -> Path:
    """Return the release file that matches `pattern`."""
    for path in RELEASE.glob(pattern):
        return path
    raise BenchError(f"{RELEASE} has no {pattern}: `make -f packaging/Makefile release` makes it")


def line_of(way: str, options: argparse.Namespace, port: int, backend: int) -> str:
    """Return the shell command that a user would type for this method."""
    to = f"--to 127.0.0.1:{backend}"
    run = f"run --listen 127.0.0.1:{port} {to} --admin-listen 127.0.0.1:{free_port()}"
    if way == "uvx":
        wheel = options.wheel or released("*-cp{}{}-*.whl".format(*sys.version_info))
        return f"uvx --python {options.python} --from {wheel.resolve()} lb {run}"
    if way == "folder":
        return f"tar xzf {released('*-linux-*.tar.gz')} && ./accord-lb-*/lb {run}"
    install = "micromamba create --yes --quiet --prefix ./caddy --channel conda-forge caddy"
    return f"{install} && caddy/bin/caddy reverse-proxy --from http://127.0.0.1:{port} {to}"


def time_first_response(way: str, options: argparse.Namespace, backend: int) -> float:
    """Return the seconds until the first proxied response."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="first-") as directory:
        empty = ("UV_CACHE_DIR", "MAMBA_ROOT_PREFIX", "CONDA_PKGS_DIRS", "XDG_CACHE_HOME", "HOME")
        environ = {**os.environ, **{name: f"{directory}/{name}" for name in empty}}
        environ.pop("PYTHONDONTWRITEBYTECODE", None)
        output_file = Path(directory, "said")
        began = time.monotonic()
        with output_file.open("wb") as out:
            process = subprocess.Popen(
                ["sh", "-c", line_of(way, options, port, backend)],
                cwd=directory,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        try:
            while process.poll() is None and time.monotonic() < began + SECONDS_MAX:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    fetch(port, "/1k")
                    return time.monotonic() - began
                time.sleep(STEP_S)
            raise BenchError(f"{way} does not respond:\n{tail(output_file)}")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def main() -> int:
    """Measure the methods alternately and print the time of each."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", type=comma_list(WAYS), default=list(WAYS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--wheel", type=Path, help="another than the release's")
    parser.add_argument("--python", default=sys.executable, help="that uvx takes for the wheel")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="backend-") as name:
        directory, port = Path(name), free_port()
        (directory / "backend.conf").write_text(backend_config(directory, [port]))
        command = [program("nginx"), "-c", str(directory / "backend.conf"), "-p", name]
        with running(Proxy("backend", command, port, directory / "backend.log"), None, directory):
            rounds = [
                [time_first_response(way, options, port) for way in options.only]
                for _ in range(options.rounds)
            ]
    print(f"| | seconds | x {options.only[0]} |\n|---|---:|---:|")
    for at, way in enumerate(options.only):
        seconds = statistics.median(each[at] for each in rounds)
        ratios = sorted(each[at] / each[0] for each in rounds)
        ratio = f"{statistics.median(ratios):.2f} ({ratios[0]:.2f}-{ratios[-1]:.2f})"
        print(f"| {way} | {seconds:.2f} | {ratio} |")
    return 0


if __name__ == "__main__":
    run_script(main)
