"""
Disaster recovery drills: members return with old or no data while clients write.

`PYTHONPATH=tests python -m soak.drills --seconds 600` runs three instances that take a snapshot
every 50 entries. Repeatedly, one of them gets an older log, a disk without its latest writes, an
old machine image or an empty disk, or is removed and rejoins. Leaders are killed in between. Each
drill ends when all three are voters again. The exit status is 1 if `chaos.checkers` finds a
violation. Rollback of external stores is tested in `tests/cluster/stores/test_faults.py`.
"""

import argparse
import contextlib
import os
import random
import re
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from chaos.runner import CONFIG, ClientPool, LeaderPoller, alarms
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import until
from harness.tested_build import IMPORT_PATH
from soak.clients import pass_time

SNAPSHOT_ENTRIES = 50
REST_SECONDS = 0.2  # Between two calls of a client.
REJOIN_SECONDS = 120.0  # Time allowed for a member to become a voter again.
LOG = "raft"


class Drills:
    """One cluster, old copies of its data, and the drills performed on it."""

    def __init__(self, cluster: Cluster, directory: Path, seed: int) -> None:
        self.done: Counter[str] = Counter()
        self.detected: Counter[str] = Counter()
        self.slowest = 0.0
        self._cluster = cluster
        self._directory = directory
        self._rng = random.Random(seed)
        self._all: dict[str, Callable[[Instance], None]] = {
            "an old log with a newer saved registry": self._older_log,
            "an old machine image without its log": self._older_image,
            "an empty disk": self._empty_disk,
            "removed and rejoined as a new member": self._replaced,
            "leader killed": self._killed,
        }

    def run(self, seconds: float) -> None:
        """Run all drills in random order, repeating for `seconds` and at least once."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline or len(self.done) < len(self._all):
            for name in self._rng.sample(list(self._all), len(self._all)):
                leader = self._cluster.leader()
                others = [each for each in self._cluster if each is not leader]
                victim = leader if name == "leader killed" else self._rng.choice(others)
                began = time.monotonic()
                self._all[name](victim)
                self._cluster.wait_on_all(self._all_vote, "all members are voters")
                self.slowest = max(self.slowest, time.monotonic() - began)
                self.done[name] += 1
                pass_time(self._rng.uniform(0.5, 2.0))
                if time.monotonic() > deadline and len(self.done) == len(self._all):
                    return

    def _all_vote(self, instance: Instance) -> bool:
        return len(instance.voters()) == len(self._cluster.members)

    # --- Drills ---------------------------------------------------------------------------------

    def _copy(self, victim: Instance) -> Path:
        """Stop a member, copy its data, and let the cluster continue without it."""
        image = self._directory / "image"
        shutil.rmtree(image, ignore_errors=True)
        victim.stop()
        shutil.copytree(victim.data_dir, image)
        victim.launch()
        self._cluster.wait_on_all(self._all_vote, "the restarted member is a voter")
        pass_time(self._rng.uniform(2.0, 4.0))
        victim.stop()
        return image

    def _older_log(self, victim: Instance) -> None:
        image = self._copy(victim)
        shutil.rmtree(victim.data_dir / LOG)
        shutil.copytree(image / LOG, victim.data_dir / LOG)
        victim.launch()
        until(
            lambda: re.search("has lost entries|is older than", victim.cluster_view()["detail"]),
            lambda: f"{victim.name} detects its old log\n{victim.log()}",
            REJOIN_SECONDS,
        )
        self.detected["lost log entries detected"] += 1
        victim.stop()
        self._rejoin(victim)

    def _older_image(self, victim: Instance) -> None:
        image = self._copy(victim)
        shutil.rmtree(victim.data_dir)
        shutil.copytree(image, victim.data_dir)
        self._rejoin(victim)

    def _empty_disk(self, victim: Instance) -> None:
        victim.end()
        victim.wipe()
        self._start_empty(victim)

    def _replaced(self, victim: Instance) -> None:
        response = self._cluster.leader().admin(f"/v1/cluster/members/{victim.name}", "DELETE")
        assert response.status == 200, response.text
        victim.end()
        victim.wipe()
        self._start_empty(victim)

    def _killed(self, victim: Instance) -> None:
        victim.end()
        pass_time(self._rng.uniform(0.0, 2.0))
        victim.launch()

    def _rejoin(self, victim: Instance) -> None:
        """Rejoin as described in docs/guides/running.md."""
        shutil.rmtree(victim.data_dir / LOG)
        self._start_empty(victim)

    def _start_empty(self, victim: Instance) -> None:
        others = [each for each in self._cluster if each is not victim]
        before = {each["id"] for each in others[0].cluster_view()["members"]}
        victim.launch()

        def is_back() -> bool:
            members = others[0].cluster_view()["members"]
            return any(
                each["name"] == victim.name and each["id"] not in before and each["role"] == "voter"
                for each in members
            )

        until(is_back, lambda: f"{victim.name} votes again\n{self._cluster.log()}", REJOIN_SECONDS)


def drill(seed: int, seconds: float) -> bool:
    """Run one cluster, print the result, and return whether all checks passed."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lb-drills-")))
        cluster = Cluster(directory, CONFIG)
        stack.callback(cluster.end)
        here = Path(__file__).parent / "many_snapshots"
        for each in cluster:
            each.environ = {
                "PYTHONPATH": f"{here}{os.pathsep}{IMPORT_PATH}",
                "LB_SNAPSHOT_ENTRIES": str(SNAPSHOT_ENTRIES),
            }
        cluster.start()
        drills = Drills(cluster, directory, seed)
        client_pool, leader_poller = ClientPool(cluster, seed, rest=REST_SECONDS), LeaderPoller(cluster)
        client_pool.start()
        leader_poller.start()
        try:
            drills.run(seconds)
            cluster.wait_formed()
            violations = client_pool.finish()
        finally:
            leader_poller.finish()
            client_pool.stop()
        violations += leader_poller.wrong
        violations += [f"{each.name} logged: {line}" for each in cluster for line in alarms(each.log())]
        print(f"drills, seed {seed}: {client_pool.notes.completed:,} calls, {len(violations)} violations")
        for table in (drills.done, drills.detected):
            for what, count in table.items():
                print(f"  {what:48} {count:5,}")
        print(f"  {'slowest recovery, s':48} {drills.slowest:5.0f}")
        print("\n".join(violations[:20]), flush=True)
    return not violations


def main() -> int:
    """Run the drills and print the result. Return 1 if a check failed."""
    parser = argparse.ArgumentParser(
        prog="python -m soak.drills", description="Run disaster recovery drills."
    )
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=7)
    arguments = parser.parse_args()
    return 0 if drill(arguments.seed, arguments.seconds) else 1


if __name__ == "__main__":
    sys.exit(main())
