"""
Writes continue when individual links between real instances fail.

Each instance has its own network namespace, and packets between any two can be dropped. TCP needs
both directions, so one-way loss breaks both connections of a pair. The other members can still
reach both.
"""

import contextlib
import http.client
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations, permutations
from pathlib import Path
from typing import Any

import pytest
from soak.netns import NamespaceNetwork, isolate_thread_network

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import HttpResponse, until

UNUSED = "127.0.0.1:9"
CONFIG = (
    '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n'
    f'[upstream.app]\nbackends = ["{UNUSED}"]\n'
)
Links = set[tuple[str, str]]

pytestmark = pytest.mark.needs("root", "ip")


class NamespacedInstance(Instance):
    """An instance in its own network namespace."""

    def __init__(self, workdir: Path, name: str, *, network: NamespaceNetwork, **more: Any) -> None:
        super().__init__(workdir, name, network=network, **more)
        self._place = network.places[name]

    def write(self, config: str) -> None:
        super().write(config.replace(f"127.0.0.1:{self.peer_port}", self.peer_address))

    def launch(self, *options: str, **more: Any) -> None:
        self._place.within(lambda: Instance.launch(self, *options, **more))

    def admin(self, path: str, method: str = "GET", **more: Any) -> HttpResponse:
        return self._place.within(lambda: Instance.admin(self, path, method, **more))


class PartitionableCluster:
    """A cluster and the links between its members."""

    def __init__(self, cluster: Cluster, wires: NamespaceNetwork) -> None:
        self.group = cluster
        self._wires = wires
        self._writes = 0

    def cut(self, links: Links) -> None:
        """Drop packets on these links, and deliver all others."""
        self._wires.heal()
        for frm, to in sorted(links):
            self._wires.cut(frm, to)

    def write(self, names: str) -> Instance:
        """Try a write on each of these members until one accepts it."""
        self._writes += 1
        weight = self._writes % 100 + 1

        def taken() -> Instance | None:
            for name in names:
                with contextlib.suppress(OSError, http.client.HTTPException):
                    if self.group[name].put(UNUSED, weight=weight, timeout=6.0).status == 200:
                        return self.group[name]
            return None

        found = until(taken, lambda: f"a write through one of {names}\n{self.group.log()}")
        assert found is not None
        return found

    def heal(self) -> None:
        """Restore all links, and check that the members converge."""
        self.cut(set())
        self.group.leader()
        self.group.wait_for_agreement("weight")


@pytest.fixture
def web(tmp_path: Path) -> Iterator[Callable[[str], PartitionableCluster]]:
    """Create and start a cluster with each member in its own network namespace."""
    with contextlib.ExitStack() as stack:

        def make(names: str) -> PartitionableCluster:
            wires = NamespaceNetwork()
            stack.callback(wires.close)
            switch = stack.enter_context(ThreadPoolExecutor(1))
            switch.submit(isolate_thread_network).result()
            more = f"voters = {len(names)}"
            parts = partial(
                Cluster, tmp_path, CONFIG, names, network=wires, make=NamespacedInstance, more=more
            )
            cluster = switch.submit(parts).result()
            stack.callback(cluster.end)
            return PartitionableCluster(cluster.start(), wires)

        yield make


def both(links: Links) -> Links:
    """Return the links together with their reverse directions."""
    return links | {(to, frm) for frm, to in links}


def lost_touch(one: Instance, leader: str) -> Callable[[], bool]:
    """Whether a member has detected that it lost contact with the leader."""
    return lambda: one.status()["leader"] != leader


def test_every_member_names_a_broken_link_between_followers(
    web: Callable[[str], PartitionableCluster],
) -> None:
    three = web("abc")
    one, other = sorted(set("abc") - {three.group.leader().name})

    def reports(instance: Instance, text: str, tolerance: int) -> bool:
        status = instance.admin("/v1/cluster").json()
        return status["detail"].partition(",")[0] == text and status["failure_tolerance"] == tolerance

    three.cut(both({(one, other)}))
    problem = f"the connection fails between {one} and {other}"
    three.group.wait_on_all(lambda each: reports(each, problem, 0), "the link is named")

    three.heal()
    three.group.wait_on_all(lambda each: reports(each, "", 1), "the cluster is healthy again")


def test_any_link_of_three_fails(web: Callable[[str], PartitionableCluster]) -> None:
    three = web("abc")
    leader = three.group.leader().name
    one, other = sorted(set("abc") - {leader})

    for links in (
        {(leader, one)},  # One-way loss: the follower receives nothing.
        {(other, leader)},  # One-way loss: the follower's packets are dropped.
        both({(leader, other)}),
        both({(one, other)}),
    ):
        three.cut(links)
        cut_off = {one, other} & {name for link in links for name in link if leader in link}
        for name in cut_off:
            until(lost_touch(three.group[name], leader), f"{name} notices")
        three.write("".join(sorted({*"abc"} - cut_off)))
        three.heal()
        leader = three.group.leader().name
        one, other = sorted(set("abc") - {leader})


def test_only_one_of_five_reaches_the_others(web: Callable[[str], PartitionableCluster]) -> None:
    """
    Quorum loss, then constrained election: the leader loses its quorum and then disappears.

    The only well-connected member was partitioned earlier, so it must catch up from the others.
    """
    five = web("abcde")
    names = set("abcde")
    for pair in combinations("abcde", 2):  # Single links first.
        five.cut(both({pair}))
        five.write("abcde")
    five.heal()

    leader = five.group.leader().name
    hub = min(names - {leader})
    five.cut({link for link in permutations(names, 2) if hub not in link})
    until(lost_touch(five.group[hub], leader), "the leader gives up")
    five.write(hub)
    five.heal()

    leader = five.group.leader().name
    hub = min(names - {leader})
    five.cut({link for link in permutations(names, 2) if hub in link})
    five.write("".join(sorted(names - {hub})))
    five.cut({link for link in permutations(names, 2) if hub not in link or leader in link})
    five.write(hub)
    until(lambda: five.group[hub].status()["leader"] == hub, f"{hub} leads")
    five.heal()
