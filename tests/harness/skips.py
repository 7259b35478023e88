"""
A pytest plugin that fails a skipped test if STRICT=1 is set, unless `ALLOWED` lists that skip.

A skipped test has shown nothing, but pytest exits with 0 even if it has skipped every test.
"""

import os
from collections.abc import Generator
from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class AllowedSkip:
    """
    A skip that a strict run accepts.

    Attributes:
        tests: The start of the IDs of the tests.
        message: A part of the skip's message, so that another cause still fails the test.
        reason: Why a release does not need the test to run here.
    """

    tests: str
    message: str
    reason: str


ALLOWED = (
    AllowedSkip(
        "tests/",
        "run `make http3`",
        "The binding is optional. `make test-full` and `make test-integration` run all of its tests on the "
        "compiled build, where they fail without it.",
    ),
    AllowedSkip(
        "tests/e2e/tls/test_acme_dns.py::test_cluster_replaces_a_revoked_certificate_and_changes_its_profile",
        "this Pebble has no profiles",
        "Debian 12's Pebble is older than ACME profiles. Other tests check them with a stand-in.",
    ),
    AllowedSkip(
        "tests/e2e/backends/test_container_engines.py::test_compose_recipe_replaces_a_container",
        "the recipe is for Docker",
        "Each test of that file gets both engines, but the guide offers this recipe only for Docker.",
    ),
    AllowedSkip(
        "tests/e2e/faults/test_faults_processes.py::test_privileged_port_without_permission_is_an_error",
        "allows any user to bind low ports",
        "Container engines change this kernel setting, and the error then cannot occur.",
    ),
    AllowedSkip(
        "tests/project/test_bytecodes.py",
        "no counts are recorded for this Python",
        "The counts differ between Python versions, and one version is enough to notice more work.",
    ),
)


def is_allowed(test: str, message: str) -> bool:
    """Return whether a strict run accepts that the test with this ID is skipped with `message`."""
    return any(test.startswith(each.tests) and each.message in message for each in ALLOWED)


def refuse_skip[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    """Turn the report of a skip into a failure, if the run is strict and the skip is not listed."""
    is_strict = os.environ.get("STRICT", "") not in ("", "0")
    if (
        is_strict and report.skipped and isinstance(report.longrepr, tuple)
    ):  # An expected failure has no tuple.
        message = report.longrepr[2]
        if not is_allowed(report.nodeid, message):
            report.outcome = "failed"
            report.longrepr = (
                f"{message}\nSTRICT=1 does not count a skipped test as passed. "
                "Provide what the test needs, or list the skip with a reason in tests/harness/skips.py."
            )
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Check a test that a marker, a fixture or the test itself has skipped."""
    return refuse_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Check a file that was skipped as a whole."""
    return refuse_skip((yield))
