"""What holds for all tests: the areas that the closing table counts by."""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import sys
import threading
import traceback
import warnings
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from time import monotonic

import pytest
import uvloop
from hypothesis import HealthCheck, settings

from lb.ipc.event_loop import EventLoop

HERE = Path(__file__).parent

# The first folder or file name that fits gives a test its area; the rest are units.
AREAS = {
    "chaos": "group chaos",
    "journeys": "journeys",
    "test_dashboard.py": "journeys",
    "test_dashboard_views.py": "journeys",
    "http2": "wire and fuzz",
    "wire": "wire and fuzz",
    "test_tidy.py": "house and docs",
    "test_docs.py": "house and docs",
    "test_package.py": "house and docs",
}
UNITS = "unit and properties"
LEFT_SECONDS = 10.0
ASYNC_SECONDS_MAX = 60.0  # Of one test that is a coroutine.
SETTLED_SECONDS = 1.0  # In which what a test has closed ends.
LEFT_BEHIND = "left behind"

# Where it is set, each of the thousand processes that tests start would compile all of `lb`.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# No test believes the system's authorities, and to read them costs a tenth of a second each time.
os.environ["SSL_CERT_FILE"] = str(HERE / "nobody.pem")


# Others may want the machine, too: that an example takes its time is no mistake.
settings.register_profile("shared", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("shared")

# What takes long comes first, so that no core of several has nothing to do at the end.
LONG = ("chaos", "simulator", "journeys", "test_package.py", "test_tidy.py", "control", "wire")


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine, on a loop as the daemon has it, or as its file says."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    words = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    loop_factory = getattr(pyfuncitem.module, "LOOP_FACTORY", EventLoop)
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(asyncio.wait_for(test(**words), ASYNC_SECONDS_MAX))
    return True


def pytest_configure() -> None:
    """Have what the first loop makes for all, a pipe, be nobody's."""
    uvloop.new_event_loop().close()


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Collect no garbage among ten thousand tests, now or in any test: they stay to the end."""
    gc.disable()
    try:
        if "PYTEST_XDIST_WORKER" in os.environ:
            compile_a_share(session.config.args)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def compile_a_share(asked: list[str]) -> None:
    """Begin with other files than the processes beside us: all need all, and each compiles them."""
    places = [Path(each.partition("::")[0]).resolve() for each in asked]
    files = [path for place in places for path in sorted(place.rglob("test_*.py"))]
    ours = int(os.environ["PYTEST_XDIST_WORKER"].removeprefix("gw"))
    for path in files[ours :: int(os.environ["PYTEST_XDIST_WORKER_COUNT"])]:
        with suppress(Exception, pytest.skip.Exception):  # The collection will tell.
            import_module(".".join(path.relative_to(HERE).with_suffix("").parts))


def belongings() -> set[str]:
    """Name all descriptors, threads and children of this process."""
    found = {f"thread {each.name}" for each in threading.enumerate()}
    pipes = getattr(sys.modules.get("lb.proxy.bodies.passing"), "_idle", ())  # Kept for good.
    for name in set(os.listdir("/proc/self/fd")) - {str(fd) for pipe in pipes for fd in pipe}:
        with suppress(OSError):  # The listing's own.
            found.add(f"descriptor {name} of {os.readlink(f'/proc/self/fd/{name}')}")
    for path in Path("/proc/self/task").glob("*/children"):
        with suppress(OSError):  # The thread has ended.
            found.update(f"process {pid}" for pid in path.read_text().split())
    starter = sys.modules.get("journeys.fork_server")
    return found - starter.belongings() if starter else found


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    """See what is there before a file's first fixture."""
    if item.path != _file.path:
        _file.begin(item.path)
    yield


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Note what a test has brought; once its file's fixtures have ended, name what is left."""
    try:
        yield
    finally:
        _file.note(item.nodeid)
        if nextitem is None or nextitem.path != item.path:
            for test, what in _file.left().items():
                item.user_properties.append((LEFT_BEHIND, f"{test}: {what}"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Let go of what a failed test held: a socket that the collector found would fail another."""
    report = yield
    if call.excinfo is not None and report.failed:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)
            traceback.clear_frames(call.excinfo.tb)
            for frame, _ in traceback.walk_tb(call.excinfo.tb):
                len(frame.f_locals)  # Before Python 3.13 a copy, which this brings up to date.
            gc.collect()
    return report


class FileOfTests:
    """
    Whose tests leave something behind: after thousands, others fail by it.

    Looked at once a file, for its tests may share a daemon and backends, whose connections and
    threads last longer than a test. To wait for each test's would cost more than most tests do.
    """

    path = Path()

    def begin(self, path: Path) -> None:
        self.path = path
        gc.freeze()  # What files before have left stays, and no collection looks through it again.
        self._before = belongings()
        self._brought: dict[str, str] = {}  # And by which test.

    def note(self, test: str) -> None:
        """Remember who brought what is new."""
        new = belongings() - self._before
        self._brought = {each: self._brought.get(each, test) for each in new}

    def left(self) -> dict[str, str]:
        """Return what is still there of each test's, once what was closed had time to end."""
        gc.collect()  # What only waits for the collector is no worry in tests.
        deadline = monotonic() + SETTLED_SECONDS
        while (left := belongings() - self._before) and monotonic() < deadline:
            threading.Event().wait(0.01)
            gc.collect()
        found: dict[str, str] = {}
        for each in sorted(left & self._brought.keys()):
            test = self._brought[each]
            found[test] = f"{found[test]}, {each}" if test in found else each
        return found


_file = FileOfTests()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put files that take long first."""

    def rank(item: pytest.Item) -> int:
        top = item.path.relative_to(HERE).parts[0]
        return LONG.index(top) if top in LONG else len(LONG)

    items.sort(key=rank)


def area_of(path: Path) -> str:
    """Return the area of the test file at `path`."""
    for part in path.relative_to(HERE).parts:
        if part in AREAS:
            return AREAS[part]
    return UNITS


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print each area's tests and its share of the time."""
    tests: Counter[str] = Counter()
    failed: Counter[str] = Counter()
    seconds: Counter[str] = Counter()
    for outcome in ("passed", "failed", "error", "skipped", "xfailed"):
        for report in terminalreporter.stats.get(outcome, ()):
            area = area_of(HERE.parent / report.nodeid.partition("::")[0])
            failed[area] += outcome in ("failed", "error")
            tests[area] += 1
    tell_what_is_left(terminalreporter)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):  # Set-up and tear-down have one each.
                area = area_of(HERE.parent / report.nodeid.partition("::")[0])
                seconds[area] += report.duration  # type: ignore[assignment]  # Counter of floats.
    if not tests:
        return
    total = sum(seconds.values()) or 1
    terminalreporter.section("areas")
    for area, count in sorted(tests.items()):
        share = seconds[area] / total
        bad = f", {failed[area]} failed" if failed[area] else ""
        terminalreporter.line(f"{area:20} {count:5} tests {seconds[area]:7.1f} s {share:5.0%}{bad}")


def tell_what_is_left(terminalreporter: pytest.TerminalReporter) -> None:
    """Name the tests that left something behind, and what."""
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
    """End the run although a failed test left a thread behind, for which Python would wait."""
    if hasattr(config, "workerinput"):  # One of several processes: the first ends them.
        return
    watchdog = threading.Timer(LEFT_SECONDS, give_up)
    watchdog.daemon = True
    watchdog.start()


def give_up() -> None:
    """End at once, as a failure, and say whom Python waits for."""
    main = threading.main_thread()
    left = [each.name for each in threading.enumerate() if each is not main and not each.daemon]
    if not left:
        return  # It waits for nobody: a busy machine is still clearing up.
    print(f"threads that tests left behind: {', '.join(left)}", file=sys.stderr, flush=True)
    os._exit(1)
