"""Bootstrapping and joining a cluster with one kind of config file, and rejecting outsiders."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from chaos.proxy import Proxy
from e2e.conftest import MakeGroup, config_of
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb

Alone = Callable[..., Instance]


def ids(cluster: Cluster) -> set[str]:
    """Return the cluster IDs that the instances report."""
    return {each.cluster_view()["id"] for each in cluster if each.is_running}


def member_id(instance: Instance, name: str) -> str:
    """Return a member's ID as reported by another member."""
    found = [each["id"] for each in instance.cluster_view()["members"] if each["name"] == name]
    return str(found[0]) if found else ""


def is_voter(instance: Instance, name: str) -> bool:
    return name in instance.voters()


# --- First starts -------------------------------------------------------------------------------


def test_three_instances_started_concurrently_form_a_cluster(group: MakeGroup, plain: str) -> None:
    three = group(plain).start()
    assert len(ids(three)) == 1
    leader = three.leader()
    for each in three:
        status = each.status()
        assert (status["quorum"], status["leader"], status["state"]) == (True, leader.name, "ok")
        assert each.routes() == {"a", "b"}
    assert Counter(each.status()["role"] for each in three) == {"leader": 1, "follower": 2}
    # The three files are identical, so they produce a single change.
    assert three["a"].admin("/v1/upstreams/app").json()["revision"] <= three.leader().status()["revision"]
    assert len(three.wait_for_agreement("source")) == 2


def test_instances_started_in_sequence_serve_immediately(group: MakeGroup, plain: str) -> None:
    three = group(plain)
    for name in "cba":  # The bootstrapping member starts last.
        three[name].start()
        assert three[name].routes() == {"a", "b"}
        if name != "a":
            view = three[name].cluster_view()
            assert (view["state"], view["members"]) == ("forming", [])
            assert "a" in "".join(view["waiting_for"])
            assert three[name].admin("/readyz").status == 503
    three.wait_formed()
    assert len(ids(three)) == 1


def test_missing_member_is_reported_and_need_not_be_awaited(group: MakeGroup, plain: str) -> None:
    three = group(plain)
    for name in "ab":
        three[name].start()

    def waiting() -> bool:
        view = three["a"].cluster_view()
        return bool(view["state"] == "forming" and view["waiting_for"]) and all(
            "c" in each for each in view["waiting_for"]
        )

    until(waiting, "c is waited for")
    assert three["a"].put("127.0.0.1:9", state="disabled").status == 503
    assert three["a"].routes() == {"a", "b"}
    done = lb(three["a"], "cluster", "bootstrap", "--yes", config=False)
    assert done.status == 0, done.err
    three.wait_formed("ab")
    three["c"].start()
    three.wait_formed()
    assert len(ids(three)) == 1


def test_cluster_grows_by_join(group: MakeGroup, plain: str) -> None:
    one = group(plain, "a").start()
    four = Cluster(one["a"].directory.parent, plain, "bcd")
    try:
        for each in four:
            each.configure(plain, {}, more=f'join = ["{one["a"].peer_address}"]')
            each.start()
            one.leader()
        until(lambda: len(one["a"].cluster_view()["members"]) == 4, "four members")
        until(lambda: len(one["a"].voters()) == 3, "three of them vote")
        roles = {each["name"]: each["role"] for each in one["a"].cluster_view()["members"]}
        learner = next(name for name, role in roles.items() if role == "learner")
        assert one["a"].put("127.0.0.1:9", state="disabled").status == 201
        until(lambda: "127.0.0.1:9" in four[learner].backends(), "a learner learns")
        assert four[learner].put("127.0.0.1:9", state="disabled", weight=3).status == 200
    finally:
        four.end()


# --- Returning machines ---


def test_wiped_machine_rejoins_with_a_new_id(group: MakeGroup, plain: str) -> None:
    three = group(plain).start()
    before = member_id(three["a"], "c")
    # Wait until the config is in the registry; before that the cluster has no upstream.
    until(lambda: three["b"].put("127.0.0.1:9", state="disabled").status == 201, "a write")
    three["c"].end()
    three["c"].wipe()
    three["c"].launch()
    until(lambda: "not a voter" in three["c"].admin("/readyz").text, "/readyz gives the reason")
    # The leader must first miss the old member for ten election timeouts.
    three["c"].ready()
    assert is_voter(three["c"], "c"), "who restarts the next one now takes no quorum with it"
    assert member_id(three["c"], "c") != before
    until(lambda: "127.0.0.1:9" in three["c"].backends(), "c knows what it had forgotten")
    assert len(ids(three)) == 1


def test_duplicate_member_name_is_not_admitted(group: MakeGroup, alone: Alone, plain: str) -> None:
    three = group(plain).start()
    before = member_id(three["a"], "c")
    other = alone("c")
    other.configure(plain, {}, more=f'join = ["{three["a"].peer_address}"]')
    other.launch()
    until(lambda: "already used" in other.log(), lambda: f"the refusal is logged\n{other.log()}")
    assert other.routes() == {"a", "b"}  # While waiting, it serves from its config file.
    assert member_id(three["a"], "c") == before
    assert three["c"].put("127.0.0.1:9", state="disabled").status == 201


# --- Rejected instances ---


def test_members_of_different_clusters_reject_each_other(group: MakeGroup, alone: Alone, plain: str) -> None:
    three = group(plain).start()
    other = alone("x")
    other.configure(plain, {"x": other.peer_address})
    other.start()
    until(lambda: other.voters() == {"x"}, "a group of its own")
    other.stop()
    other.configure(plain, {"x": other.peer_address, **three.members})
    other.launch()
    until(lambda: "a is refused" in other.log(), lambda: f"it is refused\n{other.log()}")
    [line] = [each for each in other.log().splitlines() if "a is refused" in each]
    assert "belongs to cluster" in line
    assert "raft/" in line  # The message says what to delete to wipe the member.
    assert other.routes() == {"a", "b"}
    assert three["a"].voters() == set("abc")
    assert three["b"].put("127.0.0.1:9", state="disabled").status == 201


def test_a_wrong_secret_is_logged_once(tmp_path: Path, alone: Alone, plain: str) -> None:
    proxy = Proxy(tmp_path)
    three = Cluster(tmp_path, plain, network=proxy)
    try:
        three.start()
        other = alone("x", "x")  # The proxy identifies the instance by its directory.
        other.configure(
            plain, {}, secret="not-the-same-secret-0123456789", more=f'join = ["{proxied(three)}"]'
        )
        other.launch()
        until(lambda: proxy.dialled["x", "a"] >= 3, lambda: f"three tries\n{other.log()}")
        lines = [line for line in three["a"].log().splitlines() if "secrets differ" in line]
        assert len(lines) == 1, three["a"].log()
        assert "secret" in other.log()
        assert other.routes() == {"a", "b"}
        assert three["a"].voters() == set("abc")
    finally:
        three.end()
        proxy.close()


def proxied(three: Cluster) -> str:
    return three["a"].peer_address


@pytest.mark.parametrize("where", ["0.0.0.0", "[::]"])
def test_neither_secret_nor_tls_is_for_loopback_only(alone: Alone, plain: str, where: str) -> None:
    one = alone("a")
    one.configure(plain, {"a": one.peer_address}, secret="")
    one.path.write_text(
        one.path.read_text().replace(
            f'address = "127.0.0.1:{one.peer_port}"', f'address = "{where}:{one.peer_port}"'
        )
    )
    one.launch()
    assert one.wait() == 3
    assert "secret" in one.log()
    assert "tls" in one.log()


def test_loopback_needs_no_secret(group: MakeGroup, plain: str) -> None:
    three = group(plain, secret="").start()
    assert three["c"].put("127.0.0.1:9", state="disabled").status == 201
    until(lambda: "127.0.0.1:9" in three["a"].backends(), "a knows")


# --- Single-member cluster ---


def test_an_instance_alone_keeps_what_the_api_added(alone: Alone, backends: list[Backend]) -> None:
    one = alone("a")
    one.write(config_of(backends[:1]))
    one.start()
    assert one.put(backends[1].address, weight=2).status == 201
    assert one.status()["role"] == "leader"
    revision = one.status()["revision"]
    one.end()
    one.start()
    assert one.routes() == {"a", "b"}
    assert one.status()["revision"] == revision
    assert one.backends()[backends[1].address]["source"] == "api"


def test_single_member_cluster_grows_to_three(
    group: MakeGroup, backends: list[Backend], tmp_path: Path
) -> None:
    """The new members join the existing instance, so its state is preserved."""
    one = Cluster(tmp_path, config_of(backends[:1]), "a").start()
    assert one["a"].put(backends[1].address).status == 201
    known = one["a"].cluster_view()["id"]
    others = group(config_of(backends[:1]), "bc")
    members = {"a": one["a"].peer_address, **others.members}
    for each in others:
        each.configure(config_of(backends[:1]), members)
        each.launch()
    try:
        until(lambda: one["a"].voters() == set("abc"), lambda: f"three vote\n{others.log()}", 60.0)
        for each in others:
            each.ready()
            assert each.cluster_view()["id"] == known
        others.wait_on_all(lambda each: each.routes() == {"a", "b"}, "routed")
    finally:
        one.end()
