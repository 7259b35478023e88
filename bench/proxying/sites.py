"""
Compare Accord with nginx and HAProxy on a site with many files, and on compressed responses.

    python bench/proxying/sites.py --lb out/compiled/venv/bin/lb     # all rows, about a minute
    python bench/proxying/sites.py --rows files-thumbs --rounds 15 --certificates 100

The setup is that of `edge.py`, but the client is h2load. bench/README.md explains the rows.
"""

import argparse
import operator
import os
import pydoc
import random
import re
import socket
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, add_build_arguments, program, run_script

from proxying.compare import HEADERS, comma_list
from proxying.edge import compare_builds, format_ratio, running_testbed, table_header
from proxying.edge_traffic import configs
from proxying.edge_traffic.browser import HOST
from proxying.edge_traffic.testbed import LOAD_CORE, PEERS, PROXY_CORE, Samples, Server, Testbed

KIB = 1024
ZSTD, BROTLI = "gzip, deflate, br, zstd", "gzip, deflate, br"
BROWSER = [each for each in HEADERS if each.startswith(("User-Agent", "Accept:", "Accept-Language", "Sec-"))]


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    title: str
    target: float | None  # The limit for the ratio of Accord to the better peer.
    path: str  # A file, or a directory of `files` images.
    requests: int  # In each round.
    accepted: str = ""  # The Accept-Encoding header.
    files: int = 0
    file_bytes: int = 0
    is_cold: bool = False  # Each request is for a file that has not been requested before.


ROWS = {
    "files-thumbs": Row("One of 10,000 files of 16 KiB", 1.5, "/files/thumbs", 600, "", 10_000, 16 * KIB),
    "files-first": Row("A new file of 16 KiB", None, "/files/first", 600, file_bytes=16 * KIB, is_cold=True),
    "files-24m": Row("One of 1,000 files of 24 KiB", None, "/files/24m", 600, "", 1000, 24 * KIB),
    "files-images": Row("One of 1,000 files of 150 KiB", 2.5, "/files/images", 400, "", 1000, 150 * KIB),
    "files-photos": Row("A new file of 2 MiB", 2.4, "/files/photos", 60, file_bytes=2048 * KIB, is_cold=True),
    "bundle-static-zstd": Row("Static script of 900 KiB, zstd", 0.15, "/static/app.js", 12, ZSTD),
    "bundle-static-br": Row("Static script of 900 KiB, Brotli", 0.15, "/static/app.js", 12, BROTLI),
    "bundle-cached-zstd": Row("Cached script of 900 KiB, zstd", 0.3, "/cached/app.js", 12, ZSTD),
    "bundle-cached-br": Row("Cached script of 900 KiB, Brotli", 0.3, "/cached/app.js", 12, BROTLI),
    "gzip-html": Row("100 KiB of HTML from a backend, gzip", 1.5, "/page.html", 200, "gzip"),
    "gzip-json": Row("32 KiB of JSON from a backend, gzip", None, "/api.json", 400, "gzip"),
}

TYPES = "types { application/json json; text/html html; text/javascript js; image/jpeg jpg; }"
BACKEND = """access_log off; sendfile on; tcp_nopush on; open_file_cache max=9; {types}
server {{ listen 127.0.0.1:{backend}; root {root}/static;
  location / {{ add_header Cache-Control private; }}
  location /1k {{ try_files /api.json =404; }}
  location /cached/ {{ alias {root}/static/; expires 1h; }} }}"""
NGINX = """{types} proxy_set_header Connection "";
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_cache_path {root}/cache keys_zone=cache:1m;
gzip on; gzip_vary on; gzip_types application/json text/javascript;
server {{ listen 127.0.0.1:{ports.web} ssl http2; root {root};
  location /files/ {{ gzip off; }}
  location /static/ {{ }}
  location /cached/ {{ proxy_pass http://app; proxy_cache cache; }}
  location / {{ proxy_pass http://app; }} }}"""
HAPROXY = """cache scripts
  total-max-size 64
  max-object-size 1000000
  max-age 3600
frontend web
  bind 127.0.0.1:{ports.web} ssl crt {pem} alpn h2
  use_backend cached if {{ path_beg /cached/ }}
  default_backend app
backend app
  compression algo gzip
  server a 127.0.0.1:{backend}
backend cached
  filter cache scripts
  filter compression
  compression algo gzip
  http-request cache-use scripts
  http-response cache-store scripts
  server a 127.0.0.1:{backend}
"""
ACCORD = """[listener.web]
address = "127.0.0.1:{ports.web}"
tls = [{certificates}]
[upstream.app]
backends = "127.0.0.1:{backend}"
[route]
files = {{ path = "/files/", files = "{root}/files" }}
static = {{ path = "/static/", files = "{root}/static", plugins = "compress" }}
cached = {{ path = "/cached/", upstream = "app", cache = true, plugins = "compress" }}
app = {{ upstream = "app", plugins = "compress" }}
"""


def write_documents(root: Path) -> None:
    """Write a script, a page and the JSON of `edge.py`. Python's library provides realistic text."""
    (root / "files").mkdir()
    (root / "static").mkdir()
    code = b"".join(each.read_bytes() for each in sorted(Path(os.__file__).parent.glob("*.py")))
    page = "".join(pydoc.html.docmodule(each) for each in (statistics, subprocess, socket))
    (root / "static/app.js").write_bytes(b" ".join(code.split())[: 900 * KIB])
    (root / "static/page.html").write_bytes(page.replace("&nbsp;", " ").encode()[: 100 * KIB])
    (root / "static/api.json").write_bytes((root / "32k").read_bytes())


def configure(testbed: Testbed, certificates: int) -> tuple[Server, list[Server]]:
    """Return the backend and the proxies, unstarted. Accord has `certificates` further certificate files."""
    root = testbed.directory
    pems = [root / f"{number}.pem" for number in range(certificates)]
    for pem in pems:
        testbed.issue_certificate(f"www.{pem.stem}.test", pem)
    values = {
        "root": root,
        "pem": testbed.setup.pem,
        "types": TYPES,
        "backend": configs.low_port(),
        "certificates": ", ".join(map(configs.accord_certificate, [testbed.setup.pem, *pems])),
    }
    templates = {"nginx": NGINX, "haproxy": HAPROXY, "accord": ACCORD}
    proxies = []
    for name in testbed.names:
        ports = configs.Ports()
        text = configs.site_config(name, templates, ports, values)
        proxies.append(testbed.server(name, ports, text))
    config = root / "origin.conf"
    config.write_text(configs.nginx_file(root, "origin", 1, BACKEND.format(**values)))
    command = [program("nginx"), "-p", str(root), "-c", str(config)]
    return Server("the backend", command, config, configs.Ports()), proxies


def write_images(root: Path, row: Row, count: int) -> list[str]:
    """Create files (sparse after 16 KiB), load them into the page cache, and return their URL paths."""
    paths = [f"{row.path}/{number}.jpg" for number in range(count)]
    for path in paths:
        image = root / path[1:]
        image.parent.mkdir(exist_ok=True)
        with image.open("w+b") as file:
            # No real image lacks disk blocks, and Accord checks such a file in a slower way.
            file.write(os.urandom(16 * KIB))
            file.truncate(row.file_bytes)
            file.read()
    return paths


def fetch(proxy: Server, paths: list[str], accepted: str) -> float:
    """Request the paths over one connection, and return the mean size of a body in KiB."""
    command = [program("h2load"), f"-n{len(paths)}", "-m4" if accepted else "-m8", "-w23", "-W24", "-i-"]
    command += [f"--connect-to=127.0.0.1:{proxy.ports.web}", "--tls13-ciphers=TLS_AES_128_GCM_SHA256"]
    command += [f"-H{each}" for each in (*BROWSER, f"Accept-Encoding: {accepted or ZSTD}")]
    urls = "".join(f"https://{HOST}{path}\n" for path in paths)
    output = subprocess.run(command, input=urls, capture_output=True, text=True, check=False).stdout
    size = re.search(rf" {len(paths)} succeeded.* {len(paths)} 2xx.*\((\d+)\) data", output, re.DOTALL)
    if size is None:
        raise BenchError(f"{proxy.name} did not respond to all requests for {paths[0]}:\n{output}")
    return int(size[1]) / len(paths) / KIB


def measure(root: Path, proxies: list[Server], row: Row, rounds: int) -> tuple[Samples, dict[str, float]]:
    """Return each proxy's CPU microseconds per request in each round, and its body size in KiB."""
    if row.path.startswith(("/files/", "/static/")):
        proxies = [each for each in proxies if each.name != "haproxy"]  # It has no file server.
    rng, count = random.Random(1), row.requests
    paths = write_images(root, row, count * (rounds + 1) if row.is_cold else row.files) or [row.path]
    if row.is_cold:
        warm_up, *batches = [paths[at : at + count] for at in range(0, len(paths), count)]
    else:
        warm_up = paths + paths + rng.choices(paths, k=count)
        batches = [rng.choices(paths, k=count) for _ in range(rounds)]
    sizes = {proxy.name: fetch(proxy, warm_up, row.accepted) for proxy in proxies}
    samples: Samples = {proxy.name: [] for proxy in proxies}
    for batch in batches:
        for proxy in rng.sample(proxies, len(proxies)):
            before = proxy.cpu_seconds()
            sizes[proxy.name] = fetch(proxy, batch, row.accepted)
            samples[proxy.name].append((proxy.cpu_seconds() - before) * 1e6 / count)
    return samples, sizes


def format_row(name: str, samples: Samples, sizes: dict[str, float], builds: list[str]) -> str:
    """Return a Markdown row. A response that is larger than the peer's also misses the target."""
    row = ROWS[name]
    medians = {proxy: statistics.median(values) for proxy, values in samples.items()}
    peer = min((each for each in PEERS if each in samples), key=lambda proxy: medians[proxy])
    costs = {proxy: f"{median:.1f} ({sizes[proxy]:.1f} KiB)" for proxy, median in medians.items()}
    cells = [name, f"{row.title}: µs per request", *(costs.get(each, "-") for each in (*PEERS, *builds))]
    cells += [format_ratio(samples[build], samples[peer]) for build in builds]
    target = "-"
    if row.target is not None:
        ratio = statistics.median(map(operator.truediv, samples["accord"], samples[peer]))
        is_missed = ratio > row.target or sizes["accord"] > sizes[peer]
        target = f"≤ {row.target:g} x {peer}{', missed' if is_missed else ''}"
    return f"| {' | '.join([*cells, *compare_builds(samples, builds), target])} |"


def main() -> int:
    """Run the benchmark, and print each row when it is complete."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    parser.add_argument("--rows", type=comma_list(tuple(ROWS)), default=list(ROWS), metavar="A,B")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--certificates", type=int, default=10, help="further certificate files for Accord")
    add_build_arguments(parser)
    arguments = parser.parse_args()
    with running_testbed(arguments) as (testbed, stack):
        write_documents(testbed.directory)
        backend, proxies = configure(testbed, arguments.certificates)
        stack.enter_context(backend.running(LOAD_CORE))
        for proxy in proxies:
            stack.enter_context(proxy.running(PROXY_CORE)).wait_until_proxying()
        builds = list(testbed.builds)
        notes = f"TLS 1.3, HTTP/2, access logs on. Medians of {arguments.rounds} rounds, with quartiles."
        print(table_header(arguments.lb, builds, notes, "{} / peer"), flush=True)
        for name in arguments.rows:
            samples, sizes = measure(testbed.directory, proxies, ROWS[name], arguments.rounds)
            print(format_row(name, samples, sizes, builds), flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
