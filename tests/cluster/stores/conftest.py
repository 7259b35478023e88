"""Generous store timeouts for slow machines."""

from __future__ import annotations

from collections.abc import Iterator

import admin_harness as office
import pytest

from lb.cluster import journal_replica
from lb.cluster import leader_rpc as leader_calls
from lb.cluster import raft_replica as replica
from lb.cluster.stores import etcd, redis, zookeeper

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
