"""
Test a cluster under faults, and check that two deliberately broken setups are detected.

To run longer or with other seeds, set CHAOS_SECONDS and CHAOS_SEED.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.disks import PowerCutDisk
from chaos.proxy import Proxy
from chaos.runner import CONFIG, FAULTS, ClientPool, Goal, Outcome, behind_a_bad_network, run
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import until
from versions.record import Release, program_of, releases

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))
SEED = int(os.environ.get("CHAOS_SEED", "1"))
SECONDS_MAX = 300.0  # A run normally takes 60 s, but the machine may be busy or slow.
COMPLETED_MIN = 1_000  # The most that a slow, busy machine completes in that time.
# A run injects every fault. It polls slowly, because a status request costs more CPU than a client's call.
GOAL = Goal(completed=COMPLETED_MIN, leader_changes=3, seconds_max=SECONDS_MAX, poll_seconds=0.2)
LIARS_CALLS = 400
AGAIN_SECONDS = 60.0  # Time for disconnected clients to succeed again, given their timeouts.


@pytest.mark.timeout(max(2 * SECONDS_MAX, 2 * SECONDS))
def test_cluster_stays_consistent_under_faults(tmp_path: Path) -> None:
    goal = GOAL
    if SECONDS:
        goal = Goal(1 << 40, 3, SECONDS)

    check(run(tmp_path, SEED, goal))


@pytest.mark.timeout(2 * SECONDS_MAX)
@pytest.mark.parametrize("release", releases(converted=False))
def test_mixed_version_cluster_stays_consistent_under_faults(tmp_path: Path, release: Release) -> None:
    before = program_of(release, tmp_path / "left")

    check(run(tmp_path, SEED, GOAL, before))


def check(outcome: Outcome) -> None:
    print(outcome.report())
    assert not outcome.wrong, outcome.report()
    assert outcome.completed >= COMPLETED_MIN, outcome.report()
    assert outcome.leader_changes >= 3, outcome.report()
    assert not [fault for fault in FAULTS if not outcome.fired[fault]], outcome.report()


# --- Deliberately broken setups -----------------------------------------------------------------


class SharedPowerCluster:
    """Three instances that lose power together, on disks whose syncs can be disabled."""

    def __init__(self, workdir: Path) -> None:
        self.power = {name: PowerCutDisk(workdir / f"power-{name}") for name in "abc"}
        self.group = Cluster(workdir, CONFIG)
        for instance in self.group:
            instance.environ = self.power[instance.name].environ()
        self.lies = False

    def lie(self) -> None:
        self.lies = True
        for power in self.power.values():
            power.lie()

    def cut(self) -> int:
        """Cut the power of all; return how many bytes were lost."""
        self.group.end()
        lost = sum(power.cut() for power in self.power.values())
        if self.lies:  # Otherwise the members would detect the loss themselves and abstain.
            for instance in self.group:
                (instance.data_dir / "last-good.json").unlink(missing_ok=True)
        return lost


@pytest.fixture
def rack(tmp_path: Path) -> Iterator[SharedPowerCluster]:
    made = SharedPowerCluster(tmp_path)
    yield made
    made.group.end()


def use_and_cut(rack: SharedPowerCluster) -> list[str]:
    """Cut the power under load, restart, continue, and return the violations."""
    client_pool = ClientPool(rack.group, 1, calls_max=3 * LIARS_CALLS)
    client_pool.start()
    try:
        until(lambda: client_pool.notes.completed >= LIARS_CALLS, "clients at work")
        rack.cut()
        if not rack.lies:
            client_pool.allow_event_gap()
        rack.group.start()
        more = client_pool.notes.completed + LIARS_CALLS // 4
        until(
            lambda: client_pool.notes.completed >= more,
            lambda: f"clients at work again: {client_pool.notes.counts}\n{rack.group.log()}",
            AGAIN_SECONDS,
        )
        return client_pool.finish()
    finally:
        client_pool.stop()


def test_acknowledged_writes_survive_a_power_cut(rack: SharedPowerCluster) -> None:
    rack.group.start()
    assert use_and_cut(rack) == []


def test_data_loss_from_ignored_syncs_is_detected(rack: SharedPowerCluster) -> None:
    rack.group.start()
    rack.lie()
    wrong = "\n".join(use_and_cut(rack))
    # The message depends on whether the cluster resumes after, within or before the lost data.
    messages = ("no watcher received it", "told in two ways", "the newest revision is")
    assert any(words in wrong for words in messages), wrong
    assert "not linearizable" in wrong or "went back in time" in wrong, wrong


def test_stale_local_reads_are_detected(tmp_path: Path) -> None:
    with behind_a_bad_network(tmp_path, 3) as (cluster, proxy):
        client_pool = ClientPool(cluster, 3, calls_max=3 * LIARS_CALLS, consistent=False)
        client_pool.start()
        with contextlib.ExitStack() as stack:
            stack.callback(client_pool.stop)
            until(lambda: client_pool.notes.completed >= LIARS_CALLS, "clients at work")
            cut_off(cluster, proxy)
            more = client_pool.notes.completed + LIARS_CALLS
            until(lambda: client_pool.notes.completed >= more, "client progress during the partition")
            proxy.heal()
            wrong = "\n".join(client_pool.finish())
    assert "went back in time" in wrong
    assert "not linearizable" in wrong


def cut_off(cluster: Cluster, proxy: Proxy) -> None:
    """Isolate a follower, so that its state becomes stale without it noticing."""
    victim = cluster.followers()[0]
    proxy.isolate(victim.name, [each.name for each in cluster if each is not victim])
