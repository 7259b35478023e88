"""
A pytest plugin that records the failed tests that the Makefile runs again, and limits their number.

A test that passes only on its rerun has a race. The reruns of one `make` or `.ci/run` share a record.
"""

from pathlib import Path

import pytest

RERUNS_MAX = 3


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option with which the Makefile marks a rerun."""
    parser.addoption("--rerun-record", type=Path, help="count the tests as reruns, and add them to this file")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Add the selected tests to the record, and fail without running them if it then has too many."""
    record: Path | None = session.config.getoption("rerun_record")
    if record is None:
        return
    record.parent.mkdir(parents=True, exist_ok=True)
    with record.open("a") as file:
        file.writelines(f"{item.nodeid}\n" for item in session.items)
    names = record.read_text().splitlines()
    if len(names) > RERUNS_MAX:
        problem = f"{len(names)} tests have failed, but a run may repeat only {RERUNS_MAX}. Fix these tests:"
        pytest.exit("\n".join([problem, *names]), pytest.ExitCode.TESTS_FAILED)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name every test that this run has had to repeat so far."""
    record: Path | None = config.getoption("rerun_record")
    if record is not None and record.exists():
        terminalreporter.section("needed a rerun")
        terminalreporter.write(record.read_text())
