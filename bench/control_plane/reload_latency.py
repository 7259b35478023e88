"""
Measure the effect of reloads on request latency.

A steady load runs alternately without reloads and with `RELOADS` reloads, each of which changes the
routes and a backend's weight. No request may fail, and the p99 with reloads may be at most
`RATIO_MAX` times the p99 without. The median over the rounds counts, because other load on the
machine can distort either run.

    python bench/control_plane/reload_latency.py [--rounds 3] [--seconds 20]
"""

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from soak.clients import Client, pass_time, running_clients

from e2e.conftest import config_of
from harness.daemons.daemon import Backend, Daemon

RELOADS = 20
RATIO_MAX = 1.5
CLIENTS = 8
INTERVAL_SECONDS = 0.02  # Per client: 400 requests per second in total, far below a worker's capacity.


def measure(daemon: Daemon, seconds: float, reloads: int) -> tuple[float, int]:
    """Return the p99 of one run in ms, and its number of failed requests."""
    clients = [Client(daemon.port, INTERVAL_SECONDS, record_durations=True) for _ in range(CLIENTS)]
    config = daemon.config
    began = time.monotonic()
    with running_clients(clients):
        for number in range(reloads):
            daemon.write(
                config.replace("weight = 2", f"weight = {1 + number % 2}")
                + f'[route.r{number}]\npath = "/r{number}"\nrespond = {{ status = 204 }}\n'
            )
            assert daemon.admin("/v1/config/reload", "POST").status == 200
            pass_time(max(0.0, began + (number + 1) * seconds / reloads - time.monotonic()))
        pass_time(max(0.0, began + seconds - time.monotonic()))
    daemon.write(config)
    durations = [each for client in clients for each in client.results.durations]
    failed = sum(len(client.results.failures) for client in clients)
    return statistics.quantiles(durations, n=100)[98] * 1e3, failed


def main() -> int:
    """Measure and print. Return 1 if the target is missed."""
    parser = argparse.ArgumentParser(description="Measure the effect of reloads on latency.")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of each run")
    arguments = parser.parse_args()
    backends = [Backend(name) for name in "ab"]
    ratios, failed = [], 0
    with tempfile.TemporaryDirectory(prefix="lb-reloads-") as directory:
        config = config_of(backends, listener='upstream = "app"').replace(
            f'"{backends[0].address}"', f'{{ address = "{backends[0].address}", weight = 2 }}'
        )
        daemon = Daemon(Path(directory), '[access_log]\noutput = "off"\n' + config, workers=1)
        try:
            daemon.start()
            measure(daemon, 1.0, 0)  # Warm up.
            for number in range(arguments.rounds):
                without, failed_without = measure(daemon, arguments.seconds, 0)
                with_reloads, failed_with = measure(daemon, arguments.seconds, RELOADS)
                failed += failed_without + failed_with
                ratios.append(with_reloads / without)
                print(
                    f"round {number + 1}: p99 {without:.2f} ms without, {with_reloads:.2f} ms with"
                    f" {RELOADS} reloads: x {ratios[-1]:.2f}",
                    flush=True,
                )
        finally:
            daemon.end()
            for each in backends:
                each.close()
    ratio = statistics.median(ratios)
    met = ratio <= RATIO_MAX and not failed
    print(f"median x {ratio:.2f} (limit {RATIO_MAX}), {failed} failed: {'met' if met else 'missed'}")
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
