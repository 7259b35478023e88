"""The requests, output and files of `lb cluster`."""

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from cryptography.x509.verification import PolicyBuilder, Store

from harness.fake_admin import FakeAdmin, fake_admin
from lb.admin import api_types as api
from lb.cli.cluster.cluster_backup import diff_backup
from lb.cli.cluster.cluster_status import describe_cluster
from lb.cli.observe.status_view import format_cluster_summary
from lb.cli.root import lb
from lb.registry.deploys import DeployStage
from lb.registry.serialize import to_dict
from lb.storage.data_format import DATA_FORMAT
from registry.harness import A, B, apply_accepted, with_backends
from registry.test_deploys import advance, start


@pytest.fixture
def fake() -> Iterator[FakeAdmin]:
    with fake_admin() as opened:
        yield opened


def run(fake: FakeAdmin | None, *words: str) -> Result:
    env = {"LB_ADMIN": fake.address} if fake else {}
    return CliRunner().invoke(lb, list(words), env=env, prog_name="lb")


def member(name: str, role: str = "voter", **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "address": f"10.0.0.{ord(name) - 96}:9901",
        "role": role,
        "match": 17,
        "lag": 0,
        "last_contact_ms": 12,
        "version": "0.1.0",
        "uptime_s": 7.2,
        "config_hash": "4f1c0a9be2",
        "live": True,
        "alarms": {},
        "zone": "",
        "listed": True,
        **more,
    }


def group(state: str = "ok", **more: Any) -> api.Cluster:
    status = {
        "id": "7f00aa11",
        "role": "follower",
        "leader": "a",
        "term": 3,
        "revision": 17,
        "commit": 40,
        "applied": 40,
        "quorum": state == "ok",
        "state": state,
        "waiting_for": [],
        "members": [member(name) for name in "abc"],
        "detail": "",
        "age_s": 0.0,
        "failure_tolerance": 1,
        "store": "",
        "downgrade_window_s": 0,
        "diagnosed": False,
        "placement_warnings": [],
        "non_members": {},
    }
    return cast("api.Cluster", status | more)


# --- Status ---


def test_status_does_not_say_ok_if_it_fails(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/cluster", group(detail="b does not respond"))

    result = run(fake, "cluster", "status")

    assert (result.exit_code, result.stdout.split()[2]) == (1, "degraded")


@pytest.mark.parametrize(
    ("learner", "expected"),
    [
        ({}, (0, "ok")),
        ({"live": False, "last_contact_ms": 90_000}, (1, "degraded")),
        ({"live": False, "last_contact_ms": 90_000, "stopped": True}, (1, "degraded")),
    ],
)
def test_status_still_fails_after_an_absent_voter_has_become_a_learner(
    fake: FakeAdmin, learner: dict[str, Any], expected: tuple[int, str]
) -> None:
    fake.respond("GET /v1/cluster", group(members=[*map(member, "abc"), member("d", "learner", **learner)]))

    result = run(fake, "cluster", "status")

    assert (result.exit_code, result.stdout.split()[2]) == expected


def test_status_shows_zones_and_a_warning_does_not_fail_it(fake: FakeAdmin) -> None:
    members = [member("a", zone="east"), member("b", zone="east"), member("c")]
    fake.respond("GET /v1/cluster", group(members=members, placement_warnings=["the loss of zone east"]))

    result = run(fake, "cluster", "status")

    lines = result.stdout.splitlines()
    assert (result.exit_code, lines[2]) == (0, "  warning: the loss of zone east")
    assert [line.split()[-1] for line in lines[3:]] == ["ZONE", "east", "east", "-"]


@pytest.mark.parametrize(("match", "silence"), [(17, "1m 40s"), (None, "at least 1m 40s")])
def test_status_says_if_a_member_may_have_been_silent_for_longer(
    fake: FakeAdmin, match: int | None, silence: str
) -> None:
    dead = member("c", match=match, lag=None, last_contact_ms=100_102, live=False)
    fake.respond("GET /v1/cluster", group(members=[member("a"), member("b"), dead]))

    output = run(fake, "cluster", "status").stdout

    assert f"c has not responded for {silence}\n" in output
    assert f"{match or '-'} - {silence} ago" in " ".join(output.splitlines()[-1].split())


def test_summary_of_a_cluster_with_a_problem_says_degraded() -> None:
    assert format_cluster_summary(group(detail="b: unresponsive")).startswith("follower (degraded)")


def test_status_prints_a_summary_line_and_a_table(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/cluster", group())

    result = run(fake, "cluster", "status")

    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert lines[0] == "cluster 7f00aa11  ok  leader a, term 3, revision 17"
    assert lines[1] == "  3 voters: the cluster can tolerate 1 failure"
    assert lines[2].split()[:3] == ["NAME", "ROLE", "ADDRESS"]
    assert lines[3].split() == [
        *("a", "leader", "10.0.0.1:9901", "17", "0", "12", "ms", "ago", "7s", "0.1.0", "4f1c0a9b")
    ]
    assert lines[4].split()[1] == "voter"
    assert json.loads(run(fake, "cluster", "status", "-o", "json").stdout)["id"] == "7f00aa11"


@pytest.mark.parametrize(
    ("plain", "message"),
    [
        (group(members=[member("a")]), "one voter: the registry is available only while"),
        (group(failure_tolerance=0), "3 voters: the cluster can tolerate 0 failures"),
        (group(members=[member("a"), member("b")]), "cannot tolerate a failure"),
        (group(members=[member("a"), member("d", "learner", lag=120)]), "d is 120 entries behind"),
        (group(members=[member("a"), member("b", last_contact_ms=12_000)]), "b has not responded for 12s"),
        (group(members=[member("a"), member("b", lag=1000)]), "b is 1000 entries behind"),
        (group(downgrade_window_s=2400), "the last upgrade can be rolled back for another 40m"),
        (
            group(members=[member("a"), member("b", config_hash="ffffffff")]),
            "warning: the members' configs differ",
        ),
        (
            group("forming", id="", leader="", waiting_for=["b", "c"], members=[], revision=0),
            "not in a cluster yet: waiting for b, c; until then, this instance uses the backends",
        ),
        (group("forming", leader="", waiting_for=["b"]), "this instance uses the last known backends"),
        (
            group("no-quorum", leader="", age_s=75.0),
            "still routed with the last known backends, last confirmed 1m 15s ago (revision 17)",
        ),
        (group("no-quorum", members=[member("a"), member("b", live=False)]), "not responding: b"),
        (group("no-quorum"), "lb cluster recover --lost"),
        (group("forming", detail="the name b is taken", members=[]), "the name b is taken"),
        (group("removed"), "delete raft/ in its data_dir"),
        (
            group("damaged", detail="raft/wal-7.log, at offset 4096: no such frame"),
            "write-ahead log is damaged: raft/wal-7.log, at offset 4096",
        ),
        (group("halted", detail="an unknown command"), "an unknown command"),
        (group("of-tomorrow"), "of-tomorrow: this version of the CLI does not recognise that state"),
    ],
)
def test_each_state_has_a_description(plain: api.Cluster, message: str) -> None:
    assert message in "\n".join(describe_cluster(plain))


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ("ok", "the registry is stored in etcd://10.0.0.9"),
        ("forming", "not registered in etcd://10.0.0.9 yet"),
        ("no-quorum", "etcd://10.0.0.9 is unavailable"),
    ],
)
def test_cluster_in_an_external_store_has_its_own_descriptions(state: str, message: str) -> None:
    members = [member(name, "learner", match=None, lag=None) for name in "ab"]
    plain = group(state, quorum=state == "ok", members=members, store="etcd://10.0.0.9")
    text = "\n".join(describe_cluster(plain))
    assert text.startswith(message)
    assert "vote" not in text


@pytest.mark.parametrize("detail", ["", "the name b is taken"])
def test_bootstrap_is_not_suggested_unless_the_controller_does_so(detail: str) -> None:
    output = "\n".join(describe_cluster(group("forming", detail=detail)))

    assert "lb cluster bootstrap" not in output


@pytest.mark.parametrize("state", ["forming", "no-quorum", "removed", "damaged", "halted"])
def test_unhealthy_cluster_is_exit_status_1(fake: FakeAdmin, state: str) -> None:
    fake.respond("GET /v1/cluster", group(state))

    result = run(fake, "cluster", "status")

    assert result.exit_code == 1
    assert f"  {state}  " in result.stdout


@pytest.mark.parametrize(("detail", "diagnosed"), [("b rejects us", True), ("no leader: b is silent", False)])
def test_recovery_is_suggested_only_if_the_cause_is_unknown(detail: str, diagnosed: bool) -> None:
    output = "\n".join(describe_cluster(group("no-quorum", detail=detail, diagnosed=diagnosed)))

    assert ("lb cluster recover" in output) is not diagnosed


def test_copied_data_directory_is_exit_status_1(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/cluster", group(detail="a second process that claims to be b is refused"))

    result = run(fake, "cluster", "status")

    assert result.exit_code == 1
    assert "a second process that claims to be b is refused" in result.stdout


def test_a_status_names_leader_term_and_revision() -> None:
    assert format_cluster_summary(group()) == "follower (ok), leader a, term 3, revision 17"
    assert format_cluster_summary(group(standalone=True)) == "none (single instance), revision 17"
    assert format_cluster_summary(group("no-quorum", leader="")).startswith(
        "follower (no-quorum), leader none"
    )


# --- Membership ---


def test_members_are_added_removed_and_made_leader(fake: FakeAdmin) -> None:
    fake.respond("PUT /v1/cluster/members/d", {"revision": 18, "state": "joining"})
    fake.respond("DELETE /v1/cluster/members/c", {"revision": 19})
    fake.respond("POST /v1/cluster/transfer-leader", {"leader": "b"})

    added = run(fake, "cluster", "add", "d", "10.0.0.4:9901", "--note", "more")
    assert added.exit_code == 0
    assert "invited d at 10.0.0.4:9901" in added.stderr
    assert fake.last("PUT").plain == {"address": "10.0.0.4:9901"}
    assert fake.last("PUT").query == {"note": "more"}

    removed = run(fake, "cluster", "remove", "c", "--force")
    assert removed.exit_code == 0
    assert "delete raft/" in removed.stderr
    assert fake.last("DELETE").query == {"force": "true"}

    fake.respond("POST /v1/cluster/bump-revision", {"revision": 1_000_017})
    assert "to revision 1000017" in run(fake, "cluster", "bump-revision").stderr
    moved = run(fake, "cluster", "transfer-leader", "b")
    assert moved.stderr == "b is now the leader\n"
    assert fake.last("POST").plain == {"to": "b"}
    assert json.loads(run(fake, "cluster", "transfer-leader", "-o", "json").stdout) == {"leader": "b"}
    assert fake.last("POST").plain == {}


@pytest.mark.parametrize("ok", [True, False])
def test_ok_to_stop_is_an_exit_status(fake: FakeAdmin, ok: bool) -> None:
    fake.respond("GET /v1/cluster/ok-to-stop", {"ok": ok, "reason": "so it is"})

    result = run(fake, "cluster", "ok-to-stop")

    assert result.exit_code == (0 if ok else 1)
    assert "so it is" in result.stderr
    assert result.stdout == ""
    assert ("do not stop this instance" in result.stderr) != ok


def test_bootstrap_and_recover_explain_and_ask_for_confirmation(fake: FakeAdmin) -> None:
    fake.respond("GET /v1/cluster", group("forming", waiting_for=["b", "c"]))
    fake.respond("POST /v1/cluster/bootstrap", {"id": "1"})
    fake.respond("POST /v1/cluster/recover", {"id": "2"})

    for words in (["bootstrap"], ["recover", "--lost", "b,c"]):
        unasked = run(fake, "cluster", *words)
        assert unasked.exit_code == 2
        assert "b and c" in unasked.stderr
        assert "add --yes" in unasked.stderr
        assert not [each for each in fake.asked if each.method == "POST"]

    assert run(fake, "cluster", "bootstrap", "--yes").exit_code == 0
    assert fake.last("POST").path == "/v1/cluster/bootstrap"
    assert run(fake, "cluster", "recover", "--lost", "b, c", "-y").exit_code == 0
    assert fake.last("POST").plain == {"lost": ["b", "c"]}
    assert run(fake, "cluster", "recover").exit_code == 2


# --- Backends across the cluster ---


def test_backends_are_shown_as_each_member_sees_them(fake: FakeAdmin) -> None:
    backends = [
        {"name": "", "address": "x:1", "weight": 1, "state": "active", "changed": None},
        {"name": "two", "address": "x:2", "weight": 3, "state": "draining", "changed": None},
    ]
    backends = [each | {"usable": True, "reason": "", "endpoints": []} for each in backends]
    members = {
        "a": {"revision": 17, "backends": {"x:1": {"health": "healthy", "usable": True, "in_flight": 2}}},
        "b": {"revision": 16, "backends": {"two": {"health": "unhealthy", "usable": True, "in_flight": 0}}},
        "c": {"error": "it does not answer"},
    }
    plain = {"revision": 17, "panic": False, "backends": backends, "leaving": []}
    fake.respond("GET /v1/upstreams/app", {**plain, "members": members})

    result = run(fake, "backend", "list", "app", "--per-instance", "--consistent")

    assert fake.last("GET").query == {"view": "cluster", "consistent": "true"}
    assert [line.split() for line in result.stdout.splitlines()] == [
        ["BACKEND", "WEIGHT", "STATE", "a", "b", "c"],
        ["x:1", "1", "active", "healthy,", "2", "in", "flight", "-", "-"],
        ["two", "3", "draining", "-", "unhealthy", "-"],
    ]
    assert result.stderr.splitlines() == [
        "b is still at revision 16; this listing is from revision 17",
        "c: it does not answer",
    ]


def test_a_write_may_wait_for_all_and_be_a_lease(fake: FakeAdmin) -> None:
    fake.respond("PUT /v1/upstreams/app/backends/x:1", {"revision": 18, "routed": True}, status=201)
    fake.respond("GET /v1/confirmation", {"revision": 18, "behind": ["b"], "unreachable": ["c"]})

    added = run(fake, "backend", "add", "app", "x:1", "--ttl", "15s", "--wait", "0s")

    assert added.exit_code == 11
    assert fake.last("GET").query == {"revision": "18", "wait": "0ms"}
    assert fake.last("PUT").plain == {"ttl": "15000ms"}
    assert added.stderr.startswith("added x:1 (revision 18)\n")
    assert "not confirmed by c (out of contact), b (has not applied it)" in added.stderr
    assert run(fake, "backend", "drain", "app", "x:1", "--wait", "some").exit_code == 2


# --- Backups ----------------------------------------------------------------------------------


def backup_of(**upstreams: dict[str, dict[str, Any]]) -> dict[str, Any]:
    return {
        "format": DATA_FORMAT,
        "id": "7f00aa11",
        "revision": 17,
        "upstreams": {
            name: {"revision": 3, "backends": list(backends.values())} for name, backends in upstreams.items()
        },
    }


def entry(address: str, **more: Any) -> dict[str, Any]:
    changed = {"by": {}, "revision": 3, "at": 1.0}
    return {"address": address, "weight": 1, "state": "active", "changed": changed, **more}


def test_backup_is_written_completely_and_readable_only_by_its_owner(fake: FakeAdmin, tmp_path: Path) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of(app={"x:1": entry("x:1"), "x:2": entry("x:2")}))
    fake.refuses("GET /v1/certificates/backup", 403, "forbidden", "it needs the local admin socket")

    result = run(fake, "backup", "here.json")

    assert result.exit_code == 0
    assert "1 upstream with 2 backends, revision 17" in result.stderr
    written = tmp_path / "here.json"
    assert json.loads(written.read_text())["revision"] == 17
    assert stat.S_IMODE(written.stat().st_mode) == 0o600
    assert [each.name for each in tmp_path.iterdir()] == ["here.json"]
    assert json.loads(run(fake, "backup", "-").stdout)["revision"] == 17
    reported = json.loads(run(fake, "backup", "here.json", "-o", "json").stdout)
    assert reported == {"file": "here.json", "cluster": "7f00aa11", "revision": 17, "certificates": None}
    assert "this backup does not include certificates" in result.stderr
    nowhere = run(fake, "backup", "no/such/folder.json")
    assert nowhere.exit_code == 1
    assert "cannot write" in nowhere.stderr


def test_backup_does_not_replace_a_pipe_or_the_link_to_standard_output(
    fake: FakeAdmin, tmp_path: Path
) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of())
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "stdout").symlink_to("/proc/self/fd/1")

    for name in ("pipe", "stdout"):
        result = run(fake, "backup", name)
        assert result.exit_code == 2
        assert "`lb backup -`" in result.stderr

    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "stdout").is_symlink()


def test_a_restore_shows_the_defaults_that_a_backup_omits(fake: FakeAdmin, tmp_path: Path) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of(app={"x:1": {"address": "x:1"}}))
    other = backup_of(app={"x:1": entry("x:1", weight=3, state="draining", backup=True)})
    tmp_path.joinpath("there.json").write_text(json.dumps(other))

    dry = run(fake, "restore", "there.json", "--dry-run")

    assert dry.stdout == "~ app: x:1: backup false -> true, state active -> draining, weight 1 -> 3\n"


def test_a_restore_says_what_changes_and_asks_first(fake: FakeAdmin, tmp_path: Path) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of(app={"x:1": entry("x:1"), "x:2": entry("x:2")}))
    fake.respond("POST /v1/cluster/restore", {"revision": 18})
    other = backup_of(app={"x:1": entry("x:1", weight=3), "x:3": entry("x:3")})
    tmp_path.joinpath("there.json").write_text(json.dumps(other))

    dry = run(fake, "restore", "there.json", "--dry-run")
    unasked = run(fake, "restore", "there.json")
    done = run(fake, "restore", "there.json", "--yes", "--note", "back")

    assert dry.exit_code == 0
    assert dry.stdout.splitlines() == ["~ app: x:1: weight 1 -> 3", "- app: x:2", "+ app: x:3"]
    assert "dry run" in dry.stderr
    assert unasked.exit_code == 2
    assert done.exit_code == 0
    assert "restored (revision 18)" in done.stderr
    assert fake.last("POST").plain == other
    assert fake.last("POST").query == {"note": "back"}
    assert ["dry_run" in each.query for each in fake.asked if each.method == "POST"] == [True, False]
    assert "warning: app will use x:1, x:3, and no longer x:2" in done.stderr


def test_a_restore_warns_about_a_drain_that_it_ends(fake: FakeAdmin, tmp_path: Path) -> None:
    drained = backup_of(app={"x:1": entry("x:1", state="draining", weight=3), "x:2": entry("x:2")})
    fake.respond("GET /v1/cluster/backup", drained)
    fake.respond("POST /v1/cluster/restore", {"revision": 18})
    plain = {key: value for key, value in entry("x:1").items() if key not in ("state", "weight")}
    tmp_path.joinpath("old.json").write_text(json.dumps(backup_of(app={"x:1": plain, "x:2": entry("x:2")})))

    result = run(fake, "restore", "old.json", "--dry-run")

    assert result.stdout == "~ app: x:1: state draining -> active, weight 3 -> 1\n"
    assert "warning: app will use x:1 again, which is out of service now" in result.stderr


def test_a_restore_names_the_new_version_of_a_deploy_that_it_aborts(fake: FakeAdmin, tmp_path: Path) -> None:
    running = advance(apply_accepted(with_backends(A), start(B)), DeployStage.SHIFTING)
    finished = advance(running, DeployStage.DRAINING, DeployStage.SUCCEEDED)
    saved = json.dumps({"format": DATA_FORMAT, **to_dict(running)})
    tmp_path.joinpath("old.json").write_text(saved)
    fake.respond("GET /v1/cluster/backup", to_dict(finished))
    fake.respond("POST /v1/cluster/restore", {"revision": 18})

    result = run(fake, "restore", "old.json", "--yes")

    assert f"- app: {B}" in result.stdout.splitlines()
    assert f"warning: app will use {A}, and no longer {B}" in result.stderr
    assert fake.last("POST").plain == json.loads(saved)


def test_differences_name_whole_upstreams() -> None:
    now, then = backup_of(app={}, old={"x:1": entry("x:1")}), backup_of(app={}, new={"x:9": entry("x:9")})

    assert list(diff_backup(now, then)) == [
        "+ new: a new upstream",
        "+ new: x:9",
        "- old: the whole upstream",
    ]


def test_differences_include_changes_outside_upstreams() -> None:
    changed = {"by": {}, "revision": 1, "at": 1.0}

    def split(**shares: float) -> dict[str, Any]:
        return {"shares": [*shares.items()], "changed": changed}

    now = {**backup_of(app={}), "splits": {"r": split(old=1.0), "same": split(old=1.0)}}
    then = {
        **backup_of(app={}),
        "id": "another",
        "splits": {"r": split(old=0.0, new=1.0), "same": split(old=1.0)},
        "blocks": {
            "203.0.113.7": {"until": 4e9, "changed": changed},
            "203.0.113.8": {"until": 2.0, "changed": changed},
        },
        "rollouts": [{"id": 9, "name": "release 3", "state": "active"}],
    }

    assert list(diff_backup(now, then)) == [
        "- traffic split of route r set to 100% to old",
        "+ traffic split of route r set to 0% to old, 100% to new",
        "+ client 203.0.113.7 is blocked until 2096-10-02T07:06:40Z",
        "+ rollout 9 (release 3): active",
        "~ the revision is bumped, so that revisions issued since the backup are not reused",
    ]


@pytest.mark.parametrize("edit", [{"splits": {"r": {}}}, {"revision": 18.0}, {"id": "\ud800"}], ids=ascii)
def test_backup_with_a_malformed_value_is_not_sent(
    fake: FakeAdmin, tmp_path: Path, edit: dict[str, Any]
) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of(app={}))
    tmp_path.joinpath("there.json").write_text(json.dumps(backup_of(app={}) | edit))

    result = run(fake, "restore", "there.json", "--yes")

    assert result.exit_code == 2
    assert "there.json is not a valid backup" in result.stderr
    assert [each.method for each in fake.asked] == ["GET"]


@pytest.mark.parametrize(
    ("backend", "problem"), [(entry("10.0.0.1"), "has no port"), (entry("x:1", weight=10**9), "weight")]
)
def test_dry_run_rejects_a_backend_that_the_restore_would_reject(
    fake: FakeAdmin, tmp_path: Path, backend: dict[str, Any], problem: str
) -> None:
    fake.respond("GET /v1/cluster/backup", backup_of(app={}))
    tmp_path.joinpath("there.json").write_text(json.dumps(backup_of(app={"edited": backend})))

    result = run(fake, "restore", "there.json", "--dry-run")

    assert result.exit_code == 2
    assert problem in result.stderr


@pytest.mark.parametrize("text", ["nonsense", "[]", '{"upstreams": 1}'])
def test_invalid_backup_is_not_sent(fake: FakeAdmin, tmp_path: Path, text: str) -> None:
    tmp_path.joinpath("there.json").write_text(text)

    result = run(fake, "restore", "there.json", "--yes")

    assert result.exit_code == 2
    assert "is not a valid backup" in result.stderr
    assert fake.asked == []


# --- Certificates -----------------------------------------------------------------------------


def test_certificates_share_one_ca_and_carry_the_member_name(tmp_path: Path) -> None:
    first = run(None, "cluster", "cert", "a", "--ca-dir", "ca")
    second = run(None, "cluster", "cert", "b", "--ca-dir", "ca", "-o", "json")

    assert first.exit_code == 0
    assert first.stdout == ('[cluster]\ntls = { cert = "a.pem", key = "a.key", ca = "cluster-ca.pem" }\n')
    assert "created the cluster CA" in first.stderr
    assert json.loads(second.stdout)["new_ca"] is False
    ca = x509.load_pem_x509_certificate((tmp_path / "ca/cluster-ca.pem").read_bytes())
    for name in "ab":
        made = x509.load_pem_x509_certificate((tmp_path / f"ca/{name}.pem").read_bytes())
        builder = PolicyBuilder().store(Store([ca]))
        builder.build_server_verifier(x509.DNSName(name)).verify(made, [])
        builder.build_client_verifier().verify(made, [])
    for path in (tmp_path / "ca").iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == (0o600 if path.suffix == ".key" else 0o644)
    assert stat.S_IMODE((tmp_path / "ca").stat().st_mode) == 0o700


def test_certificate_is_replaced_only_on_request(tmp_path: Path) -> None:
    run(None, "cluster", "cert", "a", "--ca-dir", "ca")
    before = (tmp_path / "ca/a.pem").read_bytes()

    again = run(None, "cluster", "cert", "a", "--ca-dir", "ca")
    assert again.exit_code == 1
    assert "--renew" in again.stderr
    assert (tmp_path / "ca/a.pem").read_bytes() == before
    assert run(None, "cluster", "cert", "a", "--ca-dir", "ca", "--renew").exit_code == 0
    assert (tmp_path / "ca/a.pem").read_bytes() != before


@pytest.mark.parametrize("name", ["a b", "", "cluster-ca", "../a", "a" * 64])
def test_invalid_member_name_gets_no_certificate(name: str, tmp_path: Path) -> None:
    result = run(None, "cluster", "cert", name, "--ca-dir", "ca")

    assert result.exit_code == 2
    assert not (tmp_path / "ca").exists()


def test_incomplete_ca_is_not_regenerated(tmp_path: Path) -> None:
    run(None, "cluster", "cert", "a", "--ca-dir", "ca")
    (tmp_path / "ca/cluster-ca.key").unlink()

    result = run(None, "cluster", "cert", "b", "--ca-dir", "ca")

    assert result.exit_code == 1
    assert "cluster-ca.key is missing" in result.stderr


def test_the_preview_of_a_restore_does_not_list_the_source_of_each_backend() -> None:
    def backup(**fields: str) -> dict[str, Any]:
        backends = [{"address": address, **fields} for address in ("a:1", "b:1")]
        return {"id": "one", "revision": 1, "upstreams": {"app": {"backends": backends}}}

    assert list(diff_backup(backup(source="file"), backup())) == [
        "~ app: the record of which backends come from the config file or from a deploy"
    ]
