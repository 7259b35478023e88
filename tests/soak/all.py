"""
Run every part of the soak test, even after a failure, and print one line for each.

    PYTHONPATH=tests python -m soak.all [--seconds 600] [--seed 7] [--only cluster]

The parts test the build that this interpreter has installed, and `cluster` needs root. A part also fails
if one of its processes crashes; see `soak.watched`. The exit status is 1 if any part failed. Each run
keeps the output of its parts, and the logs of their instances, in a new directory under out/soak/.
"""

import argparse
import math
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.crash_watcher import EXIT_CRASHED

TESTS = Path(__file__).resolve().parents[1]
LOGS = TESTS.parent / "out/soak"
SECONDS = 600.0
RESTARTS, RELOADS = 6, 1000  # In a run of SECONDS. Other runs scale these numbers.
OVERTIME_SECONDS_MAX = 3600.0  # A part is stopped if it takes this much more than twice its time.
CLEAN_UP_SECONDS_MAX = 60.0


@dataclass(frozen=True)
class Part:
    """One long run: a module with a function `main`, and the arguments of its command line."""

    name: str
    module: str
    arguments: Sequence[str] = ()


def parts(seconds: float, seed: int) -> list[Part]:
    """Return the parts. Those that make no random choices take no seed."""
    timed = ["--seconds", str(seconds), "--seed", str(seed)]
    times, reloads = (math.ceil(count * seconds / SECONDS) for count in (RESTARTS, RELOADS))
    restarts = f"--how stop upgrade reload --clients 1000 --times {times} --reloads {reloads}"
    return [
        Part("instance", "soak.__main__", timed),
        Part("cluster", "soak.cluster", timed),
        Part("drills", "soak.drills", timed),
        # Memory levels off only after a fixed number of rounds, so this part cannot be shorter.
        Part("memory", "soak.memory"),
        Part("worker-memory", "soak.worker_memory", ["--reloads", str(reloads)]),
        Part("restarts", "soak.restarts", restarts.split()),
    ]


def run_part(part: Part, directory: Path, timeout_s: float) -> str:
    """Run a part in its own process, with its logs in `directory`. Return why it failed, or ""."""
    inherited = [os.path.abspath(each) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    environ = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([str(TESTS), *inherited]),
        "PYTHONSAFEPATH": "1",  # The checkout must not hide an installed build.
        "PYTHONFAULTHANDLER": "1",
    }
    instances_log = directory / f"{part.name}-instances.log"
    command = [sys.executable, "-u", "-m", "soak.watched", str(instances_log), part.module, *part.arguments]
    with (
        (directory / f"{part.name}.log").open("wb") as log,
        subprocess.Popen(command, env=environ, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return f"not finished after {timeout_s:g} s"
        finally:
            stop(process)
    if status == EXIT_CRASHED or status < 0:
        return "a process crashed"
    return f"exit status {status}" if status else ""


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a part if it is still running, and give it time to stop its instances."""
    process.terminate()
    try:
        process.wait(CLEAN_UP_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        process.kill()


def run_parts(selected: Sequence[Part], seconds: float, seed: int, directory: Path) -> bool:
    """Run the parts in turn, print their results, and return whether all of them passed."""
    python = shlex.quote(os.path.relpath(sys.executable))
    again = f"PYTHONPATH=tests {python} -m soak.all --seconds {seconds:g} --seed {seed}"
    failures = []
    for part in selected:
        began = time.monotonic()
        failures.append(run_part(part, directory, 2 * seconds + OVERTIME_SECONDS_MAX))
        result = f"FAILED ({failures[-1]})" if failures[-1] else "passed"
        duration = time.monotonic() - began
        line = f"{part.name}: {result} in {duration:.0f} s, seed {seed}; repeat: {again} --only {part.name}"
        print(line, flush=True)
        with (directory / "results.log").open("a") as results:
            print(line, file=results)
    return not any(failures)


def main() -> int:
    """Run the parts that the command line selects. Return 1 if any of them failed."""
    parser = argparse.ArgumentParser(prog="python -m soak.all", description="Run the soak tests.")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of each part")
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument(
        "--only", choices=[part.name for part in parts(SECONDS, 0)], help="run only this part"
    )
    parser.add_argument("--list-parts", action="store_true", help="only print the names of the parts")
    arguments = parser.parse_args()
    selected = [
        each for each in parts(arguments.seconds, arguments.seed) if arguments.only in (None, each.name)
    ]
    if arguments.list_parts:
        print(*(part.name for part in selected), sep="\n")
        return 0
    LOGS.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=LOGS))
    directory.chmod(0o755)  # CI uploads the logs as another user.
    print(f"The logs are in {os.path.relpath(directory)}.", flush=True)
    return 0 if run_parts(selected, arguments.seconds, arguments.seed, directory) else 1


if __name__ == "__main__":
    sys.exit(main())
