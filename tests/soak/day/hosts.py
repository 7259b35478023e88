"""The hosts of the day, each with its own installation of Accord, and the measurement of their processes."""

import contextlib
import csv
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import astuple, fields
from pathlib import Path
from typing import Any

from harness.crash_watcher import WATCHER
from harness.daemons.daemon import child_pids, command_line, started
from harness.daemons.tcp_servers import run
from soak.cluster import NamespacedInstance
from soak.day.checks import Sample
from versions.record import RELEASES, program_of

SAMPLE_INTERVAL_S = 5.0
INTERPRETER = "python/bin/python3"  # In a bundle.
OWN_PACKAGE = {"PYTHONPATH": ""}  # The checkout must not hide the installed release.


def unpack_release(source: Path | None, directory: Path) -> Path:
    """
    Put a release into `directory` in the layout of a bundle, and return the directory.

    `source` is a bundle's archive, the `lb` of an unpacked bundle or of a virtual environment, or None for
    the newest of `RELEASES`. An upgrade runs the interpreter at the old path, so all need one layout.
    """
    if source is None:
        program = program_of(RELEASES[-1], directory.with_suffix(".recorded"))
        copy_into_environment(Path(sys.executable), list(program.iterdir()), directory)
    elif source.name.endswith(".tar.gz"):
        directory.mkdir()
        run("tar", "--extract", "--strip-components=1", "--file", source, "--directory", directory)
    elif (source.parent / INTERPRETER).exists():
        shutil.copytree(source.parent, directory, symlinks=True)
    else:
        python = source.with_name("python")
        package = run(python, "-I", "-c", "import lb; print(lb.__path__[0])").stdout.strip()
        copy_into_environment(python, [Path(package)], directory)
    return directory


def copy_into_environment(python: Path, packages: Sequence[Path], directory: Path) -> None:
    """Create a virtual environment with copies of `packages`, and with the dependencies of `python`."""
    run(python, "-m", "venv", "--without-pip", directory / "python")
    [site] = directory.glob("python/lib/python*/site-packages")
    for each in packages:
        shutil.copytree(each, site / each.name)
    paths = json.loads(run(python, "-I", "-c", "import json, sys; print(json.dumps(sys.path))").stdout)
    (site / "dependencies.pth").write_text("".join(f"{each}\n" for each in paths if "-packages" in each))
    (directory / "lb").write_text(f'#!/bin/sh\nexec "${{0%/*}}/{INTERPRETER}" -P -m lb.cli "$@"\n')
    (directory / "lb").chmod(0o755)


def build_of(release: Path) -> str:
    """Return the build ID of an unpacked release."""
    script = "from lb.ipc.build_id import BUILD_ID; print(BUILD_ID)"
    return run(release / INTERPRETER, "-I", "-c", script).stdout.strip()


class Host(NamespacedInstance):
    """An instance that runs from its own installation, and is operated with the `lb` command there."""

    @property
    def prefix(self) -> Path:
        """The installation. A change next to the config file would start a parser while it is replaced."""
        return self.directory.with_suffix(".installed")

    def install(self, release: Path) -> None:
        """Replace the installation with a release."""
        installed, staged = self.prefix, self.prefix.with_suffix(".staged")
        run("cp", "--archive", "--link", release, staged)
        if installed.exists():
            installed.rename(installed.with_suffix(".replaced"))
        staged.rename(installed)

    def launch(self, *options: str, **more: Any) -> None:
        command = [str(self.prefix / "lb"), "run", "-c", str(self.path)]
        with self.err.open("ab") as log:
            to = log.fileno()
            self.process = self.place.within(lambda: started(command, self.directory, OWN_PACKAGE, to, to))
        self.supervisor = self.process.pid

    def lb(self, *words: str, expected: int = 0) -> str:
        """Run a command on this host, check its exit status, and return its output."""
        environ = os.environ | OWN_PACKAGE | {"LB_CONFIG": str(self.path)}
        done: subprocess.CompletedProcess[str] = self.place.within(
            lambda: run(self.prefix / "lb", *words, check=False, env=environ, cwd=self.directory)
        )
        text = f"{self.name}$ lb {' '.join(words)}\n{done.stdout}{done.stderr}"
        with self.err.with_name("commands.log").open("a") as log:
            print(f"{time.strftime('%T')} {text}", file=log)
        WATCHER.read_text(f"lb {words[0]}", done.stderr)
        assert done.returncode == expected, f"exit status {done.returncode} instead of {expected}: {text}"
        return done.stdout

    def metric(self, name: str) -> float:
        """Return the sum of a metric's series."""
        return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", self.admin("/metrics").text, re.M)))

    def measure(self, at: float) -> Iterator[Sample]:
        """Yield a sample of each process."""
        roles = {self.supervisor: "supervisor"}
        for pid in child_pids(self.supervisor):
            command = command_line(pid)
            known = {" lb.control ": "controller", " lb.proxy.worker ": "worker"}
            roles[pid] = next((role for module, role in known.items() if module in command), "helper")
            roles |= dict.fromkeys(child_pids(pid), "helper")
        for pid, role in roles.items():
            with contextlib.suppress(OSError, KeyError):  # The process has exited.
                kib = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
                descriptors = len(os.listdir(f"/proc/{pid}/fd"))
                yield Sample(at, self.name, role, pid, int(kib["RssAnon"]), int(kib["VmRSS"]), descriptors)


@contextlib.contextmanager
def measuring(hosts: Sequence[Host], path: Path) -> Iterator[list[Sample]]:
    """Sample all processes during the block and at its end, into the yielded list and a CSV file."""
    samples: list[Sample] = []
    stop = threading.Event()

    def keep_sampling() -> None:
        with path.open("w", buffering=1) as file:
            table = csv.writer(file, lineterminator="\n")
            table.writerow(each.name for each in fields(Sample))
            is_last = False
            while not is_last:
                is_last = stop.wait(SAMPLE_INTERVAL_S if samples else 0)
                at = round(time.monotonic(), 2)
                taken = [each for host in hosts for each in host.measure(at)]
                samples.extend(taken)
                table.writerows(map(astuple, taken))

    thread = threading.Thread(target=keep_sampling)
    thread.start()
    try:
        yield samples
    finally:
        stop.set()
        thread.join()
