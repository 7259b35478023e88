"""A store that is unreachable, restored from a backup or owned by another cluster."""

import asyncio
import shutil
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from cluster.stores.fleet import Fleet, MemberAdmin, fleet
from harness.daemons.daemon import until
from harness.store_servers import Etcd
from lb.cluster.log import state_machine
from lb.cluster.membership.store_bootstrap import StoreBootstrap
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import StoreError
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.storage.data_format import DATA_FORMAT

APP = "/v1/upstreams/app"
FIRST = f"{APP}/backends/127.0.0.1:9001"
ANSWER_SECONDS = 30.0  # The guarantee is 5 seconds, but the machine may be slow.


def weight(node: MemberAdmin) -> Any:
    return node.get(APP).plain["backends"][0]["weight"]


def detail(node: MemberAdmin) -> str:
    return str(node.get("/v1/cluster").plain.get("detail", ""))


def write(node: MemberAdmin, weight: int) -> int:
    return node.ask("PATCH", FIRST, {"weight": weight}).status


@pytest.mark.usefixtures("impatient")
def test_unreachable_store_is_reported_and_recovers(tmp_path: Path) -> None:
    with fleet(tmp_path, "etcd") as cluster:
        a, b = cluster.nodes.values()
        until(lambda: write(a, 5) == 200, "it is written to")
        until(lambda: weight(b) == 5, "all have it")
        cluster.server.kill()
        began = monotonic()
        code = a.ask("PATCH", FIRST, {"weight": 6}).code
        assert code in ("no-quorum", "unknown-outcome")  # The write may already have been sent.
        assert monotonic() - began < ANSWER_SECONDS
        until(lambda: "cannot reach" in detail(b), "the error is reported")
        cluster.server.start()
        until(lambda: write(b, 7) == 200, "it is written to again")
        until(lambda: weight(a) == 7, "it is read again")


@pytest.mark.usefixtures("impatient")
def test_rolled_back_store_is_not_followed(tmp_path: Path) -> None:
    """Restored from a backup, it has fewer revisions than clients have seen."""
    with fleet(tmp_path, "etcd") as cluster:
        a, b = cluster.nodes.values()
        server = cluster.server
        server.kill()
        shutil.copytree(server.folder / "data", tmp_path / "backup")
        server.start()
        until(lambda: write(a, 5) == 200, "it is written to again")
        until(lambda: weight(b) == 5, "all have it")
        server.kill()
        shutil.rmtree(server.folder / "data")
        shutil.copytree(tmp_path / "backup", server.folder / "data")
        server.start()
        for node in (a, b):
            until(lambda node=node: "went back to revision" in detail(node), "it is noticed")  # type: ignore[misc]
            assert weight(node) == 5
            assert node.ask("PATCH", FIRST, {"weight": 6}).code == "no-quorum"
            assert "set cluster.store to a new path" in detail(node)
        for node in (a, b):
            node.use_store(f"{server.url}/two")
            until(lambda node=node: write(node, 6) == 200, "writes resume with the existing data")  # type: ignore[misc]


@pytest.mark.usefixtures("impatient")
def test_member_absent_during_a_store_rollback_learns_it_from_peers(tmp_path: Path) -> None:
    """It knows no more than the backup, and would reuse revisions that others have issued."""
    with fleet(tmp_path, "etcd") as cluster:
        a, server = cluster["a"], cluster.server
        until(lambda: write(a, 5) == 200, "it is written to")
        until(lambda: weight(cluster["b"]) == 5, "all have it")
        cluster.stop("b")
        server.kill()
        shutil.copytree(server.folder / "data", tmp_path / "backup")
        server.start()
        for value in (6, 7, 8):
            until(lambda value=value: write(a, value) == 200, "it is written to again")  # type: ignore[misc]
        revision = a.instance.store.registry.revision
        server.kill()
        shutil.rmtree(server.folder / "data")
        shutil.copytree(tmp_path / "backup", server.folder / "data")
        server.start()
        until(lambda: "went back to revision" in detail(a), "the connected member notices")
        cluster.start("b", wait=False)
        b = cluster["b"]
        until(
            lambda: f"other members have seen revision {revision}" in detail(b),
            "the member that was offline is notified",
        )
        assert b.ask("PATCH", FIRST, {"weight": 9}).code == "no-quorum"


def test_cancellation_after_a_failed_join_still_closes_the_connection_to_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts: list[tuple[asyncio.Task[Any], Any]] = []

    def fail_and_cancel(_: StoreBootstrap, replica: Any) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.get_loop().call_soon(task.cancel)  # This runs at the first await of the cleanup.
        attempts.append((task, replica._journal._session))
        raise StoreError("the store went back to an older revision")

    with fleet(tmp_path, "etcd", "a") as cluster:
        cluster.stop("a")
        monkeypatch.setattr(StoreBootstrap, "_require_store_not_behind_local", fail_and_cancel)
        cluster.start("a", wait=False)
        until(lambda: attempts and attempts[0][0].done(), "the attempt to join has ended")

        [(task, session)] = attempts
        assert task.cancelled()
        assert session.closed


def test_restarted_member_keeps_its_id_and_wiped_one_replaces_itself(tmp_path: Path) -> None:
    with fleet(tmp_path, "etcd") as cluster:
        before = {each["name"]: each for each in cluster["a"].get("/v1/cluster").plain["members"]}
        until(lambda: write(cluster["a"], 5) == 200, "it is written to")
        ids = {each.name: each.id for each in members(cluster)}
        cluster.stop("b")
        until(
            lambda: cluster["a"].get("/v1/cluster").plain["leader"] == "a",
            "the remaining member becomes leader",
        )
        cluster.start("b")
        assert {each.name: each.id for each in members(cluster)} == ids
        assert weight(cluster["b"]) == 5
        cluster.stop("b")
        shutil.rmtree(tmp_path / "b")
        cluster.start("b")
        after = {each.name: each.id for each in members(cluster)}
        assert after["a"] == ids["a"]
        assert after["b"] != ids["b"]
        assert set(after) == set(before)
        assert weight(cluster["b"]) == 5


def members(cluster: Fleet) -> list[Any]:
    """Return the members known to the first instance once it has caught up."""
    assert cluster["a"].get(f"{APP}?consistent=true").status == 200
    return list(cluster["a"].instance.store.registry.members.values())


def test_single_instance_copies_its_registry_into_the_store(tmp_path: Path) -> None:
    server = Etcd(tmp_path)
    with server.running(), fleet(tmp_path, "embedded", "a") as cluster:
        until(lambda: write(cluster["a"], 5) == 200, "it is written to")
        before = cluster["a"].instance.store.registry
        cluster.stop("a")
        cluster.use(server)
        cluster.start("a")
        after = cluster["a"].instance.store.registry
        assert weight(cluster["a"]) == 5
        assert after.id == before.id
        assert after.revision > before.revision + 1_000_000
        assert not (tmp_path / "a" / "raft").exists()
        cluster.start("b")
        assert weight(cluster["b"]) == 5


def test_emptied_store_is_filled_again(tmp_path: Path) -> None:
    with fleet(tmp_path, "etcd", "a") as cluster:
        member = cluster["a"]
        until(lambda: write(member, 5) == 200, "the first write")
        before = member.instance.store.registry
        cluster.server.kill()
        shutil.rmtree(cluster.server.folder / "data")
        cluster.server.start()

        until(lambda: member.instance.store.registry.revision > before.revision, lambda: detail(member))
        cluster.start("b")  # It has no data of its own, so it shows what the store holds.

        assert (cluster["b"].instance.store.registry.id, weight(cluster["b"])) == (before.id, 5)


def test_another_groups_store_is_left_alone(tmp_path: Path) -> None:
    with fleet(tmp_path, "etcd", "a") as cluster:
        cluster.stop("a")
        cluster.server.kill()
        shutil.rmtree(cluster.server.folder / "data")
        cluster.server.start()
        cluster.start("b")  # It finds the store empty.
        cluster.start("a", wait=False)
        until(lambda: "the external store holds cluster" in detail(cluster["a"]), "the mismatch is reported")
        assert weight(cluster["a"]) == 1
        assert len(cluster["b"].instance.store.registry.members) == 1


@pytest.mark.parametrize("kind", ["etcd", "redis"])
def test_store_with_a_later_format_is_refused_and_left_as_it_is(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stored(url: str) -> object:
        journal = create_journal(ClusterConfig(address="127.0.0.1:1", store=url))
        await journal.open()
        try:
            return await journal.snapshot(), await journal.last_position()
        finally:
            await journal.close()

    monkeypatch.setattr(state_machine, "DATA_FORMAT", DATA_FORMAT + 1)
    with fleet(tmp_path, kind, "a") as cluster:
        url = cluster["a"].instance.cluster.status().store
        cluster.stop("a")
        monkeypatch.undo()
        before = asyncio.run(stored(url))

        cluster.start("a", wait=False)

        until(lambda: "run the version" in detail(cluster["a"]), "the store is refused")
        assert asyncio.run(stored(url)) == before
