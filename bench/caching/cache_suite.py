"""
Run the public suite http-tests/cache-tests against a cache and count the passes.

    python bench/caching/cache_suite.py                 # the `lb` of this checkout
    python bench/caching/cache_suite.py --lb lb         # an installed one
    python bench/caching/cache_suite.py --url http://127.0.0.1:8080 --port 8000    # any cache for port 8000

Needs node, npm and git. The suite is downloaded; it is not part of this repository.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.proxy_configs import BenchError, free_port, program, run_script

SUITE = "https://github.com/http-tests/cache-tests"
COMMIT = "b55b8bda3dbb8c927c04e85bd8d496a8caa3e4ba"
PASSED_MIN = 148  # Minimum number of required tests that must pass.
START_S = 20
RUN_S = 600

# Reports the kind and result of each test, using the suite's own rules.
GRADER_SCRIPT = """
import { readFileSync } from 'fs'
import tests from './tests/index.mjs'
import { determineTestResult, resultTypes } from './test-engine/lib/results.mjs'
const results = JSON.parse(readFileSync(process.argv[2]))
const names = new Map(Object.entries(resultTypes).map(([name, type]) => [type, name]))
const judged = tests.flatMap(suite => suite.tests.filter(test => !test.browser_only).map(test => [
  test.kind || 'required', names.get(determineTestResult(tests, test.id, results)), test.id,
  results[test.id]]))
console.log(JSON.stringify(judged))
"""

CONFIG = """
[admin]
address = "unix:{directory}/admin.sock"
[instance]
data_dir = "{directory}/data"
workers = 1
[access_log]
output = "{directory}/access.log"
[listener.web]
address = "127.0.0.1:{port}"
[route.all]
upstream = "suite"
cache = {{ stale_if_error = "1m" }}
[upstream.suite]
backends = ["127.0.0.1:{backend}"]
"""


def fetch(directory: Path) -> Path:
    """Download the suite and the one npm package that it needs."""
    suite = directory / "cache-tests"
    if not suite.exists():
        subprocess.run([program("git"), "clone", "--quiet", SUITE, str(suite)], check=True)
        subprocess.run([program("git"), "-C", str(suite), "checkout", "-q", COMMIT], check=True)
    if not any((each / "node_modules/undici").exists() for each in (directory, suite)):
        command = [program("npm"), "install", "--silent", "--no-audit", "--no-fund", "undici@7"]
        subprocess.run([*command, "--prefix", str(directory)], check=True, cwd=directory)
    return suite


def start(stack: ExitStack, command: list[str], log: Path, **environment: str) -> None:
    """Start a program that is stopped when `stack` closes."""
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, env=os.environ | environment)
    stack.callback(process.wait, 60)
    stack.callback(process.terminate)


def await_port(port: int, log: Path) -> None:
    """Wait until the port accepts connections."""
    end = time.monotonic() + START_S
    while time.monotonic() < end:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return
        time.sleep(0.1)
    raise BenchError(f"no server is listening on {port}:\n{log.read_text()}")


def run(suite: Path, url: str, directory: Path, only: str) -> list[tuple[str, str, str, object]]:
    """Run the suite and return the kind, result, name and message of each test."""
    node = program("node")
    environment = os.environ | {"npm_config_base": url, "npm_config_id": only, "npm_package_config_id": ""}
    done = subprocess.run(
        [node, "--no-warnings", "test-engine/cli.mjs"],
        cwd=suite, env=environment, stdout=subprocess.PIPE, timeout=RUN_S, check=True,
    )  # fmt: skip
    if only:
        print(done.stdout.decode())
        return []
    results, grader = directory / "results.json", suite / "judge.mjs"
    results.write_bytes(done.stdout)
    grader.write_text(GRADER_SCRIPT)
    result = subprocess.run([node, grader.name, str(results)], cwd=suite, capture_output=True, check=True)
    return [(kind, end, name, why) for kind, end, name, why in json.loads(result.stdout)]


def report(evaluated: list[tuple[str, str, str, object]]) -> bool:
    """Print the results and return whether they meet the target."""
    for kind, word in (("required", "fail"), ("required", "setup_fail"), ("optimal", "optional_fail")):
        for of, end, name, why in evaluated:
            if (of, end) == (kind, word):
                print(f"{kind} {word}: {name}: {why}")
    counts = Counter((kind, end) for kind, end, _, _ in evaluated)
    passed, failed = counts["required", "pass"], counts["required", "fail"]
    required = sum(count for (kind, _), count in counts.items() if kind == "required")
    optional = sum(count for (kind, _), count in counts.items() if kind == "optimal")
    print(f"required: {passed} passed, {failed} failed, {required - passed - failed} not applicable")
    print(f"optional: {counts['optimal', 'pass']} of {optional} passed")
    return not failed and passed >= PASSED_MIN


def main() -> int:
    """Run the suite against a new `lb` instance or an already running cache."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--lb", default=str(Path(sys.prefix) / "bin/lb"), help="the command")
    parser.add_argument("--url", help="a cache that runs already")
    parser.add_argument("--port", type=int, default=0, help="where that expects its backend")
    parser.add_argument("--suite", type=Path, help="a checkout of the suite; default: fetched")
    parser.add_argument("--only", default="", help="run one test and print its full output")
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cache-suite-")))
        suite = options.suite or fetch(directory)
        backend, port = options.port or free_port(), free_port()
        server = [program("node"), str(suite / "test-engine/server/server.mjs")]
        settings = {"protocol": "http", "port": backend, "pidfile": directory / "pid"}
        variables = {f"npm_config_{name}": str(value) for name, value in settings.items()}
        start(stack, server, directory / "server.log", **variables)
        await_port(backend, directory / "server.log")
        if options.url is None:
            config = directory / "lb.toml"
            lb = shutil.which(options.lb) or options.lb
            text = CONFIG.format(directory=directory, port=port, backend=backend)
            config.write_text(text)
            start(stack, [lb, "run", "--config", str(config)], directory / "lb.log")
            await_port(port, directory / "lb.log")
        evaluated = run(suite, options.url or f"http://127.0.0.1:{port}", directory, options.only)
        return 0 if options.only or report(evaluated) else 1


if __name__ == "__main__":
    run_script(main)
