"""
A pytest plugin that fails a test if one of its processes crashes or logs a traceback.

The supervisor restarts a crashed child, so a test's own assertions often pass regardless. The
harness therefore passes each process's output file to `WATCHER`, and the files are read after each test.
A process that the test has killed with `os.kill` does not count. Any other crash must be declared:

    @pytest.mark.expects_crash("worker 0 .* exited with status 3")

A run with a crash exits with `EXIT_CRASHED`, for which the Makefile does not rerun the failed tests.
"""

import os
import re
from collections.abc import Iterator

import pytest

from harness.crash_watcher import EXIT_CRASHED, WATCHER

CRASHED = "crashed"  # The user property that carries a crash from an xdist worker to the main process.

_crashed_tests: list[str] = []


def pytest_configure(config: pytest.Config) -> None:
    """Make every Python process report a fatal signal on stderr, and record the signals that tests send."""
    patch = pytest.MonkeyPatch()
    patch.setenv("PYTHONFAULTHANDLER", "1")
    patch.setattr(os, "kill", WATCHER.recording(os.kill))
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """Fail the test for each crash that it has not declared, after its fixtures have been torn down."""
    try:
        yield
    finally:
        expected = [pattern for mark in item.iter_markers("expects_crash") for pattern in mark.args]
        reports = [each for each in WATCHER.take_reports() if not any(re.search(p, each) for p in expected)]
        if nextitem is None or nextitem.path != item.path:  # A daemon may serve a whole file.
            WATCHER.forget()
        if reports:
            item.user_properties.append((CRASHED, len(reports)))
            pytest.fail("a process crashed or logged a traceback:\n" + "\n".join(reports[:5]), pytrace=False)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record a crash that this process or an xdist worker has found."""
    if CRASHED in dict(report.user_properties):
        _crashed_tests.append(report.nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(crashitem: str) -> None:
    """Record that an xdist worker has died. Compiled code can crash the process that runs a test."""
    _crashed_tests.append(crashitem)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Give a run with a crash its own exit status."""
    if _crashed_tests:
        session.exitstatus = EXIT_CRASHED
