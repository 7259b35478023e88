"""Failover of virtual addresses, with real keepalived and the config that Accord generates."""

import os
import signal
import socket
from collections.abc import Iterator
from functools import partial
from itertools import count

import pytest
from soak.keepalived import CONFIG, IPV4, IPV6, UNICAST, FailoverCluster, Machine, failover_cluster

from harness.daemons.daemon import until

pytestmark = [
    pytest.mark.needs("keepalived", "curl"),
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root"),
    pytest.mark.timeout(300),
]


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FailoverCluster]:
    with failover_cluster(tmp_path_factory.mktemp("keepalived")) as made:
        yield made


@pytest.fixture
def cluster(started: FailoverCluster) -> FailoverCluster:
    """The cluster, after starting whatever an earlier test has stopped."""
    for each in started.machines:
        if each.accord.poll() is not None:
            each.start_accord()
        if each.keepalived.poll() is not None:
            each.start_keepalived()
    return started


def wait_for_status(machine: Machine, text: str, status: int) -> None:
    def is_shown() -> bool:
        result = machine.lb("cluster", "status")
        return f"virtual address {text}" in result.stdout and result.returncode == status

    until(is_shown, lambda: f"{text!r} in {machine.lb('cluster', 'status')}")


@pytest.mark.heavy
def test_status_reports_one_holder_several_and_none(cluster: FailoverCluster) -> None:
    holder = cluster.settled_holder()
    other = next(each for each in cluster.machines if each is not holder)
    wait_for_status(other, f"{IPV4} is held by {holder.name}\n", 0)
    assert f"this member holds {IPV4}" in holder.lb("cluster", "ok-to-stop").stderr

    other.ip("address", "add", IPV4, "dev", "lo")
    wait_for_status(other, f"{IPV4} has SEVERAL HOLDERS", 1)
    until(lambda: "address-several-holders" in other.lb("status", "-o", "json").stdout, "the alarm")
    other.ip("address", "delete", f"{IPV4}/32", "dev", "lo")

    for each in cluster.machines:
        each.keepalived.terminate()
    until(lambda: all(each.keepalived.poll() is not None for each in cluster.machines), "keepalived exits")
    wait_for_status(other, f"{IPV4} has NO HOLDER", 1)
    until(lambda: f"{IPV4} has no holder" in other.lb("status").stdout, "the alarm")


def test_virtual_addresses_are_not_the_source_of_outgoing_connections(cluster: FailoverCluster) -> None:
    cluster.settled_holder()
    for address, family in ((IPV4, socket.AF_INET), (IPV6, socket.AF_INET6)):
        holder = until(partial(cluster.holders, address), "a holder")[0]
        with holder.place.within(partial(socket.socket, family, socket.SOCK_DGRAM)) as sock:
            sock.connect((address.replace("100", "101"), 80))
            assert sock.getsockname()[0] != address


def test_restart_refuses_no_connection_and_the_address_does_not_return(cluster: FailoverCluster) -> None:
    holder = cluster.settled_holder()
    holder.accord.terminate()
    assert "refused" not in cluster.request_until(lambda _: holder.accord.poll() is not None)
    holder.start_accord()
    cluster.settled_holder()
    requests = count()  # A takeover would need fewer than 20 requests' time.
    assert holder.name not in cluster.request_until(lambda _: next(requests) == 50)


def test_address_leaves_a_frozen_instance(cluster: FailoverCluster) -> None:
    holder = cluster.settled_holder()
    holder.signal_accord(signal.SIGSTOP)
    try:
        cluster.request_until_moved(holder)
        until(lambda: not holder.holds(), "the frozen member gives up the address")
    finally:
        holder.signal_accord(signal.SIGCONT)


def test_address_leaves_killed_instances_and_outlasts_the_last(cluster: FailoverCluster) -> None:
    holder = cluster.settled_holder()
    survivor, third = (each for each in cluster.machines if each is not holder)
    third.signal_accord(signal.SIGKILL)
    holder.accord.kill()  # This kills only the supervisor.
    assert cluster.request_until_moved(holder)[-1] == survivor.name  # It needs no quorum.
    survivor.signal_accord(signal.SIGKILL)
    until(lambda: all(each.priority() == 100 for each in cluster.machines), "every check fails")
    until(lambda: len(cluster.holders()) == 1, "one machine keeps the address")


@pytest.mark.heavy
def test_unicast_gives_each_address_one_holder_and_fails_over(cluster: FailoverCluster) -> None:
    for each in cluster.machines:
        each.keepalived.terminate()
        each.keepalived.wait()
        (each.directory / "lb.toml").write_text(CONFIG + UNICAST)
        (each.directory / "keepalived.conf").unlink()
        each.start_keepalived()
        assert (each.directory / "keepalived.conf").read_text().count("unicast_peer {") == 2
    holder = cluster.settled_holder()
    until(lambda: len(cluster.holders(IPV6)) == 1, "one holder of the IPv6 address")

    holder.signal_accord(signal.SIGKILL)

    cluster.request_until_moved(holder)
    until(lambda: len(cluster.holders(IPV6)) == 1 and not holder.holds(IPV6), "another IPv6 holder")
