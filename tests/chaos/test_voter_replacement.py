"""The clients' history stays linearizable while real members replace their voters."""

from contextlib import closing
from pathlib import Path

import pytest

from chaos.proxy import Proxy
from chaos.runner import CONFIG, ClientPool, alarms
from e2e.cluster.test_cluster_voters import impatient_version, wait_for_voters
from harness.daemons.cluster import FORMING_SECONDS, Cluster, Instance
from harness.daemons.daemon import until

pytestmark = pytest.mark.long("replaces three voters of a cluster under load")

CALLS_PER_STEP = 50


@pytest.mark.timeout(600)
def test_history_stays_linearizable_while_voters_are_replaced(tmp_path: Path) -> None:
    with closing(Proxy(tmp_path)) as proxy:
        cluster = Cluster(tmp_path, CONFIG, "abcde", network=proxy)
        try:
            impatient = impatient_version(tmp_path)
            for each in cluster:
                each.environ = impatient
                each.launch()
            for each in cluster:
                each.ready()
            wait_for_voters(cluster)
            assert replace_voters_under_load(cluster, proxy) == []
            assert [line for each in cluster for line in alarms(each.log())] == []
        finally:
            cluster.end()


def replace_voters_under_load(cluster: Cluster, proxy: Proxy) -> list[str]:
    """Return the violations. Each replaced voter comes back, and believes at first that it still votes."""
    clients = ClientPool(cluster, seed=1, rest=0.2)

    def others(victim: Instance) -> list[str]:
        return [each.name for each in cluster if each is not victim]

    def wait_for_calls() -> None:
        wanted = clients.notes.completed + CALLS_PER_STEP
        until(lambda: clients.notes.completed >= wanted, cluster.log, FORMING_SECONDS)

    def wait_until_replaced(victim: Instance) -> None:
        def is_replaced(voters: set[str]) -> bool:
            return len(voters) == 3 and victim.name not in voters

        until(
            lambda: all(is_replaced(cluster[name].voters()) for name in others(victim)),
            cluster.log,
            FORMING_SECONDS,
        )
        wait_for_calls()

    def has_saved_all_roles(instance: Instance) -> bool:  # The file is written after a client's change.
        return (instance.data_dir / "last-good.json").read_bytes().count(b'"role":') == len(cluster.instances)

    clients.start()
    try:
        until(lambda: all(map(has_saved_all_roles, cluster)), cluster.log, FORMING_SECONDS)
        wait_for_calls()
        isolated = cluster.leader()
        proxy.isolate(isolated.name, others(isolated))
        wait_until_replaced(isolated)
        proxy.heal()

        mute = cluster[min(wait_for_voters(cluster) - {cluster.leader().name})]
        for name in others(mute):
            proxy.cut(mute.name, name)
        wait_until_replaced(mute)
        proxy.heal()

        wait_for_voters(cluster)
        killed = cluster.leader()
        killed.end()
        wait_until_replaced(killed)
        killed.start()

        wait_for_voters(cluster)
        wait_for_calls()
        return clients.finish()
    finally:
        clients.stop()
