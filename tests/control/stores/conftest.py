"""Generous store timeouts for slow machines."""

from __future__ import annotations

from collections.abc import Iterator

import office
import pytest

from lb.control.group import journal_replica, leader_calls, replica
from lb.control.stores import etcd, redis, zookeeper

PATIENCE = 60.0


@pytest.fixture(scope="package", autouse=True)
def _patience() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(office, "PATIENCE", PATIENCE)
        for module in (etcd, redis, zookeeper):
            patch.setattr(module, "CALL_SECONDS_MAX", PATIENCE)
        for module in (journal_replica, replica):
            patch.setattr(module, "ANSWER_SECONDS_MAX", PATIENCE)
        patch.setattr(leader_calls, "ASK_SECONDS_MAX", PATIENCE)
        yield


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the production timeout for writes that cannot be committed."""
    monkeypatch.setattr(journal_replica, "ANSWER_SECONDS_MAX", 4.5)
