"""A config rollout applies to all three instances or none, even if members crash during it."""

import os
import stat
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import trustme

from e2e.conftest import MakeGroup, config_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import TOKEN, Backend, HttpResponse, ask, free_ports, until
from harness.daemons.programs import lb

pytestmark = pytest.mark.core

CA = trustme.CA()
GOOD, OTHER = CA.issue_cert("web.example"), CA.issue_cert("other.example")
DECIDED_SECONDS = 90.0


@pytest.fixture(scope="module")
def backends() -> Iterator[list[Backend]]:
    made = [Backend("old"), Backend("new")]
    yield made
    for backend in made:
        backend.close()


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory, backends: list[Backend]) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("three"), config_of(backends[:1]), token=TOKEN)
    for instance in made:
        [secure] = free_ports(1)
        instance.environ = {"PORT": str(instance.port), "SECURE": str(secure)}
        put(instance, GOOD, GOOD)
    with running(made):
        yield made


@pytest.fixture
def config(backends: list[Backend]) -> str:
    """Return the rollout config: a new backend, and a listener that needs per-instance files."""
    return f"""
[listener.web]
address = "127.0.0.1:${{PORT}}"

[listener.secure]
address = "127.0.0.1:${{SECURE}}"
tls = {{ cert = "web.pem", key = "web.key" }}

[upstream.app]
backends = ["{backends[1].address}"]
"""


def put(instance: Instance, cert: trustme.LeafCert, key: trustme.LeafCert) -> None:
    """Give an instance a certificate and a key, which need not match."""
    for name, pem in (("web.pem", cert.cert_chain_pems[0]), ("web.key", key.private_key_pem)):
        # A voter may be rereading the file. If it found the file empty, it would veto the rollout.
        temporary = instance.directory / f"{name}.new"
        temporary.write_bytes(pem.bytes())
        temporary.replace(instance.directory / name)


def offer(instance: Instance, config: str, **more: Any) -> HttpResponse:
    body = {"config": config, "name": "new.toml", **more}
    return instance.admin("/v1/rollouts", "POST", body=body, timeout=DECIDED_SECONDS)


def act(instance: Instance, id_: int, how: str) -> None:
    response = instance.admin(f"/v1/rollouts/{id_}/{how}", "POST", body={}, timeout=30.0)
    assert response.status == 200, response.text


def rollouts(instance: Instance) -> dict[str, Any]:
    return dict(instance.admin("/v1/rollouts", timeout=8.0).json())


def hashes(three: Cluster) -> dict[str, str]:
    """Return each instance's config hash, once the first instance knows them all."""

    def known() -> dict[str, str]:
        own = {each.name: shown(each)[each.name] for each in three}
        return own if shown(three["a"]) == own else {}

    def shown(instance: Instance) -> dict[str, str]:
        return {each["name"]: each["config_hash"] for each in instance.cluster_view()["members"]}

    return until(known, lambda: f"the hashes of all\n{three.log()}")


def uses_config(instance: Instance, source: str) -> bool:
    return source in instance.admin("/v1/status", timeout=5.0).json()["config"]["source"]


def test_rollout_applies_everywhere_in_one_revision_and_rolls_back(three: Cluster, config: str) -> None:
    member = three.followers()[0]
    response = offer(member, config)
    assert response.status == 201, response.text
    rollout = response.json()
    assert {each["rollout"] for each in rollout["members"].values()} == {rollout["id"]}
    for instance in three:
        assert uses_config(instance, f"rollout {rollout['id']} (new.toml)")
        assert instance.routes(3) == {"new"}
        stored = instance.data_dir / "rollout.toml"
        assert "${PORT}" in stored.read_text()
        assert stat.S_IMODE(stored.stat().st_mode) == 0o600

    # No member reports the file on disk as active, and all report the changes.
    assert three["a"].admin("/v1/status").json()["config"]["local_file_differs"] is True
    for instance in three:
        [known, *_] = rollouts(instance)["rollouts"]
        assert "listener.secure added" in known["changed"], known
        changes = instance.admin("/v1/changes").json()["changes"]
        assert any("listener.secure added" in each["text"] for each in changes)

    # Only the instance-specific parts of the file may change.
    instance = three["b"]
    before = instance.path.read_text()
    instance.path.write_text(before + '\n[log]\nlevel = "debug"\n')
    assert instance.admin("/v1/config/reload", "POST").status == 200
    instance.path.write_text(before + '\n[upstream.more]\nbackends = ["127.0.0.1:1"]\n')
    refused = instance.admin("/v1/config/reload", "POST")
    assert refused.status == 409
    assert refused.json()["code"] == "rollout-active"
    instance.path.write_text(before)

    act(member, rollout["id"], "rollback")
    for instance in three:
        assert instance.routes(3) == {"old"}
        assert not (instance.data_dir / "rollout.toml").exists()


def upgrade(cluster: Cluster, instance: Instance) -> None:
    result = lb(instance, "upgrade", config=False)
    assert result.status == 0, result.err
    instance.wait_upgraded()
    cluster.wait_formed()


def test_upgrade_keeps_a_rollout_and_completes_a_failed_rollback(
    group: MakeGroup, backends: list[Backend]
) -> None:
    cluster = group(config_of(backends[:1]), names="ab", learners="b", token=TOKEN)
    for each in cluster:
        each.environ = {"PORT": str(each.port)}
    leader, instance = cluster.start()
    id_ = offer(instance, config_of(backends[1:]).replace("{port}", "${PORT}")).json()["id"]
    valid = instance.path.read_text()
    instance.path.write_text("an unfinished edit")

    upgrade(cluster, instance)
    assert rollouts(instance)["members"]["b"] == {"rollout": id_, "problem": ""}

    instance.end()  # A reachable member would prevent the rollback.
    instance.path.write_text(valid + '\n[route.broken]\nupstream = "missing"\n')
    act(leader, id_, "rollback")
    instance.start()
    until(lambda: "missing" in rollouts(instance)["members"]["b"]["problem"], "the failed rollback")
    assert uses_config(instance, f"rollout {id_}")
    instance.path.write_text(valid)

    upgrade(cluster, instance)
    until(lambda: uses_config(instance, "lb.toml"), "the local file")
    assert instance.routes(3) == {"old"}


def test_a_certificate_that_one_instance_lacks(three: Cluster, config: str) -> None:
    (three["c"].directory / "web.key").unlink()
    before = hashes(three)
    response = offer(three["a"], config)
    put(three["c"], GOOD, GOOD)
    assert response.status == 409
    assert response.json()["code"] == "rollout-aborted"
    assert "c: new.toml:7:" in response.json()["detail"]
    assert "web.key: no such file" in response.json()["detail"]
    assert hashes(three) == before
    assert three["a"].routes(3) == {"old"}


class PendingRollout(threading.Thread):
    """An operator who waits for the outcome of a rollout."""

    def __init__(self, instance: Instance, config: str) -> None:
        super().__init__()
        self.answer: HttpResponse | None = None
        self._instance = instance
        self._config = config
        self.start()

    def run(self) -> None:
        self.answer = offer(self._instance, self._config)

    def outcome(self) -> dict[str, Any]:
        self.join(DECIDED_SECONDS)
        assert self.answer is not None
        assert self.answer.status == 201, self.answer.text
        return dict(self.answer.json())


def awaited(instance: Instance) -> list[str]:
    """Return the members that have not voted yet."""
    shown = rollouts(instance)
    votes = shown["rollouts"][0]["votes"] if shown["voting"] else {}
    return [name for name, each in votes.items() if not each["vote"]]


def test_member_that_dies_before_voting_is_not_awaited(three: Cluster, config: str) -> None:
    asked, slow = three.followers()
    put(slow, GOOD, OTHER)  # A mismatched key pair is retried briefly, which delays the vote.
    operator = PendingRollout(asked, config)
    until(lambda: awaited(asked) == [slow.name], lambda: f"two votes\n{three.log()}")
    slow.end()
    operator.join(DECIDED_SECONDS)
    assert operator.answer is not None
    assert (
        f"{slow.name}: {three.leader().name} has received no message from this member for"
        in operator.answer.text
    )
    put(slow, GOOD, GOOD)
    slow.launch()
    three.wait_formed()


def test_the_leader_dies_while_others_vote(three: Cluster, config: str) -> None:
    """Its vote is in the log, so it counts. After a restart it applies the outcome."""
    leader, (asked, slow) = three.leader(), three.followers()
    put(slow, GOOD, OTHER)  # A mismatched key pair is retried briefly, which delays the vote.
    operator = PendingRollout(asked, config)

    until(lambda: awaited(asked) == [slow.name], lambda: f"two votes\n{three.log()}")
    leader.end()
    put(slow, GOOD, GOOD)
    rollout = operator.outcome()
    assert asked.routes(3) == slow.routes(3) == {"new"}
    leader.launch()
    three.wait_formed()
    until(lambda: uses_config(leader, f"rollout {rollout['id']}"), lambda: f"it\n{three.log()}")
    assert leader.routes(3) == {"new"}
    act(asked, rollout["id"], "rollback")


def test_the_leader_dies_before_it_is_confirmed(three: Cluster, config: str) -> None:
    """The new leader rolls back on all members."""
    leader, member = three.leader(), three.followers()[0]
    response = offer(member, config, confirm_timeout="2s")
    assert response.status == 201, response.text
    leader.end()
    others = [each for each in three if each is not leader]
    for instance in others:
        until(lambda: instance.routes(3) == {"old"}, lambda: f"the old one\n{three.log()}")  # noqa: B023
    leader.launch()
    three.wait_formed()
    # It may have died before applying the new config, so the old config alone proves nothing.
    why = "the rollout was not confirmed within 2 s"
    until(lambda: rollouts(leader)["rollouts"][0]["reason"] == why, lambda: f"it\n{three.log()}")
    until(lambda: leader.routes(3) == {"old"}, lambda: f"the old one\n{three.log()}")


def test_late_member_applies_the_rollout_or_keeps_its_last_good_config(three: Cluster, config: str) -> None:
    newcomer = three.followers()[0]
    asked = next(each for each in three if each is not newcomer)
    newcomer.end()
    (newcomer.directory / "web.key").unlink()
    rollout = offer(asked, config).json()
    assert newcomer.name not in rollout["votes"]
    newcomer.launch()

    def named() -> bool:
        member = rollouts(asked)["members"].get(newcomer.name, {})
        return "web.key" in member.get("problem", "")

    until(named, lambda: f"{newcomer.name} named\n{three.log()}", DECIDED_SECONDS)
    newcomer.ready()
    assert uses_config(newcomer, "lb.toml")
    put(newcomer, GOOD, GOOD)
    assert newcomer.admin("/v1/config/reload", "POST", timeout=30.0).status == 200
    assert uses_config(newcomer, f"rollout {rollout['id']}")
    assert rollouts(asked)["members"][newcomer.name]["problem"] == ""
    assert ask(int(newcomer.environ["PORT"])).text.strip() == "new"
    assert os.path.exists(newcomer.data_dir / "rollout.toml")
    act(asked, rollout["id"], "detach")
    assert newcomer.routes(3) == {"new"}, "a release alone changes nothing"
