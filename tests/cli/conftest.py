"""Fixtures shared by all CLI tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.admin_api import AdminHarness, admin_harness_in
from lb.cli.toolkit import admin_client


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate the tests from the developer's own instances and config files."""
    monkeypatch.chdir(tmp_path)
    for name in ("ADMIN", "CONFIG", "TOKEN", "TOKEN_FILE", "CA", "CERT", "KEY"):
        monkeypatch.delenv(f"LB_{name}", raising=False)


@pytest.fixture(autouse=True)
def retries_without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_client, "RETRY_DELAYS_S", (0.0,) * len(admin_client.RETRY_DELAYS_S))
    monkeypatch.setattr(admin_client, "RETRY_TIME_MAX_S", 600.0)


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    with admin_harness_in(tmp_path) as opened:
        yield opened
