"""Adding, removing and replacing members, and tokens and certificates across a cluster."""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trustme

from e2e.conftest import MakeGroup
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import TRUST_LOCAL_USERS, free_ports, until

Alone = Callable[..., Instance]

TOKENS = """
tokens = [
    { name = "eyes", token = "read-0123456789abcdef", role = "read" },
    { name = "hands", token = "write-0123456789abcdef", role = "write" },
    { name = "boss", token = "admin-0123456789abcdef", role = "admin" },
    {name = "app", token = "register-0123456789abcdef", role = "register", upstreams = "app", networks = []},
]
"""


@pytest.fixture
def three(group: MakeGroup, plain: str) -> Cluster:
    return group(plain).start()


def names(instance: Instance) -> set[str]:
    return {each["name"] for each in instance.cluster_view()["members"]}


def test_a_member_is_added_and_follows(three: Cluster, alone: Alone, plain: str) -> None:
    fourth = alone("d")
    [closed_port] = free_ports(1)
    fourth.configure(plain, {}, more=f'join = ["127.0.0.1:{closed_port}"]')
    fourth.start()
    assert fourth.cluster_view()["state"] == "forming"
    path = "/v1/cluster/members/d"
    added = three.followers()[0].admin(path, "PUT", body={"address": fourth.peer_address})
    assert added.status in (200, 201, 202), added.text
    until(lambda: fourth.cluster_view()["state"] == "ok", lambda: f"it has joined\n{fourth.log()}")
    assert names(three["a"]) == set("abcd")
    assert three["a"].voters() == set("abc")  # The cluster already has three voters.
    wrote = fourth.put("127.0.0.1:9", state="disabled")
    assert wrote.status == 201, wrote.text + fourth.log()
    three.wait_on_all(lambda each: "127.0.0.1:9" in each.backends(), "known")


def test_a_member_is_removed_and_knows_it(three: Cluster) -> None:
    gone = three.followers()[0]
    removed = three.leader().admin(f"/v1/cluster/members/{gone.name}", "DELETE")
    assert removed.status == 200, removed.text
    others = [each for each in three if each is not gone]
    until(lambda: all(gone.name not in names(each) for each in others), "it is out")
    until(lambda: gone.cluster_view()["state"] == "removed", lambda: f"it knows\n{gone.log()}")
    assert gone.admin("/readyz").status == 503
    assert gone.routes() == {"a", "b"}  # It still serves its clients.
    assert gone.put("127.0.0.1:9", state="disabled").status == 503
    assert others[0].put("127.0.0.1:9", state="disabled").status == 201
    warning = f"{gone.name}: the instance was removed from the cluster but is still running"
    until(
        lambda: any(warning in each for each in others[1].admin("/v1/status").json()["member_problems"]),
        "other members report that it is still serving",
    )
    # After a restart it stays removed and does not disrupt the cluster.
    term = others[0].status()["term"]
    gone.end()
    gone.launch()
    until(lambda: gone.cluster_view()["state"] == "removed", lambda: f"it still knows\n{gone.log()}")
    assert others[0].status()["term"] == term


def test_the_leader_is_removed(three: Cluster) -> None:
    leader = three.leader()
    left = three.followers()
    removed = left[0].admin(f"/v1/cluster/members/{leader.name}", "DELETE")
    assert removed.status == 200, removed.text
    until(lambda: left[0].put("127.0.0.1:9", state="disabled").status in (200, 201), "goes on")
    until(lambda: all(leader.name not in names(each) for each in left), "it is out")


def test_leader_removes_itself(three: Cluster) -> None:
    leader = three.leader()
    removed = leader.admin(f"/v1/cluster/members/{leader.name}", "DELETE")
    assert removed.status == 200, removed.text + leader.log()
    until(lambda: leader.cluster_view()["state"] == "removed", lambda: f"it knows\n{leader.log()}")


def test_a_member_is_replaced(three: Cluster, plain: str) -> None:
    """The member is removed while down, wiped, and restarted under the same name."""
    old = three.followers()[0]
    other = three.leader()
    old.end()
    removed = other.admin(f"/v1/cluster/members/{old.name}", "DELETE")
    assert removed.status == 200, removed.text
    old.wipe()
    old.launch()
    until(lambda: old.name in other.voters(), lambda: f"it votes again\n{three.log()}", 30.0)
    assert old.put("127.0.0.1:9", state="disabled").status == 201


# --- Tokens -------------------------------------------------------------------------------------


def test_cloned_member_cannot_declare_its_peers_lost(three: Cluster, alone: Alone, plain: str) -> None:
    """A rejection proves that the peers are alive. Otherwise a clone would split the cluster."""
    member = three.followers()[0]
    copy = alone(member.name)
    member.stop()
    shutil.copytree(member.data_dir, copy.data_dir)
    three.restore_all()
    copy.configure(plain, three.members)
    copy.start()
    until(lambda: "is a copy" in copy.cluster_view()["detail"], lambda: f"it knows\n{copy.log()}")
    others = sorted(copy.voters() - {member.name})  # The peers that it knew when it was cloned.
    response = copy.admin("/v1/cluster/recover", "POST", body={"lost": others})
    assert response.status == 409, response.text
    assert "not lost" in response.text


def test_roles_hold_on_every_instance(group: MakeGroup, plain: str) -> None:
    three = group(plain)
    for each in three:
        text = each.path.read_text()
        each.path.write_text(text.replace(TRUST_LOCAL_USERS, TOKENS))
        each.launch()
    assert three["a"].path.read_text().count("token = ") == 4
    boss = bearer("admin-0123456789abcdef")
    three.wait_on_all(lambda each: each.admin("/readyz", fields=boss).status == 200, "ready")

    def voters() -> bool:
        view = three["a"].admin("/v1/cluster", fields=boss).json()
        return len([each for each in view["members"] if each["role"] == "voter"]) == 3

    until(voters, lambda: f"three vote\n{three.log()}", 30.0)
    path = "/v1/upstreams/app/backends/10.9.6.1:80"
    for each in three:
        for token, read, write, lead in [
            ("", 401, 401, 401),
            ("nobody-0123456789abcdef", 401, 401, 401),
            ("read-0123456789abcdef", 200, 403, 403),
            ("register-0123456789abcdef", 403, 403, 403),
            ("write-0123456789abcdef", 200, 200, 403),
        ]:
            fields = bearer(token) if token else {}
            body = {"state": "disabled"}
            assert each.admin("/v1/upstreams/app", fields=fields).status == read, token
            wrote = each.admin(path, "PUT", body=body, fields=fields)
            assert wrote.status in (write, write + 1), (token, wrote.text)
            handed = each.admin("/v1/cluster/transfer-leader", "POST", body={}, fields=fields)
            assert handed.status == lead, (token, handed.text)
    leased = three["b"].admin(
        "/v1/upstreams/app/backends/10.9.6.2:80",
        "PUT",
        body={"ttl": "15s"},
        fields=bearer("register-0123456789abcdef"),
    )
    assert leased.status == 201, leased.text
    # Every member reports the author of the write, and none exposes a token.
    for each in three:
        shown = each.admin("/v1/upstreams/app", fields=boss)
        [mine] = [b for b in shown.json()["backends"] if b["address"] == "10.9.6.1:80"]
        assert mine["changed"]["by"]["token"] == "hands"
        everything = shown.text + each.log() + each.admin("/v1/config", fields=boss).text
        assert "0123456789abcdef" not in everything


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


# --- Certificates -------------------------------------------------------------------------------


class CertificateFiles:
    """A CA and the certificates that it has signed, as files."""

    def __init__(self, workdir: Path) -> None:
        workdir.mkdir()
        self._directory = workdir
        self._authority = trustme.CA()
        self.authority = workdir / "ca.pem"
        self._authority.cert_pem.write_to_path(self.authority)

    def of(self, name: str) -> str:
        """Return the [cluster] line for a member with this name."""
        cert, key = self._directory / f"{name}.pem", self._directory / f"{name}.key"
        made = self._authority.issue_cert(name, common_name=name)
        made.private_key_pem.write_to_path(key)
        key.chmod(0o600)
        for blob in made.cert_chain_pems:
            blob.write_to_path(cert, append=True)
        return f'tls = {{ cert = "{cert}", key = "{key}", ca = "{self.authority}" }}'


@pytest.fixture
def certificate_files(tmp_path: Path) -> CertificateFiles:
    return CertificateFiles(tmp_path / "papers")


def test_members_authenticate_each_other_with_certificates(
    group: MakeGroup, alone: Alone, certificate_files: CertificateFiles, plain: str, tmp_path: Path
) -> None:
    three = group(plain, secret="")
    for each in three:
        each.configure(plain, three.members, secret="", more=certificate_files.of(each.name))
    three.start()
    assert three["b"].put("127.0.0.1:9", state="disabled").status == 201
    three.wait_on_all(lambda each: "127.0.0.1:9" in each.backends(), "known")
    join = f'join = ["{three["a"].peer_address}"]\n'
    # A certificate from another CA, one for another name, and none at all.
    strangers = CertificateFiles(tmp_path / "strangers")
    for name, more in [
        ("x", strangers.of("x")),
        ("y", certificate_files.of("z")),
        ("w", 'secret = "a-secret-of-the-tests-0123456789"'),
    ]:
        other = alone(name)
        other.configure(plain, {}, secret="", more=join + more)
        other.launch()
        until(partial(speaks_of_tls, other), f"why {name} is refused")
        assert other.routes() == {"a", "b"}
        assert three["a"].voters() == set("abc")
        other.end()


def speaks_of_tls(instance: Instance) -> bool:
    log = instance.log().lower()
    return "certificate" in log or "tls" in log
