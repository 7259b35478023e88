"""
Compare the CPU cost of serving static files in Accord and nginx.

The setup and the metric are those of `compare.py`: CPU time of all processes per request. The
client requests the sixty files of a page like a browser, so consecutive requests differ in target
and headers. nginx uses `sendfile`, `open_file_cache` and `gzip_static`.

    python bench/proxying/files.py --lb out/compiled/venv/bin/lb
    python bench/proxying/files.py --visits first,large --rounds 9
"""

import argparse
import contextlib
import gzip
import random
import sys
import tempfile
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import Proxy, accord, checkout_lb, free_port, nginx, run_script

from proxying.compare import (
    CONNECTIONS,
    HEADERS,
    PROXY_CORE,
    RESULT,
    SIZES,
    Measurement,
    comma_list,
    keep_asking,
    lua_string,
    press,
    relative_to_nginx,
    running,
)

VISITS = {
    "first": "1 KiB",
    "changed": "1 KiB, of which the browser has an older one",
    "known": "1 KiB, which the browser has: 304",
    "gzip": "1 KiB, precompressed as a .gz file",
    "large": "1 MiB",
    "download": "1 MiB, the same for all",
    "calm": "1 KiB, a thousand a second",
}
FILES = 60
LARGE_AT_ONCE = 8  # downloads
CALM_RATE = 1000.0
# The Accept and Sec-Fetch-Dest headers that a browser sends for each file type.
KINDS = {
    "css": ("text/css,*/*;q=0.1", "style"),
    "js": ("*/*", "script"),
    "png": ("image/avif,image/webp,image/png,image/svg+xml,image/*;q=0.8,*/*;q=0.5", "image"),
}
OF_PAGES = ("Accept:", "Upgrade-Insecure", "Sec-Fetch-Dest", "If-None-Match")
BY_NGINX = """open_file_cache max=999;
    sendfile on;
    root {site};
    location / {{ }}
    location /gzip/ {{ gzip_static on; gzip_vary on; }}
    location /no {{"""
BY_ACCORD = '\n[route.all]\nfiles = "{site}"\n'


def paths_of(visit: str) -> list[str]:
    """Return the paths that a visit requests."""
    if visit == "download":
        return paths_of("large")[:1]
    directory = visit if visit in ("gzip", "large") else "small"
    return [f"/{directory}/part-{at}.{kind}" for at in range(FILES // len(KINDS)) for kind in KINDS]


def lay_out(site: Path) -> None:
    """Write the files of the test site."""
    data = random.Random(7).randbytes
    files = {f"/{name}": b"x" * size for name, size in SIZES.items()}
    files |= {path: data(1024) for path in paths_of("first")}
    files |= {path: data(1024**2) for path in paths_of("large")}
    for path in paths_of("gzip"):
        files[path] = data(1000) * 4
        files[f"{path}.gz"] = gzip.compress(files[path])
    for path, content in files.items():
        file = site / path[1:]
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)


def servers(directory: Path, lb: str, stack: contextlib.ExitStack) -> list[Proxy]:
    """Start both servers on the same directory."""
    site, closed_port = directory / "site", free_port()
    lay_out(site)
    made = [nginx(directory, [closed_port]), accord(directory, [closed_port], lb)]
    config = directory / "nginx.conf"
    config.write_text(config.read_text().replace("location / {", BY_NGINX.format(site=site), 1))
    with (directory / "accord.toml").open("a") as file:
        file.write(BY_ACCORD.format(site=site))
    return [stack.enter_context(running(proxy, PROXY_CORE, directory)) for proxy in made]


def request(proxy: Proxy, visit: str, path: str) -> str:
    """Return a browser's request to this server for a file."""
    accept, destination = KINDS[path.rpartition(".")[2]]
    fields = [line.replace("@", "") for line in HEADERS if not line.startswith(OF_PAGES)]
    fields[1:1] = [f"Accept: {accept}"]
    fields.append(f"Sec-Fetch-Dest: {destination}")
    if visit in ("known", "changed"):
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{proxy.port}{path}") as response:
            tag, date = response.headers["ETag"], response.headers["Last-Modified"]
        if visit == "changed":
            tag, date = tag[:1] + "x" + tag[2:], "Sun, 06 Nov 2022 08:49:37 GMT"
        fields += [f"If-Modified-Since: {date}", f"If-None-Match: {tag}"]
    return "\r\n".join([f"GET {path} HTTP/1.1", f"Host: 127.0.0.1:{proxy.port}", *fields, "", ""])


def turn(proxy: Proxy, visit: str, seconds: int, directory: Path) -> Measurement:
    """Measure one run against one server."""
    if visit == "calm":
        return keep_asking(proxy, CALM_RATE, seconds)
    header_blocks = ", ".join(lua_string(request(proxy, visit, path)) for path in paths_of(visit))
    script = directory / "files.lua"
    script.write_text(
        f"local blocks = {{ {header_blocks} }}\n"
        f"function request() return blocks[math.random(#blocks)] end\n{RESULT}"
    )
    at_once = LARGE_AT_ONCE if visit in ("large", "download") else CONNECTIONS
    return press(proxy, proxy.port, script, at_once, seconds)


def main() -> int:
    """Measure the servers alternately and print the cost of each."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--visits", type=comma_list(tuple(VISITS)), default=list(VISITS))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2, help="of one turn")
    parser.add_argument("--lb", default=checkout_lb(), help="the command that is `lb`")
    options = parser.parse_args()
    print("| CPU µs/request | nginx | Accord | x nginx |\n|---|---:|---:|---:|")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="files-")))
        both = servers(directory, options.lb, stack)
        for visit in options.visits:
            for proxy in both:  # Warm up the file caches.
                turn(proxy, visit, 1, directory)
            rounds = [
                [turn(proxy, visit, options.seconds, directory) for proxy in both]
                for _ in range(options.rounds)
            ]
            print(f"| {VISITS[visit]} | {relative_to_nginx(rounds)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
