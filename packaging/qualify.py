"""
Runs the long tests that a release must pass. `make -f packaging/Makefile qualify` runs this script.

A step consists of parts, each of which should take at most 90 minutes on two cores. Their results are stored
in qualification.json, next to this script, with the Git hashes of the code and of the step's own tests.
That file is committed, so a call in any clone runs only the parts that are missing, failed or outdated.
Each argument selects a step, such as `soak`, or one part, such as `soak:cluster`; the default is all steps.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shlex
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import IO, Any

from release_tools import ROOT, UncommittedError, committed_hashes, write_json

RESULTS = ROOT / "packaging/qualification.json"
LOGS = ROOT / "out/qualification"
LOCK = ROOT / "out/qualification.lock"
PART_SECONDS_MAX = 90 * 60
WHOLE = "all"  # The only part of a step that has no list of parts.
CODE = ("lb", "plugins", "conf", "requirements", "hatch_build.py", "pyproject.toml", "Makefile")
BUILD = ("packaging", "tools/build_http3.py", "tools/debian_archive.py")
SIMULATOR = ("tests/simulator", "tests/raft", "tests/harness")
SOAK = ("tests/soak", "tests/chaos", "tests/e2e", "tests/versions", *SIMULATOR)
# These variables would shorten a step, or point it at another build.
OVERRIDES = re.compile(
    r"MAKEFLAGS|MFLAGS|PYTEST_ADDOPTS|SECONDS|SEED|NEW|OLD|WHEEL|PART|(ACCORD|LOAD|RELEASE)_\w+"
)


@dataclass(frozen=True)
class Step:
    """
    One long test. All of its shell commands run in the root of the checkout.

    Attributes:
        command: The command that must succeed for each part. `{part}` stands for the part's name.
        tests: The files and directories besides `CODE` on which its results depend.
        preparation: A command that builds what the parts need. It runs once in each call that runs a part.
        list_parts: A command that prints the name of each part on a line.
        jobs: The number of parts that run concurrently. If it exceeds 1, their output goes to `LOGS`.
    """

    name: str
    command: str
    tests: tuple[str, ...]
    preparation: str = "true"
    list_parts: str = f"echo {WHOLE}"
    jobs: int = 1

    def hashes(self) -> dict[str, str]:
        """Return the Git hashes of its inputs. Raise UncommittedError if one has uncommitted changes."""
        # If a step depended on the results, storing one would outdate it.
        return committed_hashes((*CODE, *self.tests), ignored=RESULTS.relative_to(ROOT))


RELEASE = Step(
    "release",
    "make -f packaging/Makefile release RESUME=1 PART={part}",
    (*BUILD, "tests"),
    list_parts=".venv/bin/python packaging/release.py --list-parts",
)
# The record comes first, because the files that it writes belong to the tests of later steps.
STEPS = (
    Step(
        "record",
        "make -f tools/Makefile compat-list && make -f packaging/Makefile record",
        ("tests/compat", "tests/registry", "tests/versions", "tools/Makefile"),
    ),
    Step("mutants", "make -f tools/Makefile mutants", (*SIMULATOR, "tools/Makefile")),
    Step("explore", "make -f tools/Makefile explore", (*SIMULATOR, "tools/Makefile")),
    Step("load", "make load", ("bench", "tests/harness")),
    Step("oldest", "make -f tools/Makefile oldest", ("tests", "tools/Makefile")),
    Step(
        "soak",
        "make soak --assume-old compiled PART={part}",
        (*SOAK, "tools/build_http3.py"),
        preparation="make compiled",
        list_parts="PYTHONPATH=tests .venv/bin/python -m soak.all --list-parts",
    ),
    Step(
        "integration",
        "make integration-part PART={part}",
        ("tests", "examples", "docs/guides", "docs/start", "packaging", "tools"),
        preparation="make integration-environment",
        list_parts="make list-integration-parts --silent",
        jobs=3,  # The tests mostly wait.
    ),
    RELEASE,
    Step(
        "day",
        "make -f tools/Makefile day",
        (*BUILD, *SOAK, "examples/django", "tools/Makefile"),
        preparation="make -f packaging/Makefile bundle",
    ),
)


def problems_of(step: Step, parts: Collection[str] = ()) -> list[str]:
    """Return a line for each reason why a step, or these `parts` of it, do not count as passed."""
    try:
        hashes = step.hashes()
    except UncommittedError as error:
        return [f"step {step.name}: {error}"]
    record = read_results().get(step.name)
    if record is None:
        return [f"step {step.name}: it has not run"]
    stored, results = record["hashes"], record["parts"]
    if changed := sorted(path for path in {*hashes, *stored} if hashes.get(path) != stored.get(path)):
        return [f"step {step.name}: it ran before the last change to {', '.join(changed)}"]
    if not results:
        return [f"step {step.name}: its parts are unknown, because its preparation did not succeed"]
    outcomes = {
        name: results.get(name, {"outcome": "does not exist"})["outcome"] for name in parts or results
    }
    return [
        f"step {step.name}{'' if name == WHOLE else f':{name}'}: it {outcome}"
        for name, outcome in outcomes.items()
        if outcome != "passed"
    ]


def missing_results(steps: Sequence[Step] = STEPS) -> list[str]:
    """Return a line for each step or part that does not count as passed on this commit."""
    return [problem for step in steps for problem in problems_of(step)]


def read_results() -> dict[str, Any]:
    """Return the record of each step, by the step's name."""
    return dict(json.loads(RESULTS.read_text())) if RESULTS.exists() else {}


def run_command(
    command: str, output: IO[str] | int | None = None, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a step's command with these environment variables, and wait until it exits."""
    environment = {name: value for name, value in os.environ.items() if not OVERRIDES.fullmatch(name)}
    environment |= {"STRICT": "1", "CI": "true", **variables}  # With CI, missing Git history is an error.
    errors = None if output == subprocess.PIPE else output
    return subprocess.run(
        command, shell=True, cwd=ROOT, env=environment, stdout=output, stderr=errors, text=True, check=False
    )


class StepRun:
    """
    Runs the parts of a step that have not passed, and stores each result as soon as it is known.

    Raises:
        UncommittedError: No commit has the step's inputs.
    """

    def __init__(self, step: Step) -> None:
        self._step, self._hashes = step, step.hashes()
        record = read_results().get(step.name)
        is_current = record is not None and record["hashes"] == self._hashes
        self._parts: dict[str, dict[str, Any]] = record["parts"] if record and is_current else {}
        self._storing = threading.Lock()

    def run(self, selected: Collection[str]) -> None:
        """Run the `selected` parts, or all parts if none is selected."""
        self._store({})
        if run_command(self._step.preparation).returncode:
            return
        if not self._parts:
            listed = run_command(self._step.list_parts, subprocess.PIPE)
            if listed.returncode or not self._has_same_inputs():
                return
            self._store({name: {"outcome": "has not run"} for name in listed.stdout.splitlines()})
        waiting = deque(
            name
            for name, result in self._parts.items()
            if result["outcome"] != "passed" and (name in selected or not selected)
        )
        with ThreadPoolExecutor(self._step.jobs) as pool:
            try:
                list(pool.map(lambda job: self._run_parts(waiting, job), range(self._step.jobs)))
            finally:
                waiting.clear()  # After Ctrl-C, no further part may start.

    def _run_parts(self, waiting: deque[str], job: int) -> None:
        while True:
            try:
                name = waiting.popleft()
            except IndexError:
                return
            self._run_part(name, job)

    def _run_part(self, name: str, job: int) -> None:
        step, started = self._step, time.monotonic()
        self._store({name: {"outcome": "was interrupted"}})  # This stays if the process is killed.
        log = LOGS / f"{step.name}-{name.replace('/', '-')}.log" if step.jobs > 1 else None
        with log.open("w") if log else nullcontext() as output:
            command = step.command.replace("{part}", shlex.quote(name))
            has_failed = run_command(command, output, TEST_PORT_SHARE=f"{job}/{step.jobs}").returncode
        outcome = "failed" if has_failed else "passed" if self._has_same_inputs() else "ran on changing files"
        seconds = round(time.monotonic() - started)
        date = time.strftime("%Y-%m-%d", time.gmtime())
        self._store({name: {"outcome": outcome, "seconds": seconds, "date": date}})
        details = f"; see {log.relative_to(ROOT)}" if log and has_failed else ""
        print(f"==> {step.name}:{name} {outcome} in {seconds} s{details}", flush=True)
        if seconds > PART_SECONDS_MAX:
            print(f"warning: it took over {PART_SECONDS_MAX // 60} minutes, so divide it", flush=True)

    def _has_same_inputs(self) -> bool:
        try:
            return self._step.hashes() == self._hashes
        except UncommittedError:
            return False

    def _store(self, parts: Mapping[str, dict[str, Any]]) -> None:
        with self._storing:
            self._parts |= parts
            record = {"hashes": self._hashes, "parts": self._parts}
            write_json(RESULTS, read_results() | {self._step.name: record})


def qualify(selection: Mapping[Step, Collection[str]]) -> list[str]:
    """
    Run what has not passed on this commit, and return the problems that remain.

    Args:
        selection: The parts to run of each step. An empty collection selects the whole step.
    """
    LOGS.mkdir(parents=True, exist_ok=True)
    with LOCK.open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("another qualification is running in this checkout, so none was started; wait for it")
        for step, parts in selection.items():
            has_passed = not problems_of(step, parts)
            print(f"==> {step.name}{': it has already passed' if has_passed else ''}", flush=True)
            if not has_passed:
                with suppress(UncommittedError):  # The result names the files.
                    StepRun(step).run(parts)
    return [problem for step, parts in selection.items() for problem in problems_of(step, parts)]


def select(names: Sequence[str], steps: Sequence[Step] = STEPS) -> dict[Step, Collection[str]]:
    """Return the argument of `qualify` for names of the form STEP or STEP:PART. No name selects all steps."""
    known = [step.name for step in steps]
    wanted = [name.partition(":")[::2] for name in names or known]
    if unknown := [name for name, _ in wanted if name not in known]:
        sys.exit(f"there is no step {unknown[0]}, so nothing was run; use one of {', '.join(known)}")
    parts = {step: [part for name, part in wanted if name == step.name] for step in steps}
    return {step: () if "" in chosen else chosen for step, chosen in parts.items() if chosen}


def main(names: Sequence[str]) -> None:
    """Run the named steps or parts, or all of them, and exit with an error unless each one has passed."""
    try:
        missing = qualify(select(names))
    except KeyboardInterrupt:
        sys.exit("The qualification was interrupted. To resume it, run the same command again.")
    if missing:
        sys.exit("\n".join([*missing, "Fix this and commit. The same command then resumes."]))
    print(f"These have passed: {', '.join(names) or 'all steps'}. Commit {RESULTS.name}, which records it.")


if __name__ == "__main__":
    main(sys.argv[1:])
