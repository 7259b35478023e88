"""Generous store timeouts for slow machines."""

from collections.abc import Iterator

import pytest

from harness import admin_api
from lb.cluster.embedded import raft_replica
from lb.cluster.operations import leader_rpc
from lb.cluster.stores import etcd, journal_replica, redis, zookeeper

WAIT_TIMEOUT_S = 60.0


@pytest.fixture(scope="package", autouse=True)
def _wait_timeout_s() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(admin_api, "WAIT_TIMEOUT_S", WAIT_TIMEOUT_S)
        for module in (etcd, redis, zookeeper):
            patch.setattr(module, "CALL_TIMEOUT_S", WAIT_TIMEOUT_S)
        for module in (journal_replica, raft_replica):
            patch.setattr(module, "REQUEST_TIMEOUT_S", WAIT_TIMEOUT_S)
        patch.setattr(leader_rpc, "FORWARD_TIMEOUT_S", WAIT_TIMEOUT_S)
        yield


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the production timeout for writes that cannot be committed."""
    monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 4.5)
