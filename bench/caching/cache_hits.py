"""
Compare the CPU cost of a cache hit in Accord and nginx.

The setup and the metric are those of `compare.py`: CPU time of all processes per request.

    python bench/caching/cache_hits.py                          # 1 KiB, with browser headers
    python bench/caching/cache_hits.py --size 1k,64k --lb out/compiled/venv/bin/lb
"""

import argparse
import contextlib
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import (
    Proxy,
    accord,
    backend_config,
    checkout_lb,
    free_port,
    nginx,
    program,
    run_script,
)
from proxying.compare import (
    LOAD_CORE,
    PROXY_CORE,
    SIZES,
    Measurement,
    comma_list,
    keep_asking,
    load,
    relative_to_nginx,
    running,
)

FOR_ALL = 'add_header Cache-Control "public, max-age=3600"; return 200'
NGINX_CACHE = "proxy_cache kept; proxy_cache_valid 200 1h;"
ACCORD_CACHE = '\n[route.all]\nupstream = "app"\ncache = true\n'


def change(path: Path, old: str, new: str) -> None:
    """Replace text in a config file that `proxy_configs` has written."""
    text = path.read_text()
    assert old in text, f"{old} does not occur in {path}"
    path.write_text(text.replace(old, new))


def proxies(directory: Path, lb: str, stack: contextlib.ExitStack) -> list[Proxy]:
    """Start a backend with cacheable responses, and both caching proxies."""
    port = free_port()
    config = directory / "backend.conf"
    config.write_text(backend_config(directory, [port]).replace("return 200", FOR_ALL))
    command = [program("nginx"), "-c", str(config), "-p", str(directory)]
    stack.enter_context(
        running(Proxy("backend", command, port, directory / "backend.log"), LOAD_CORE, directory)
    )
    made = [nginx(directory, [port]), accord(directory, [port], lb)]
    store = f"proxy_cache_path {directory}/kept keys_zone=kept:10m;\n  upstream app"
    change(directory / "nginx.conf", "upstream app", store)
    change(directory / "nginx.conf", "location / {", f"location / {{ {NGINX_CACHE}")
    with (directory / "accord.toml").open("a") as file:
        file.write(ACCORD_CACHE)
    return [stack.enter_context(running(proxy, PROXY_CORE, directory)) for proxy in made]


def main() -> int:
    """Measure the proxies alternately and print the cost of each."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--size", type=comma_list(tuple(SIZES)), default=["1k"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3, help="of one turn")
    parser.add_argument("--rate", type=float, default=1000.0, help="requests per second; 0 means unlimited")
    parser.add_argument("--lb", default=checkout_lb(), help="the command that is `lb`")
    options = parser.parse_args()

    def turn(proxy: Proxy, size: str) -> Measurement:
        if options.rate:
            return keep_asking(proxy, options.rate, options.seconds)
        return load(proxy, size, options.seconds, False, directory)

    print("| CPU µs a hit | nginx | Accord | x nginx |\n|---|---:|---:|---:|")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cache-hits-")))
        both = proxies(directory, options.lb, stack)
        for size in options.size:
            for proxy in both:  # Fill the caches.
                load(proxy, size, options.seconds, False, directory)
            rounds = [[turn(proxy, size) for proxy in both] for _ in range(options.rounds)]
            print(f"| {size} | {relative_to_nginx(rounds)} |", flush=True)
    return 0


if __name__ == "__main__":
    run_script(main)
