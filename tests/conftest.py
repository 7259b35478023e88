"""Global pytest hooks: async tests, leak detection, and the summary table by area."""

import asyncio
import gc
import inspect
import os
import signal
import subprocess
import sys
import threading
import traceback
import warnings
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from time import monotonic

import pytest
import uvloop
from hypothesis import HealthCheck, settings

from harness.stray_processes import describe, mark_descendants, marked_processes
from harness.suites import INTEGRATION, may_have_tests_of
from harness.tested_build import SCRIPT_PYTHON
from lb.ipc.event_loop import EventLoop
from lb.net.quic_support import missing_http3_reason

pytest_plugins = ["harness.crashes", "harness.reruns", "harness.skips", "harness.suites"]

HERE = Path(__file__).parent

# The first matching directory or file name determines a test's area in the summary.
AREAS = {
    "chaos": "cluster chaos",
    "e2e": "end to end",
    "test_dashboard.py": "end to end",
    "test_dashboard_charts.py": "end to end",
    "test_dashboard_sites.py": "end to end",
    "test_dashboard_views.py": "end to end",
    "http2": "wire and fuzz",
    "quic": "wire and fuzz",
    "wire": "wire and fuzz",
    "project": "project and docs",
}
UNITS = "unit and properties"
LEFT_SECONDS = 10.0
ASYNC_SECONDS_MAX = 60.0  # Timeout for one async test.
SETTLED_SECONDS = 1.0  # Time allowed for closed resources to be released.
LEFT_BEHIND = "left behind"

# If this were set, each of the many processes that tests start would recompile all of `lb`.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# No test uses the system's CAs, and loading them takes a tenth of a second each time.
os.environ["SSL_CERT_FILE"] = str(HERE / "nobody.pem")


# The machine may be busy, so a slow Hypothesis example is not a failure.
settings.register_profile("shared", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("shared")

# Slow files run first, so that no core is idle at the end of a parallel run.
LONG = (
    "chaos",
    "simulator",
    "e2e",
    "docs_site",
    "project",
    "admin",
    "cluster",
    "control",
    "certificates",
)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test on the daemon's kind of event loop, or on the one that its file selects."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    words = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    loop_factory = getattr(pyfuncitem.module, "LOOP_FACTORY", EventLoop)
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(asyncio.wait_for(test(**words), ASYNC_SECONDS_MAX))
    return True


def pytest_configure() -> None:
    """Prepare the event loop, the signals and the search for leaked processes."""
    mark_descendants()
    # Create the first event loop's global pipe early, so that no test is blamed for it.
    uvloop.new_event_loop().close()
    # A background job ignores SIGINT, and the programs that the tests interrupt would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup has the same effect on SIGHUP.


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Keep the collected tests out of garbage collection, since they live for the whole run."""
    gc.disable()
    try:
        if "PYTEST_XDIST_WORKER" in os.environ:
            precompile_share(session.config.args, session.config.getoption("suite"))
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def precompile_share(asked: list[str], suite: str | None) -> None:
    """Start with different files than parallel workers, so that they share the compilation."""
    places = [Path(each.partition("::")[0]).resolve() for each in asked]
    files = [path for place in places for path in sorted(place.rglob("test_*.py"))]
    files = [path for path in files if may_have_tests_of(suite, path)]
    ours = int(os.environ["PYTEST_XDIST_WORKER"].removeprefix("gw"))
    for path in files[ours :: int(os.environ["PYTEST_XDIST_WORKER_COUNT"])]:
        with suppress(Exception, pytest.skip.Exception):  # Collection reports any error later.
            import_module(".".join(path.relative_to(HERE).with_suffix("").parts))


def open_resources(*, with_orphans: bool = False) -> set[str]:
    """
    List all file descriptors, threads and children of this process.

    `with_orphans` adds its other descendants. That reads all of /proc, which is too slow to do for each test.
    """
    found = {f"thread {each.name}" for each in threading.enumerate()}
    if with_orphans:
        found.update(f"process {pid}" for pid in marked_processes())
    uploads = sys.modules.get("lb.proxy.bodies.splice_upload")
    pipes = uploads._spare_pipes if uploads else ()  # These pipes are pooled permanently.
    for name in set(os.listdir("/proc/self/fd")) - {str(fd) for pipe in pipes for fd in pipe}:
        with suppress(OSError):  # The descriptor used for the listing is already closed.
            found.add(f"descriptor {name} of {os.readlink(f'/proc/self/fd/{name}')}")
    for thread in os.listdir("/proc/self/task"):  # This runs after each test, and `Path.glob` is slow.
        with suppress(OSError), open(f"/proc/self/task/{thread}/children", "rb", 0) as file:  # It may exit.
            found.update(f"process {int(pid)}" for pid in file.read().split())
    starter = sys.modules.get("harness.daemons.fork_server")
    return found - starter.belongings() if starter else found


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    """Record the open resources before a file's first fixture."""
    if item.path != _file.path and tracks_leaks(item):
        _file.begin(item.path)
    yield


@pytest.hookimpl(specname="pytest_runtest_setup", tryfirst=True)
def pytest_require_http3(item: pytest.Item) -> None:
    """Skip an HTTP/3 test if the optional binding was not built. Fail if it is required, broken or stale."""
    if not item.get_closest_marker("http3"):
        return
    if find_spec("lb.net.quic") is None and os.environ.get("ACCORD_HTTP3") != "1":
        pytest.skip("run `make http3`")
    if problem := http3_problem():
        pytest.fail(problem, pytrace=False)


@cache
def http3_problem() -> str:
    """Return why the binding cannot be tested, or "" if it can."""
    if reason := missing_http3_reason():
        return f"{reason}; run `make http3`"
    binding = str(import_module("lb.net.quic").__file__)
    command = [*SCRIPT_PYTHON, str(HERE.parent / "tools/build_http3.py"), "--check", binding]
    return subprocess.run(command, capture_output=True, text=True, check=False).stderr


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Record a test's new resources, and report leaks after the file's fixtures are torn down."""
    try:
        yield
    finally:
        if tracks_leaks(item):
            _file.record_test(item.nodeid)
            if nextitem is None or nextitem.path != item.path:
                for test, what in _file.leaked().items():
                    item.user_properties.append((LEFT_BEHIND, f"{test}: {what}"))


def tracks_leaks(item: pytest.Item) -> bool:
    """Whether `-p no:leaks` is absent. Mutation tests switch files too often to pay for the search."""
    return not item.config.pluginmanager.is_blocked("leaks")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Release a failed test's locals, or a socket collected later would fail another test."""
    report = yield
    if call.excinfo is not None and report.failed:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)
            traceback.clear_frames(call.excinfo.tb)
            gc.collect()
    return report


class LeakTracker:
    """
    Tracks the resources that a file's tests leak, which would eventually fail other tests.

    The check runs once per file, because tests may share a daemon and backends whose connections
    and threads outlive a test. Waiting after each test would take longer than most tests do.
    """

    path = Path()

    def begin(self, path: Path) -> None:
        self.path = path
        gc.freeze()  # Exclude objects left by earlier files from future collections.
        self._before = open_resources(with_orphans=True)
        self._brought: dict[str, str] = {}  # Maps each resource to the test that created it.

    def record_test(self, test: str) -> None:
        """Attribute new resources to this test."""
        new = open_resources() - self._before
        self._brought = {each: self._brought.get(each, test) for each in new}

    def leaked(self) -> dict[str, str]:
        """
        Return each test's remaining resources, after closed ones have had time to be released.

        An orphan is attributed to the file, because the test that started it is unknown.
        """
        gc.collect()  # Resources that only await garbage collection do not count as leaks.
        deadline = monotonic() + SETTLED_SECONDS
        while (left := open_resources(with_orphans=True) - self._before) and monotonic() < deadline:
            threading.Event().wait(0.01)
            gc.collect()
        found: dict[str, str] = {}
        for each in sorted(left):
            kind, _, pid = each.partition(" ")
            if kind == "process" or each in self._brought:
                test = self._brought.get(each, str(self.path.relative_to(HERE.parent)))
                what = f"{each} ({describe(int(pid))})" if kind == "process" else each
                found[test] = f"{found[test]}, {what}" if test in found else what
        return found


_file = LeakTracker()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """
    Put files that take long first.

    The files of `wire` mostly wait for timeouts, and those of `e2e` keep the cores busy, so the former are
    spread evenly among the latter.
    """
    directories: dict[str, list[Path]] = {}
    for path in dict.fromkeys(item.path for item in items):
        directories.setdefault(path.relative_to(HERE).parts[0], []).append(path)
    ranks: dict[Path, tuple[float, str]] = {}
    for name, paths in directories.items():
        group = "e2e" if name == "wire" else name
        for index, path in enumerate(paths):
            ranks[path] = LONG.index(group) + index / len(paths) if group in LONG else len(LONG), name
    items.sort(key=lambda item: ranks[item.path])


@cache
def area_of(file: str) -> str:
    """Return the area of a test file, given its path from the project's root."""
    path = HERE.parent / file
    for part in path.relative_to(HERE).parts:
        if part in AREAS:
            return AREAS[part]
    return "integration" if path.relative_to(HERE).parts[0] in INTEGRATION else UNITS


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print each area's tests and its share of the time."""
    tests: Counter[str] = Counter()
    failed: Counter[str] = Counter()
    seconds: Counter[str] = Counter()
    for outcome in ("passed", "failed", "error", "skipped", "xfailed"):
        for report in terminalreporter.stats.get(outcome, ()):
            area = area_of(report.nodeid.partition("::")[0])
            failed[area] += outcome in ("failed", "error")
            tests[area] += 1
    report_leaks(terminalreporter)
    for reports in terminalreporter.stats.values():
        for report in reports:
            # Setup and teardown each have their own report.
            if isinstance(report, pytest.TestReport):
                area = area_of(report.nodeid.partition("::")[0])
                seconds[area] += report.duration  # type: ignore[assignment]  # Counter of floats.
    if not tests:
        return
    total = sum(seconds.values()) or 1
    terminalreporter.section("areas")
    for area, count in sorted(tests.items()):
        share = seconds[area] / total
        bad = f", {failed[area]} failed" if failed[area] else ""
        terminalreporter.line(f"{area:20} {count:5} tests {seconds[area]:7.1f} s {share:5.0%}{bad}")


def report_leaks(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the tests that leaked resources, and what they leaked."""
    found = [
        str(what)
        for reports in terminalreporter.stats.values()
        for report in reports
        if isinstance(report, pytest.TestReport) and report.when == "teardown"
        for name, what in report.user_properties
        if name == LEFT_BEHIND
    ]
    if found:
        terminalreporter.section(LEFT_BEHIND)
    for what in found:
        terminalreporter.line(what)


def pytest_unconfigure(config: pytest.Config) -> None:
    """Exit even if a failed test left a thread that Python would wait for."""
    if hasattr(config, "workerinput"):  # An xdist worker is terminated by the main process.
        return
    watchdog = threading.Timer(LEFT_SECONDS, force_exit)
    watchdog.daemon = True
    watchdog.start()


def force_exit() -> None:
    """Exit immediately with a failure status, and report the threads that block the exit."""
    main = threading.main_thread()
    left = [each.name for each in threading.enumerate() if each is not main and not each.daemon]
    if not left:
        return  # No thread blocks the exit; a busy machine is still cleaning up.
    print(f"threads that tests left behind: {', '.join(left)}", file=sys.stderr, flush=True)
    os._exit(1)
