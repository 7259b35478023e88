"""
A pytest plugin that selects the tests of a make target, with `--suite NAME`.

- `unit` (`make check`): the tests that are neither integration tests nor marked `slow`.
- `quick` (`make test`): `unit`, and the integration tests that are marked `core`.
- `core` (`make -f packaging/Makefile test-wheel`): those integration tests alone, on the compiled build.
- `compiled` (`make test-full`): every test that is not marked `pure_only`, on the compiled build.
- `pure` (`make test-full`): the `pure_only` tests that `quick` leaves out.

With `--short` (`make test-ci`), a suite leaves out the tests that are marked `heavy`, and the unit tests of
packages that are not compiled, because `quick` runs those on the same code.

Only `compiled` and `pure` include the tests that are marked `needs`. No suite includes `long` tests.
If such a test lacks a program or root, it fails in a suite, and is skipped in a run without `--suite`.
A test of `quick` fails if it looks for a system program, so that `make test` keeps needing only Python.

PYTEST_DONT_REWRITE, because conftest.py imports this module before pytest loads it.
"""

import re
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path

import pytest

from harness.needs import missing, programs_forbidden
from lb.ipc.build_id import is_compiled

HERE = Path(__file__).parents[1]
SUITES = ("unit", "quick", "core", "compiled", "pure")
# The tests in these directories are integration tests, because they start processes or wait for real timers,
INTEGRATION = {
    "admin", "alarms", "certificates", "chaos", "cluster", "control", "e2e", "edits", "http2", "quic",
    "simulator", "soak", "supervisor", "wire",
}  # fmt: skip
# and so are those in any other file that imports a harness for running Accord or one of its servers.
HARNESS_IMPORT = re.compile(
    r"^from (e2e|harness\.(daemons|wire\.proxy|admin_api|acme_servers|store_servers))\b", re.MULTILINE
)

# The tests in these directories are for packages of `lb` that have no compiled module.
NOT_COMPILED = {"cli", "config", "discovery", "health", "storage"}
# Files with such a path check consensus or upgrades, so none of their tests may be marked `heavy`.
NEVER_HEAVY = re.compile(r"chaos|cluster|compat|raft|simulator|upgrade")


def is_in_suite(suite: str, markers: Collection[str], *, is_integration: bool) -> bool:
    """Return whether a test with these markers belongs to a suite."""
    is_light = "slow" not in markers and "needs" not in markers
    is_quick = is_light and ("core" in markers or not is_integration)
    suites = {
        "unit": is_light and not is_integration,
        "quick": is_quick,
        "core": is_quick and is_integration and "pure_only" not in markers,
        "compiled": "pure_only" not in markers,
        "pure": "pure_only" in markers and not is_quick,
    }
    return suites[suite]


def is_in_short_run(path: Path, markers: Collection[str]) -> bool:
    """Return whether `--short` keeps a test with these markers in the file at `path`."""
    is_unit = is_in_suite("unit", markers, is_integration=has_integration_tests(path))
    return "heavy" not in markers and not (is_unit and is_for_uncompiled_package(path))


@cache
def is_for_uncompiled_package(path: Path) -> bool:
    """Return whether a file tests a package that has no compiled module."""
    return path.relative_to(HERE).parts[0] in NOT_COMPILED


def may_be_heavy(path: Path, markers: Collection[str]) -> bool:
    """Return whether a test with these markers in the file at `path` may stay out of `make test-ci`."""
    is_quick = is_in_suite("quick", markers, is_integration=has_integration_tests(path))
    return not is_quick and not NEVER_HEAVY.search(str(path.relative_to(HERE)))


@cache
def has_integration_tests(path: Path) -> bool:
    """Return whether the tests in a file are integration tests."""
    return path.relative_to(HERE).parts[0] in INTEGRATION or bool(HARNESS_IMPORT.search(path.read_text()))


def may_have_tests_of(suite: str | None, path: Path) -> bool:
    """Return whether to collect a file. This does not import it, which would take much longer."""
    if suite == "pure":
        return "mark.pure_only" in path.read_text()
    if suite in ("unit", "quick", "core") and has_integration_tests(path):
        return suite != "unit" and "mark.core" in path.read_text()
    return suite != "core"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that the Makefile uses."""
    parser.addoption(
        "--suite", choices=SUITES, help="run only the tests of a suite; see tests/harness/suites.py"
    )
    parser.addoption("--short", action="store_true", help="leave out the tests that only a full run needs")
    parser.addoption("--list-files", type=Path, help="write the files of the selected tests to this file")


def pytest_configure(config: pytest.Config) -> None:
    """Refuse to report success for the compiled build after testing another one."""
    if config.getoption("suite") in ("core", "compiled") and not is_compiled():
        raise pytest.UsageError("this suite needs the compiled build of `lb`; run `make test-full`")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files that have no test of the suite."""
    if collection_path.match("test_*.py") and not may_have_tests_of(
        config.getoption("suite"), collection_path
    ):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of other suites, and require a reason from each test that opts out."""
    suite = config.getoption("suite")
    selected: list[pytest.Item] = []
    others: list[pytest.Item] = []
    for item in items:
        markers = {each.name: each for each in item.iter_markers()}
        for name in {"long", "needs", "pure_only"} & markers.keys():
            if not markers[name].args:
                raise pytest.UsageError(f'{item.nodeid} must say why it opts out: pytest.mark.{name}("...")')
        if "heavy" in markers and not may_be_heavy(item.path, markers):
            raise pytest.UsageError(f"{item.nodeid} must run for every change, so remove its `heavy` marker")
        wanted = not suite or is_in_suite(suite, markers, is_integration=has_integration_tests(item.path))
        wanted = wanted and (not config.getoption("short") or is_in_short_run(item.path, markers))
        (selected if wanted else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected


def pytest_collection_finish(session: pytest.Session) -> None:
    """For `--list-files`, write each file's path, followed by ":pure" for its `pure_only` tests."""
    if path := session.config.getoption("list_files"):
        names = {
            item.nodeid.partition("::")[0] + (":pure" if item.get_closest_marker("pure_only") else ""): None
            for item in session.items
        }
        path.write_text("".join(f"{name}\n" for name in names))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Keep the tests that `make test` selects, and their fixtures, from using system programs."""
    markers = {each.name for each in item.iter_markers()}
    is_quick = is_in_suite("quick", markers, is_integration=has_integration_tests(item.path))
    with programs_forbidden(is_quick and "long" not in markers):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail or skip a test whose needs this machine does not meet."""
    if lacking := missing(need for mark in item.iter_markers("needs") for need in mark.args):
        reason = f"this test needs {' and '.join(lacking)}; run `make test-full` as root"
        if item.config.getoption("suite"):
            pytest.fail(reason, pytrace=False)
        pytest.skip(reason)
