"""A pytest plugin that collects the tests once, and then runs them on each mutant in a forked process."""

import ast
import gc
import os
import pickle
import resource
import shutil
import signal
import sys
import tempfile
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from time import process_time
from types import CodeType, FrameType, FunctionType
from typing import Any, NoReturn

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import Phase, given, settings, strategies

from lb.support.linux import create_memfd
from mutation.operators import Mutant

EXAMPLES_MAX = 25  # For each Hypothesis test.
MEMORY_BYTES_MAX = 2 << 30
# A test is in an endless loop if it uses this much more CPU time than it did while being traced.
SLOWDOWN_MAX = 3
EXTRA_CPU_SECONDS_MAX = 0.5
BLOCKED_SECONDS_MAX = 300
SURVIVED, KILLED, BROKEN = 0, 1, 2  # The exit codes of a child process.

Measurement = tuple[float, set[tuple[str, int]]]  # A test's CPU seconds, and the lines that it runs.


class Runner:
    """Calls `report(mutant, killed)` for each mutant, and runs `jobs` processes at a time."""

    def __init__(self, mutants: list[Mutant], jobs: int, report: Callable[[Mutant, bool], None]) -> None:
        self._mutants = mutants
        self._jobs = jobs
        self._report = report
        self._tests: list[pytest.Item] = []
        self._measured: dict[int, Measurement] = {}  # By the index in `_tests`.
        self._killers: dict[str, list[int]] = defaultdict(list)  # By function, the latest first.
        self._functions: dict[str, list[FunctionType]] = defaultdict(list)  # By file name.
        self._caches: list[Any] = []
        self._filenames: dict[str, str] = {}
        self._imports: dict[str, list[ast.stmt]] = {}
        self._temporary: Any = None  # Pytest's factory of temporary directories.
        self._exit_on_failure = False

    def pytest_sessionstart(self) -> None:
        """Make Hypothesis repeatable, and do not let it shrink a failure."""
        phases = [Phase.explicit, Phase.generate]
        cheap = settings(derandomize=True, database=None, max_examples=EXAMPLES_MAX, phases=phases)
        settings.register_profile("mutation", cheap)
        settings.load_profile("mutation")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> Iterator[None]:
        """Exit at the first failure, because formatting its report takes longer than most tests."""
        if self._exit_on_failure and call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            os._exit(KILLED)
        return (yield)

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Measure the tests on the unchanged code, and then try each mutant."""
        if session.testsfailed:
            raise session.Interrupted("the tests could not be collected")
        self._tests = session.items
        self._prepare(session.config)
        self._measure()
        running: dict[int, tuple[Mutant, int]] = {}
        for mutant in self._mutants:
            tests = self._tests_of(mutant)
            if not tests:
                self._report(mutant, False)
                continue
            progress = create_memfd("progress")
            if (pid := os.fork()) == 0:
                _finish_child(self._try, mutant, tests, progress)
            running[pid] = mutant, progress
            if len(running) >= self._jobs:
                self._wait(running)
        while running:
            self._wait(running)
        return True

    def _prepare(self, config: Any) -> None:
        """Do the work that each child would otherwise repeat."""
        for path in {mutant.path for mutant in self._mutants}:
            module = import_module(path.removesuffix(".py").replace("/", "."))
            if Path(str(module.__file__)).resolve() != Path(path).resolve():
                pytest.exit(f"{path} cannot be mutated, because {module.__file__} is imported instead")
            self._filenames[path] = str(module.__file__)
            self._caches += [each for each in vars(module).values() if hasattr(each, "cache_clear")]
            body = ast.parse(Path(path).read_text()).body
            self._imports[path] = [each for each in body if isinstance(each, ast.Import | ast.ImportFrom)]
        gc.unfreeze()
        for each in gc.get_objects():
            if type(each) is FunctionType:
                self._functions[each.__code__.co_filename].append(each)
                own = vars(each).get("_hypothesis_internal_use_settings")
                if own and own.max_examples > EXAMPLES_MAX:
                    vars(each)["_hypothesis_internal_use_settings"] = settings(own, max_examples=EXAMPLES_MAX)
        self._temporary = config._tmp_path_factory
        self._temporary.getbasetemp()
        given(strategies.text())(lambda _text: None)()  # The first run of Hypothesis reads all modules.
        gc.freeze()

    def _measure(self) -> None:
        """Trace the tests in a child, so that they leave no state in the process that is forked later."""
        with tempfile.TemporaryFile() as results:
            if (pid := os.fork()) == 0:
                _finish_child(self._trace_tests, results.fileno())
            if os.waitpid(pid, 0)[1]:
                pytest.exit("the tests fail without a mutant; fix them first")
            results.seek(0)
            self._measured, imported = pickle.load(results)
        for name in imported:  # Each child would otherwise repeat the imports that Accord defers.
            import_module(name)
        gc.freeze()
        seconds = sum(seconds for seconds, _ in self._measured.values())
        print(f"{len(self._mutants)} mutants, and {len(self._measured)} tests that take {seconds:.1f} s")

    def _trace_tests(self, results: int) -> None:
        filenames = set(self._filenames.values())
        lines: set[tuple[str, int]] = set()

        def on_line(frame: FrameType, _event: str, _argument: object) -> Any:
            lines.add((frame.f_code.co_filename, frame.f_lineno))
            return on_line

        def on_call(frame: FrameType, _event: str, _argument: object) -> Any:
            return on_line if frame.f_code.co_filename in filenames else None

        measured = {}
        threading.settrace(on_call)  # The admin API of a test runs in its own thread.
        for index, test in enumerate(self._tests):
            started = process_time()
            sys.settrace(on_call)
            reports = self._run(index, index + 1 if index + 1 < len(self._tests) else None)
            sys.settrace(None)
            for report in reports:
                if report.failed:
                    raise AssertionError(f"{test.nodeid} failed:\n{report.longreprtext}")
            if all(report.passed for report in reports):
                measured[index] = process_time() - started, set(lines)
            lines.clear()
        with open(results, "wb") as file:
            pickle.dump((measured, [name for name in sys.modules if name.startswith("lb.")]), file)

    def _run(self, test: int, following: int | None) -> list[pytest.TestReport]:
        for cache in self._caches:
            cache.cache_clear()  # A cached result would hide the function from the test.
        next_item = None if following is None else self._tests[following]
        return runtestprotocol(self._tests[test], log=False, nextitem=next_item)

    def _tests_of(self, mutant: Mutant) -> list[int]:
        """Return the tests that run the statement: those that killed its neighbours, then by speed."""
        changed = {(self._filenames[mutant.path], line) for line in mutant.lines}
        tests = {index: seconds for index, (seconds, lines) in self._measured.items() if changed & lines}
        likely = [index for index in self._killers[mutant.path + mutant.name] if index in tests]
        return list(dict.fromkeys(likely + sorted(tests, key=tests.__getitem__)))

    def _try(self, mutant: Mutant, tests: list[int], progress: int) -> None:
        """Install a mutant and run its tests. The file `progress` holds the index of the current test."""
        filename = self._filenames[mutant.path]
        install(mutant.compile(self._imports[mutant.path], filename), self._functions[filename])
        self._exit_on_failure = True
        # Pytest lists this directory for each `tmp_path`, so a shared one would slow down every later mutant.
        self._temporary._basetemp = self._directory_of(os.getpid())
        self._temporary._basetemp.mkdir()
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        for test, following in zip(tests, [*tests[1:], None], strict=True):
            os.pwrite(progress, test.to_bytes(4), 0)
            # Both signals end the process. CPU time does not depend on the machine's load.
            limit = self._measured[test][0] * SLOWDOWN_MAX + EXTRA_CPU_SECONDS_MAX
            signal.setitimer(signal.ITIMER_PROF, limit)
            signal.alarm(BLOCKED_SECONDS_MAX)
            self._run(test, following)

    def _directory_of(self, pid: int) -> Path:
        return Path(self._temporary.getbasetemp(), f"mutant-{pid}")

    def _wait(self, running: dict[int, tuple[Mutant, int]]) -> None:
        pid, status = os.wait()
        mutant, progress = running.pop(pid)
        last_test = int.from_bytes(os.pread(progress, 4, 0))
        os.close(progress)
        shutil.rmtree(self._directory_of(pid), ignore_errors=True)
        code = os.waitstatus_to_exitcode(status)
        if code not in (SURVIVED, KILLED, -signal.SIGPROF, -signal.SIGALRM):
            pytest.exit(f"the process for this mutant ended with status {code}: {mutant.key}")
        if code == KILLED:
            self._killers[mutant.path + mutant.name].insert(0, last_test)
        self._report(mutant, code != SURVIVED)


def install(compiled: CodeType, functions: list[FunctionType]) -> None:
    """Replace the code of the existing functions, which also reaches decorated and imported ones."""
    codes = {(code.co_qualname, code.co_firstlineno): code for code in _nested_codes(compiled)}
    for function in functions:
        old = function.__code__
        new = codes.get((old.co_qualname, old.co_firstlineno))
        if new and new.co_freevars == old.co_freevars:
            function.__code__ = new


def _nested_codes(code: CodeType) -> Iterator[CodeType]:
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _nested_codes(each)


def _finish_child(work: Callable[..., None], *arguments: object) -> NoReturn:
    """Do a forked process's work, and exit without returning to the parent's code."""
    try:
        work(*arguments)
        os._exit(SURVIVED)
    finally:
        traceback.print_exc()
        os._exit(BROKEN)
