"""Restores on a real instance: a malformed backup, and one that a crash interrupts."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from hashlib import shake_128
from pathlib import Path

from e2e.cluster.test_cluster_hosts import CONFIG
from harness.daemons.cluster import Instance
from harness.daemons.daemon import TOKEN, until
from lb.cluster.operations.host_restorer import PENDING_RESTORE_FILE
from lb.registry.hosts import Host, HostTable

RESTORE = "/v1/cluster/restore"


def long_name(number: int) -> str:
    """Return a name that compresses so badly that 10,000 of them exceed one log entry."""
    return ".".join(shake_128(b"%d %d" % (number, label)).hexdigest(30) for label in range(4)) + ".example"


def test_restore_is_refused_or_completed(tmp_path: Path) -> None:
    instance = Instance(tmp_path, "a", token=TOKEN)
    instance.write(CONFIG)
    hosts = HostTable().with_edits({long_name(each): Host("shop", "", 1) for each in range(10_000)})

    def count_names() -> int:
        return int(instance.admin("/v1/hosts?limit=1").json()["total"])

    try:
        backup = instance.start().admin("/v1/cluster/backup").json() | {"hosts": hosts.to_dict()}
        refused = instance.admin(RESTORE, "POST", body=backup | {"revision": 1e9})
        assert refused.status == 400
        assert "revision must be" in refused.json()["detail"]

        controller = instance.controller()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(instance.admin, RESTORE, "POST", body=backup, timeout=30.0)
            until(count_names, "the first batch")
            os.kill(controller, signal.SIGKILL)

        until(lambda: count_names() == len(hosts), instance.log)
        until(lambda: not (instance.data_dir / PENDING_RESTORE_FILE).exists(), instance.log)
        assert instance.admin("/v1/cluster/backup").json()["hosts"] == hosts.to_dict()
    finally:
        instance.end()
