"""Recorded interfaces must not change or disappear. New ones may change until they are recorded."""

from __future__ import annotations

import pytest

from compat.current import promises, recorded
from lb.errors import EXIT_CODE_MEANINGS, ExitCode

pytestmark = pytest.mark.pure_only("compiled functions have no annotations")

HINT = """
Whoever upgrades relies on these. Put them back; or, before 1.0, `make -f tools/Makefile compat-list`,
and from the first release on a `breaking` fragment for the changelog. From 1.0 on that is for the next
major version.
"""


@pytest.fixture(scope="module")
def now() -> dict[str, str]:
    return promises()


def test_recorded_interfaces_are_unchanged(now: dict[str, str]) -> None:
    broken = [
        f"{name}: was {shape!r}, is {now.get(name, 'gone')!r}"
        for name, shape in recorded().items()
        if now.get(name) != shape
    ]

    assert not broken, "\n".join(broken) + HINT


def test_every_kind_of_interface_is_recorded() -> None:
    sorts = {name.split()[0] for name in recorded()}

    assert sorts == {
        "config",
        "default",
        "api",
        "event",
        "access",
        "metric",
        "command",
        "exit",
        "plugin",
        "testing",
    }
    assert len(recorded()) > 500


def test_every_exit_code_has_a_meaning() -> None:
    assert list(EXIT_CODE_MEANINGS) == list(ExitCode)
