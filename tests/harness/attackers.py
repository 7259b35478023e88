"""Processes that attack a local instance, for the tests and the benchmarks."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from harness.tested_build import IMPORT_PATH

SLOW_ATTACKERS: Final = 300
SLOW_ATTACK_MAX_S: Final = 300  # The end of the block stops the attack earlier.
SLOW_MODES: Final = {
    "slow-headers": ["-H", "-i", "1", "-x", "24"],
    "slow-body": ["-B", "-i", "1", "-s", "8192", "-x", "10"],
    "slow-read": ["-X", "-w", "512", "-y", "1024", "-n", "1", "-z", "32", "-k", "3"],
    "range": ["-R", "-a", "10", "-b", "3000"],
}
# The functions in http2/test_floods.py that build the frames.
FLOODS: Final = ("rapid_reset", "made_you_reset", "continuations", "settings", "pings")


@contextmanager
def slow_attack(mode: str, port: int, path: str) -> Iterator[None]:
    """Run slowhttptest against a loopback port during the block. `path` should have a large response."""
    command = ["slowhttptest", *SLOW_MODES[mode], "-u", f"http://127.0.0.1:{port}{path}"]
    command += ["-c", str(SLOW_ATTACKERS), "-r", str(SLOW_ATTACKERS), "-l", str(SLOW_ATTACK_MAX_S)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def http2_flood(name: str, port: int) -> Iterator[None]:
    """Send one of `FLOODS` to a loopback port during the block. The attacker reconnects continuously."""
    command = [sys.executable, "-m", "http2.test_floods", str(port), name]
    environment = {**os.environ, "PYTHONPATH": f"{IMPORT_PATH}:{Path(__file__).resolve().parents[1]}"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            yield
        finally:
            process.kill()
