"""Six real members in three zones keep their quorum through slow reboots, and then lose each zone in turn."""

from collections.abc import Callable, Mapping
from contextlib import closing
from http.client import HTTPException
from itertools import count, product
from pathlib import Path

import pytest

from chaos.proxy import Proxy
from chaos.runner import alarms
from e2e.cluster.test_cluster_voters import impatient_version
from e2e.conftest import config_of
from harness.daemons.cluster import SECRET, Cluster, Instance
from harness.daemons.daemon import Backend, until

pytestmark = pytest.mark.long("reboots six members, and cuts off three zones")

NAMES = ("a1", "a2", "b1", "b2", "c1", "c2")  # The letter is the zone.
ZONES = '[zones]\na = "127.0.1.0/24"\nb = "127.0.2.0/24"\nc = "127.0.3.0/24"\n'
STEP_TIMEOUT_S = 150.0  # A member that has lost its vote several times waits for up to 64 s.


def host_of(name: str) -> str:
    return f"127.0.{'abc'.index(name[0]) + 1}.{name[1]}"


class ZonedProxy(Proxy):
    """Reaches each member at the address in its zone."""

    def expect(self, name: str, target: tuple[str, int]) -> str:
        return super().expect(name, (host_of(name), target[1]))


class ZonedInstance(Instance):
    """A member that listens at an address in its zone."""

    def configure(
        self, config: str, members: Mapping[str, str], *, secret: str = SECRET, more: str = ""
    ) -> None:
        super().configure(config, members, secret=secret, more=more)
        own = f'address = "{{}}:{self.peer_port}"'
        self.write(self.config.replace(own.format("127.0.0.1"), own.format(host_of(self.name))))


def is_serving(member: Instance) -> bool:
    try:
        return member.ask().status == 200
    except OSError, HTTPException:  # `until` would take this for a server that is still starting.
        return False


class Drill:
    """Sends requests and changes to the members while it waits for the cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.cut_zone = ""
        self.acknowledged: set[str] = set()
        self._numbers = count(1)

    def connected(self) -> list[Instance]:
        return [each for each in self.cluster if each.is_running and each.name[0] != self.cut_zone]

    def change(self, member: Instance) -> bool:
        """Add a disabled backend through `member`, and return whether that was acknowledged."""
        address = f"192.0.2.1:{next(self._numbers)}"
        if member.put(address, state="disabled").status != 201:
            return False
        self.acknowledged.add(address)
        return True

    def wait_for(self, what: str, holds: Callable[[Instance], bool]) -> None:
        """Wait until a condition holds on every connected member, and each of them has made a change."""

        def is_done() -> bool:
            for each in self.cluster:
                if each.is_running:  # A zone that is cut off serves its clients too.
                    assert is_serving(each), self.cluster.log()
            members = self.connected()
            return self.change(members[0]) and all(map(holds, members)) and all(map(self.change, members))

        until(is_done, lambda: f"{what}\n{self.cluster.log()}", STEP_TIMEOUT_S)

    def wait_for_one_voter_in_each_zone(self) -> None:
        def is_spread(member: Instance) -> bool:
            view = member.cluster_view()
            zones = sorted(each["zone"] for each in view["members"] if each["role"] == "voter")
            return zones == ["a", "b", "c"] and not view["placement_warnings"] and not view["detail"]

        self.wait_for("one voter in each zone", is_spread)

    def wait_for_voters_without(self, *names: str) -> None:
        def is_replaced(member: Instance) -> bool:
            voters = member.voters()
            return len(voters) == 3 and voters.isdisjoint(names)

        self.wait_for(f"three voters without {names}", is_replaced)


@pytest.mark.timeout(1200)
def test_any_zone_can_be_cut_off_after_every_member_has_rebooted_slowly(tmp_path: Path) -> None:
    with closing(ZonedProxy(tmp_path)) as proxy, closing(Backend("app")) as backend:
        cluster = Cluster(tmp_path, config_of([backend]) + ZONES, NAMES, network=proxy, make=ZonedInstance)
        try:
            impatient = impatient_version(tmp_path)
            for each in cluster:
                each.environ = impatient
                each.launch()
            for each in cluster:
                each.ready()
            drill = Drill(cluster)
            drill.wait_for_one_voter_in_each_zone()

            for each in cluster:
                each.stop()
                drill.wait_for_voters_without(each.name)
                each.start()
                drill.wait_for_one_voter_in_each_zone()

            for zone in "abc":
                cut_off_and_reconnect(zone, drill, proxy)

            cluster.wait_on_all(lambda each: drill.acknowledged <= each.backends().keys(), "all changes")
            assert [line for each in cluster for line in alarms(each.log())] == []
        finally:
            cluster.end()


def cut_off_and_reconnect(zone: str, drill: Drill, proxy: Proxy) -> None:
    inside = [name for name in NAMES if name[0] == zone]
    for member, other in product(inside, sorted(set(NAMES) - set(inside))):
        proxy.isolate(member, [other])
    drill.cut_zone = zone
    drill.wait_for_voters_without(*inside)
    drill.wait_for(
        "a warning about the zone with two votes",
        lambda member: any(
            "the loss of zone" in each for each in member.cluster_view()["placement_warnings"]
        ),
    )
    assert not drill.change(drill.cluster[inside[0]])

    proxy.heal()
    drill.cut_zone = ""
    drill.wait_for_one_voter_in_each_zone()
