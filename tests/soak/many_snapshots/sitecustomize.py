"""Make members take a snapshot every LB_SNAPSHOT_ENTRIES entries and retain few older entries."""

import os

if ENTRIES := os.environ.get("LB_SNAPSHOT_ENTRIES"):
    from lb.cluster.log import snapshots

    snapshots.SNAPSHOT_ENTRIES = int(ENTRIES)
    snapshots.TRAILING_ENTRIES = int(ENTRIES) // 5
