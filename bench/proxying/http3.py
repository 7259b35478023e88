"""
Compare the CPU time of HTTP/3 reverse proxying in Accord and Caddy.

Both use one core, write an access log, and take turns in each round. nginx and libcurl use another core.

    python bench/proxying/http3.py --lb out/compiled/venv/bin/lb --caddy out/caddy/bin/caddy
        [--also old=/other/bin/lb]

`make compiled` builds Accord, and `packaging/install_packages.sh bench` installs Caddy.
"""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pycurl

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    BenchError,
    add_build_arguments,
    certificate,
    free_port,
    nginx_head,
    nginx_temp_paths,
    program,
    run_script,
    selected_builds,
)

from proxying.edge_traffic.configs import Ports
from proxying.edge_traffic.testbed import LOAD_CORE, PROXY_CORE, Server
from proxying.tcp import build_configs, format_cells, start, table_header

SIZES = {"1k": 1 << 10, "64k": 1 << 16, "1m": 1 << 20}
HTTP3_ONLY = 31
CADDY_VERSION_MIN = (2, 11)  # docs/design/decisions/0121 compares with this version.
BACKEND = """{head}
http {{
  {temp_paths}
  access_log off;
  keepalive_requests 1000000000;
  server {{ listen 127.0.0.1:{port}; root {directory}; sendfile on; }}
}}
"""
CADDY = """{{
  admin off
  auto_https off
}}
https://localhost:{port} {{
  bind 127.0.0.1
  tls {pem} {pem}
  log
  reverse_proxy 127.0.0.1:{backend}
}}
http://:{plain} {{
  reverse_proxy 127.0.0.1:{backend}
}}
"""
ACCORD = """instance = {{ workers = 1, data_dir = "{name}.state" }}
admin.address = "127.0.0.1:{admin}"
listener.plain = {{ address = "127.0.0.1:{plain}", upstream = "app" }}
upstream.app.backends = "127.0.0.1:{backend}"
[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
tls = {{ cert = "{pem}", key = "{pem}" }}
http3 = true
"""


def download(url: str, size: int, connections: int, streams: int, seconds: float) -> int:
    """Keep `streams` requests open on each connection for `seconds`, and return how many have ended."""
    clients, done, until = [pycurl.CurlMulti() for _ in range(connections)], 0, time.monotonic() + seconds
    for client in clients:
        for _ in range(streams):
            handle = pycurl.Curl()
            handle.setopt(pycurl.URL, url)
            handle.setopt(pycurl.IPRESOLVE, pycurl.IPRESOLVE_V4)
            handle.setopt(pycurl.HTTP_VERSION, HTTP3_ONLY)
            handle.setopt(pycurl.SSL_VERIFYPEER, 0)
            handle.setopt(pycurl.PIPEWAIT, 1)
            handle.setopt(pycurl.TIMEOUT, 5)
            handle.setopt(pycurl.WRITEFUNCTION, len)
            client.add_handle(handle)
    running = connections * streams
    while running:
        for client in clients:
            client.perform()
            _, finished, failed = client.info_read()
            if failed or any(each.getinfo(pycurl.SIZE_DOWNLOAD_T) != size for each in finished):
                raise BenchError(f"a request for {url} failed: {failed}")
            for handle in finished:
                done += 1
                client.remove_handle(handle)
                if time.monotonic() < until:
                    client.add_handle(handle)
                else:
                    running -= 1
    return done


def caddy_version(caddy: str) -> str:
    """Return the version of the program `caddy`. Raise BenchError if it is missing or too old."""
    output = ""
    with contextlib.suppress(OSError):
        output = subprocess.run([caddy, "version"], capture_output=True, text=True, check=False).stdout
    found = re.match(r"v?((\d+)\.(\d+)\S*)", output)
    if not found or (int(found[2]), int(found[3])) < CADDY_VERSION_MIN:
        raise BenchError(
            "{} is not Caddy {}.{} or newer, so HTTP/3 was not measured. Install micromamba, run"
            " `packaging/install_packages.sh bench`,"
            " and pass --caddy out/caddy/bin/caddy.".format(caddy, *CADDY_VERSION_MIN)
        )
    return found[1]


def start_all(
    directory: Path, caddy: str, builds: dict[str, str], stack: contextlib.ExitStack
) -> dict[int, Server]:
    """Start the backend, and return Caddy and the builds in this order, by their ports."""
    directory.chmod(0o755)
    for name, size in SIZES.items():
        (directory / name).write_bytes(bytes(size))
    config, backend, pem = directory / "backend.conf", free_port(), certificate(directory)
    head, temp_paths = nginx_head(directory, "backend"), nginx_temp_paths(directory, "backend")
    config.write_text(BACKEND.format(head=head, temp_paths=temp_paths, port=backend, directory=directory))
    command = [program("nginx"), "-p", str(directory), "-c", str(config)]
    start(Server("the backend", command, config, Ports()), LOAD_CORE, backend, stack)
    proxies = {}
    for name, text, command in (
        ("Caddyfile", CADDY, [caddy, "run", "--config"]),
        *build_configs(builds, ACCORD),
    ):
        config, port, plain = directory / name, free_port(), free_port()
        config.write_text(
            text.format(name=name, port=port, plain=plain, admin=free_port(), backend=backend, pem=pem)
        )
        proxies[port] = Server(config.stem, [*command, str(config)], config, Ports())
        start(proxies[port], PROXY_CORE, plain, stack)
    return proxies


def main() -> int:
    """Run the workloads and print a table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().partition("\n")[0])
    add_build_arguments(parser)
    parser.add_argument("--caddy", default="caddy", help="the Caddy program to compare with")
    parser.add_argument("--connections", type=int, default=8)
    parser.add_argument("--streams", type=int, default=4, help="the concurrent requests per connection")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="the duration of one proxy's turn")
    options = parser.parse_args()
    builds = selected_builds(options)
    peer = f"Caddy {caddy_version(options.caddy)}"
    caddy_path = os.path.abspath(shutil.which(options.caddy) or options.caddy)  # It runs elsewhere.

    def measure(port: int, server: Server, name: str) -> float:
        before, url = server.cpu_seconds(), f"https://localhost:{port}/{name}"
        done = download(url, SIZES[name], options.connections, options.streams, options.seconds)
        return (server.cpu_seconds() - before) / done * 1e6

    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        proxies = start_all(Path(directory), caddy_path, builds, stack)
        print(table_header("HTTP/3 proxying, CPU time", [peer, *builds]))
        for name, size in SIZES.items():
            rounds = [[measure(*each, name) for each in proxies.items()] for _ in range(options.rounds)]
            print(f"| {size >> 10} KiB | {format_cells(rounds)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
