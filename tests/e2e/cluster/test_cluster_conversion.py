"""Instances and clusters of a release with an earlier data format are restarted with this version."""

import json
import shutil
import signal
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import under_load, until
from harness.daemons.programs import lb
from harness.store_servers import Etcd, Redis, ZooKeeper
from harness.tested_build import IMPORT_PATH
from lb.storage.data_dir import oldest_format
from versions.record import data_of, install, program_of, release_with, seen_by, use_program, use_this_version

Programs = Callable[[int], Path]


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Programs:
    """Returns the import path of a format's release. The tests share its bytecode."""
    return cache(lambda version: program_of(release_with(version), tmp_path_factory.mktemp("release")))


def launch_old(members: Iterable[Instance], programs: Programs, version: int) -> None:
    for each in members:
        use_program(each, release_with(version), programs(version))
        each.launch()


def restart_new(member: Instance) -> None:
    """Kill a member, so that its newest changes are only in the log, and start this version."""
    member.end()
    use_this_version(member)
    member.launch()
    member.ready()
    assert member.ask().status == 200


class Writes:
    """Adds backends, and checks that none is lost."""

    def __init__(self) -> None:
        self._added: set[str] = set()

    def add(self, member: Instance) -> None:
        address = f"10.9.9.{len(self._added)}:80"
        until(lambda: member.put(address, state="draining").status < 300, lambda: f"a write\n{member.log()}")
        self._added.add(address)

    def check(self, cluster: Cluster) -> None:
        cluster.wait_on_all(lambda each: self._added <= each.backends().keys(), "every change")


def lock(member: Instance, name: str) -> int:
    return int(member.admin(f"/v1/locks/{name}", "PUT", body={"owner": "cron", "ttl": "1h"}).json()["token"])


@pytest.mark.parametrize(("version", "election"), [(1, "raft"), (2, "raft"), (4, "paxos")])
def test_cluster_forms_again_without_a_dead_voter(
    group: MakeGroup, plain: str, programs: Programs, version: int, election: str
) -> None:
    cluster, writes = group(plain, more=f'election = "{election}"'), Writes()
    a, b, c = cluster
    launch_old(cluster, programs, version)
    cluster.wait_formed()

    restart_new(a)
    refused = a.admin("/v1/cluster/bootstrap", "POST", body={})
    assert "another version still runs" in refused.text
    writes.add(b)
    token = lock(b, "old")
    writes.add(c)
    c.end()
    restart_new(b)

    writes.add(a)
    assert lock(a, "new") > token
    restart_new(c)
    cluster.wait_formed()
    writes.check(cluster)


def test_the_old_log_decides_who_is_a_member(
    group: MakeGroup, plain: str, programs: Programs, alone: Callable[[str], Instance]
) -> None:
    cluster, writes = group(plain, names="ab"), Writes()
    a, removed = cluster
    unlisted = alone("c")
    unlisted.configure(plain, {}, more=f'join = ["{a.peer_address}"]')
    launch_old([a, removed, unlisted], programs, 4)
    until(lambda: a.voters() == set("abc"), "three voters")
    until(lambda: a.admin("/v1/cluster/members/b?force=true", "DELETE").status < 300, "the removal")
    removed.end()
    writes.add(unlisted)

    # Its file names no other instance now, which alone would make it a cluster of its own.
    unlisted.configure(plain, {"c": unlisted.peer_address})
    restart_new(unlisted)
    until(lambda: unlisted.cluster_view()["waiting_for"] == ["a"], "c waits for the other voter")
    restart_new(a)
    writes.add(unlisted)
    use_this_version(removed)
    removed.launch()

    until(lambda: removed.status()["state"] == "removed", "b stays removed")
    removed.end()
    until(lambda: {each["name"] for each in a.cluster_view()["members"]} == set("ac"), "one cluster")
    writes.check(cluster)


def test_a_member_without_its_log_cannot_replace_the_old_cluster(
    group: MakeGroup, plain: str, programs: Programs
) -> None:
    cluster, writes = group(plain), Writes()
    a, b, c = cluster
    launch_old(cluster, programs, 4)
    cluster.wait_formed()
    a.end()
    shutil.rmtree(a.data_dir / "raft")
    use_this_version(a)
    a.launch()
    until(lambda: "supports peer protocol" in a.log(), lambda: f"a finds the old members\n{a.log()}")
    assert "another version still runs" in a.admin("/v1/cluster/bootstrap", "POST", body={}).text

    # The first member of a cluster that has grown lists only itself, so it bootstraps without asking.
    a.configure(plain, {"a": a.peer_address})
    restart_new(a)
    until(lambda: a.voters() == {"a"}, "a cluster of its own")
    writes.add(b)
    restart_new(b)
    until(lambda: "may lack the changes" in b.log(), lambda: f"b stays out\n{b.log()}")
    restart_new(c)
    writes.add(b)

    a.end()
    shutil.rmtree(a.data_dir / "raft")
    cluster.configure(a, plain)
    a.launch()
    cluster.wait_formed()
    writes.check(cluster)


def test_operator_continues_without_a_majority(group: MakeGroup, plain: str, programs: Programs) -> None:
    cluster, writes = group(plain), Writes()
    launch_old(cluster, programs, 4)
    cluster.wait_formed()
    writes.add(cluster["a"])
    cluster.end()
    restart_new(cluster["a"])

    until(lambda: cluster["a"].cluster_view()["waiting_for"] == ["b", "c"], "a waits for the other voters")
    assert cluster["a"].admin("/v1/cluster/bootstrap", "POST", body={}).status == 200

    writes.add(cluster["a"])
    writes.check(cluster)


def test_operator_continues_without_the_cluster_section(
    group: MakeGroup, plain: str, programs: Programs
) -> None:
    cluster, writes = group(plain, names="ab"), Writes()
    a = cluster["a"]
    launch_old(cluster, programs, 4)
    cluster.wait_formed()
    writes.add(a)
    cluster.end()
    a.write(plain)
    restart_new(a)

    assert "the config has no [cluster]" in a.cluster_view()["detail"]
    assert a.admin("/v1/cluster/bootstrap", "POST", body={}).status == 200

    writes.add(a)
    writes.check(cluster)


@pytest.mark.parametrize(("store", "version"), [(Etcd, 1), (Redis, 4), (ZooKeeper, 4)])
def test_registry_in_a_store_is_converted_after_the_last_old_member(
    group: MakeGroup, plain: str, programs: Programs, tmp_path: Path, store: type[Etcd], version: int
) -> None:
    server = store(tmp_path)
    try:
        server.start()
        cluster, writes = group(plain, names="ab"), Writes()
        a, b = cluster
        for each in cluster:
            each.configure(plain, {}, more=f'store = "{server.url}"')
        launch_old(cluster, programs, version)
        until(lambda: all(len(each.cluster_view()["members"]) == 2 for each in cluster), "two members")
        writes.add(a)
        until(lambda: all((each.data_dir / "last-good.json").exists() for each in cluster), "their copies")

        restart_new(a)
        until(lambda: "is still used by b" in a.log(), lambda: f"a waits\n{a.log()}")
        token = lock(b, "old")
        writes.add(b)
        restart_new(b)

        writes.add(a)
        assert lock(a, "new") > token
        writes.check(cluster)
        restart_new(a)
        writes.add(a)
        writes.check(cluster)
    finally:
        server.kill()


def test_old_member_that_missed_the_conversion_of_its_store_acknowledges_nothing(
    group: MakeGroup, plain: str, programs: Programs, tmp_path: Path
) -> None:
    server = Etcd(tmp_path)
    try:
        server.start()
        cluster, writes = group(plain, names="ab"), Writes()
        a, b = cluster
        for each in cluster:
            each.configure(plain, {}, more=f'store = "{server.url}"')
        launch_old(cluster, programs, 3)
        until(lambda: all(len(each.cluster_view()["members"]) == 2 for each in cluster), "two members")
        writes.add(b)

        b.send_all(signal.SIGSTOP)
        restart_new(a)
        writes.add(a)
        b.send_all(signal.SIGCONT)

        assert until(lambda: b.put("10.8.8.8:80"), "a response").status >= 500
        assert b.ask().status == 200
        restart_new(b)
        writes.add(b)
        writes.check(cluster)
    finally:
        server.kill()


def test_rollout_that_is_now_invalid_delays_the_conversion_until_it_is_corrected(
    daemon: Make, tmp_path: Path
) -> None:
    old = data_of(release_with(4), tmp_path / "old")
    one = daemon((old / "lb.toml").read_text(), name="a", workers=1)
    one.environ = {"PORT": str(one.port)}
    shutil.move(old / "data", one.data_dir)
    stored = one.data_dir / "rollout.toml"
    valid = stored.read_text()
    stored.write_text(valid + 'plugins = [{ use = "rate_limit", rate = "1/s", statuses = [401] }]\n')

    one.launch()
    assert one.wait() != 0
    assert 'unknown key "statuses"' in one.log()
    assert oldest_format(one.data_dir) == 4

    stored.write_text(valid)
    assert seen_by(one.start(), 4) == json.loads((old / "seen.json").read_text())


@pytest.mark.expects_crash("process died")  # The old config parser starts after its package is replaced.
@pytest.mark.parametrize("version", [1, 4])
def test_lb_upgrade_leaves_the_old_release_running(
    daemon: Make, plain: str, programs: Programs, tmp_path: Path, version: int
) -> None:
    one = daemon(plain, workers=1)
    program = shutil.copytree(programs(version), tmp_path / "program")
    use_program(one, release_with(version), program)
    one.start()
    install(IMPORT_PATH, program)

    with under_load(one.port, 1, fresh=True) as load:
        one.path.write_text(one.path.read_text() + "wieght = 1\n")
        invalid = lb(one, "upgrade")
        use_this_version(one)
        valid = lb(one, "upgrade")
        load.wait_for_more(10)

    assert 0 not in (invalid.status, valid.status)
    assert "rejects the config" in invalid.err
    assert "restart" not in invalid.err
    assert "restart the instance" in valid.err
    assert load.failures == []

    one.end()
    one.write(plain + "wieght = 1\n")
    one.launch()
    assert one.wait() != 0
    assert not list(one.data_dir.glob("format-*"))
