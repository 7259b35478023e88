"""Migration from the embedded log to a store and back loses no write or revision."""

from pathlib import Path
from typing import Any

import pytest

from cluster.stores.fleet import MemberAdmin, fleet
from harness.daemons.daemon import until
from harness.store_servers import Etcd, Redis
from lb.cluster.membership import divergence
from lb.cluster.operations.migration import destination_store_config
from lb.config.sections.schema import Cluster as ClusterConfig

APP = "/v1/upstreams/app"
FIRST = f"{APP}/backends/127.0.0.1:9001"


def write(node: MemberAdmin, weight: int) -> Any:
    return node.ask("PATCH", FIRST, {"weight": weight})


def test_cluster_migrates_to_a_store_and_back(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "lb.cluster")
    server = Etcd(tmp_path)
    with server.running(), fleet(tmp_path, "embedded") as cluster:
        nodes = list(cluster.nodes.values())
        revision = 0
        for node in nodes:
            node.patient = True
        for weight, place in ((5, server.url), (6, f"{server.url}/two"), (7, "members")):
            last = write(nodes[0], weight)
            assert last.status == 200
            assert last.plain["revision"] > revision
            moved = nodes[1].ask("POST", "/v1/store/migrate", {"to": place})
            assert moved.status == 200
            until(lambda: write(nodes[0], 9).code == "store-migrated", "nothing is written any more")
            for node in nodes:
                node.use_store(None if place == "members" else place)
            for node in nodes:
                until(lambda node=node: write(node, weight).status == 200, "writes resume")  # type: ignore[misc]  # noqa: B023
                shown = node.get(f"{APP}?consistent=true")
                assert shown.plain["backends"][0]["weight"] == weight
                revision = int(shown.headers["X-Revision"])
                assert revision > last.plain["revision"] + 1_000_000
            assert {each["name"] for each in members(nodes[0])} == {"a", "b"}
    # The term is not always 1 if members take turns.
    assert "is the cluster leader (term " in caplog.text
    assert "(term 0)" not in caplog.text


def members(node: MemberAdmin) -> Any:
    return node.get("/v1/cluster").plain["members"]


def compare_states(node: MemberAdmin) -> dict[int, str]:
    """Hash the current registry, compare it with the other members', and return all hashes."""
    others = node.group.monitor
    node.run(others.poll_members())
    for _ in range(2):  # A registry is hashed when two rounds in a row find it unchanged.
        node.run(others.halt_if_diverged())
    assert node.group.halted is None
    assert not others.mismatch
    return dict(others.divergence.export_hashes())


def test_hashes_of_the_previous_log_do_not_halt_a_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Indexes restart in the new log, and one voter alone outvotes a learner that just joined."""
    monkeypatch.setattr(divergence, "HASH_COST_FACTOR", 0.0)
    with fleet(tmp_path, "etcd") as cluster:
        a, b = cluster["a"], cluster["b"]
        a.patient = b.patient = True
        before: dict[int, str] = {}
        for weight in range(2, 2 + divergence.HASHES_MAX):
            assert write(b, weight).status == 200
            before = compare_states(b)
        assert a.ask("POST", "/v1/store/migrate", {"to": "members"}).status == 200
        until(lambda: b.group.registry.migrated_to, "both members know of the move")
        addresses = {"a": a.config.address, "b": b.config.address}
        for node in (a, b):
            settings = {"members": addresses, "role": "voter" if node is a else "learner"}
            node.config = node.config.model_copy(update=settings)
            node.use_store(None)
        for node in (a, b):
            until(lambda node=node: write(node, 1).status == 200, "the new log")  # type: ignore[misc]

        shared: set[int] = set()
        for weight in range(2, 2 + divergence.HASHES_MAX):
            assert write(b, weight).status == 200
            shared |= compare_states(a).keys() & compare_states(b).keys()
        assert shared & before.keys(), "the members compared indexes that the old log had too"


def test_migration_to_an_unusable_store_changes_nothing(tmp_path: Path) -> None:
    with fleet(tmp_path, "etcd", "a") as cluster:
        node, url = cluster["a"], cluster.server.url
        for place, code in (
            (url, "conflict"),
            ("consul://x", "bad-request"),
            ("etcd://127.0.0.1:9", "conflict"),
        ):
            assert node.ask("POST", "/v1/store/migrate", {"to": place}).code == code
            assert write(node, 3).status == 200
        assert node.ask("POST", "/v1/store/migrate", {"to": f"{url}/two"}).status == 200
        assert write(node, 4).code == "store-migrated"
        assert node.ask("POST", "/v1/store/migrate", {"to": ""}).status == 200
        assert write(node, 4).status == 200


def test_migration_can_be_cancelled_until_a_member_has_switched(tmp_path: Path) -> None:
    server = Etcd(tmp_path)
    with server.running(), fleet(tmp_path, "embedded") as cluster:
        a, b = cluster["a"], cluster["b"]
        undone = {"to": ""}
        until(lambda: all(each["role"] == "voter" for each in members(a)), "all have their votes")
        before = write(a, 3).plain["revision"]
        assert b.ask("POST", "/v1/store/migrate", undone).plain["revision"] == before
        for weight in (4, 5):  # Migrate to the same store twice.
            assert a.ask("POST", "/v1/store/migrate", {"to": server.url}).status == 200
            assert b.ask("POST", "/v1/store/migrate", undone).status == 200
            assert write(a, weight).status == 200
        assert a.ask("POST", "/v1/store/migrate", {"to": server.url}).status == 200
        b.use_store(server.url)
        b.patient = True
        until(lambda: write(b, 6).status == 200, "one has gone over")
        refused = a.ask("POST", "/v1/store/migrate", undone)
        assert refused.code == "conflict"
        assert "has already switched" in refused.plain["detail"]


def test_cancelling_a_migration_requires_a_reachable_store(tmp_path: Path) -> None:
    server = Etcd(tmp_path)
    with server.running(), fleet(tmp_path, "embedded", "a") as cluster:
        node = cluster["a"]
        assert node.ask("POST", "/v1/store/migrate", {"to": server.url}).status == 200
        server.kill()
        assert node.ask("POST", "/v1/store/migrate", {"to": ""}).code == "conflict"
        assert write(node, 3).code == "store-migrated"
        server.start()
        assert node.ask("POST", "/v1/store/migrate", {"to": ""}).status == 200
        assert write(node, 3).status == 200


def test_target_store_gets_its_own_password(tmp_path: Path) -> None:
    server = Redis(tmp_path, "--requirepass", "its-own-password")
    with server.running(), fleet(tmp_path, "embedded", "a") as cluster:
        node = cluster["a"]
        node.config = node.config.model_copy(update={"store_password": "its-own-password"})
        refused = node.ask("POST", "/v1/store/migrate", {"to": server.url})
        assert refused.code == "conflict"
        assert "Authentication" in refused.plain["detail"]
        for place in (server.url, ""):
            body = {"to": place, "password": "its-own-password"}
            assert node.ask("POST", "/v1/store/migrate", body).status == 200
        assert write(node, 3).status == 200


@pytest.mark.parametrize(
    ("url", "given", "sent"),
    [
        ("etcd://lb@10.0.0.9/two", "", "ours"),
        ("etcd://lb@10.0.0.9,10.0.0.10/two", "", "ours"),
        ("etcd://lb@10.0.0.9/two", "another", "another"),
        ("etcd://lb@10.0.0.11", "", ""),
        ("etcd://lb@10.0.0.9,10.0.0.11", "", ""),
        ("etcd://lb@10.0.0.9:2380", "", ""),
        ("etcd://other@10.0.0.9", "", ""),
        ("redis://lb@10.0.0.9:2379", "", ""),
    ],
)
def test_configured_password_is_sent_only_to_the_configured_store(url: str, given: str, sent: str) -> None:
    store = "etcd://lb@10.0.0.9,10.0.0.10"
    config = ClusterConfig(address="127.0.0.1:1", store=store, store_password="ours")
    assert destination_store_config(config, url, given).store_password == sent


@pytest.mark.parametrize("name", ["store", "store_password", "store_tls"])
def test_store_settings_are_applied_on_reload(name: str) -> None:
    extra = ClusterConfig.model_fields[name].json_schema_extra
    assert extra is None
