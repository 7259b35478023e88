"""Cluster operations of the admin API: status, membership and disaster recovery."""

import json
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import pytest
from prometheus_client.parser import text_string_to_metric_families

from cli.harness import run
from harness.admin_api import APP, FIRST, AdminHarness, admin_harness_in
from lb.admin.endpoints import cluster as admin_group
from lb.admin.framework.middleware import BODY_BYTES_MAX
from lb.cluster.log.registry_store import NoQuorum, RefusedError, UnknownOutcome
from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.cluster.operations.operations import _describe_unavailable_members
from lb.registry.commands import Restore

pytestmark = pytest.mark.core

# --- Status -----------------------------------------------------------------------------------


def test_cluster_status_has_the_expected_fields(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.add_fake_member("b")

    plain = admin_api.get("/v1/cluster").plain

    assert {"id", "role", "leader", "term", "revision", "commit", "applied"} <= set(plain)
    assert (plain["name"], plain["role"], plain["leader"]) == ("a", "leader", "a")
    assert (plain["term"], plain["revision"], plain["quorum"]) == (3, 2, True)
    member = plain["members"][1]
    assert member == {
        "name": "b",
        "address": "127.0.0.1:9902",
        "role": "voter",
        "id": 2,
        "match": 5,
        "lag": 2,
        "last_contact_ms": 40,
        "version": "",
        "uptime_s": None,
        "config_hash": "",
        "live": True,
        "stopped": False,
        "alarms": {},
        "zone": "",
        "listed": None,
    }


def test_one_member_reports_the_problems_of_the_others(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    for name, alarms in (("b", {"disk-full": "no room on its disk"}), ("c", {})):
        cluster.add_fake_member(name)
        cluster.members[-1] = replace(cluster.members[-1], alarms=alarms)
    cluster.members[0] = replace(cluster.members[0], alarms={"log-dropped": "its own"})
    reported = {"b": {"disk-full": {"b": "no room on its disk"}}}
    cluster.more = {"non_members": {"d": "it was removed"}, "alarm_subjects": reported}

    shown = run("status", admin_api=admin_api).stdout
    cluster_output = run("cluster", "status", admin_api=admin_api).stdout

    assert "alarm      disk-full (critical): b\n  b: no room on its disk\n" in shown
    assert shown.count("  d: it was removed\n") == 1
    assert "its own" not in shown, "it stands among the alarms of this instance"
    assert "can tolerate 1 failure, but the disk is full on b\n" in cluster_output
    for line in ("a: its own", "b: no room on its disk", "d: it was removed"):
        assert f"  {line}\n" in cluster_output


def test_forming_cluster_lists_the_members_it_waits_for(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    cluster.members.clear()
    cluster.more = {"waiting_for": ("b", "c"), "detail": "b and c have not answered", "age_s": 4.5}

    plain = admin_api.get("/v1/cluster").plain
    status = admin_api.get("/v1/status").plain["cluster"]

    assert (plain["members"], plain["waiting_for"]) == ([], ["b", "c"])
    for shown in (plain, status):
        assert (shown["age_s"], shown["detail"]) == (4.5, "b and c have not answered")
    assert status["waiting_for"] == ["b", "c"]


def test_status_reports_the_cluster_and_the_config_source(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.leader, admin_api.instance.cluster.quorum = "", False

    plain = admin_api.get("/v1/status").plain

    assert plain["config"]["source"] == str(admin_api.instance.path)
    cluster = plain["cluster"]
    assert (cluster["role"], cluster["leader"], cluster["quorum"]) == ("follower", "", False)
    assert (cluster["state"], cluster["term"], cluster["revision"]) == ("no-quorum", 3, 2)


@pytest.mark.parametrize("path", ["/v1/status", "/v1/cluster", APP, "/v1/upstreams/nope"])
def test_every_response_has_revision_and_term(admin_api: AdminHarness, path: str) -> None:
    response = admin_api.get(path)

    assert (response.headers["X-Revision"], response.headers["X-Cluster-Term"]) == ("2", "3")


def test_metrics_cover_the_cluster(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.add_fake_member("b")
    admin_api.instance.cluster.more = {"leader_changes": 4, "sync_times": (0.0, 0.0, 0.002), "age_s": 1.5}

    text = admin_api.get("/metrics").body.decode()

    samples = {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert samples["lb_cluster_role", "leader"] == 1
    assert samples["lb_cluster_role", "follower"] == 0
    assert samples["lb_cluster_term",] == 3
    assert samples["lb_cluster_commit_index",] == 9
    assert samples["lb_cluster_applied_index",] == 8
    assert samples["lb_cluster_leader_changes_total",] == 4
    assert samples["lb_cluster_append_seconds",] == 0.002
    assert samples["lb_cluster_member_lag_entries", "b"] == 2
    assert samples["lb_cluster_quorum",] == 1
    assert samples["lb_registry_age_seconds",] == 1.5


@pytest.mark.parametrize(
    ("live", "dead", "quorum", "ok"),
    [
        (["b", "c"], [], True, True),
        (["b"], ["c"], True, False),
        ([], [], True, False),
        (["b", "c"], [], False, False),
        (["b", "c", "d"], ["e"], True, True),
    ],
)
def test_member_reports_whether_it_is_safe_to_stop(
    admin_api: AdminHarness, live: list[str], dead: list[str], quorum: bool, ok: bool
) -> None:
    cluster = admin_api.instance.cluster
    for name in live + dead:
        cluster.add_fake_member(name, live=name in live)
    cluster.add_fake_member("watcher", voter=False)
    cluster.quorum = quorum

    plain = admin_api.get("/v1/cluster/ok-to-stop").plain

    assert plain["ok"] is ok
    assert plain["reason"]
    assert plain["voters"] == 1 + len(live) + len(dead)


@pytest.mark.parametrize(
    ("contacts", "spare"),
    [([0], 0), ([0, 9], 0), ([0, 9, 9], 1), ([0, 9, 9_000], 0), ([0, 9, 9, 9, 9_000], 1)],
)
def test_unresponsive_voter_counts_as_lost(contacts: list[int], spare: int) -> None:
    members = tuple(
        MemberStatus(f"m{id_}", "", "voter", id_, last_contact_ms=contact)
        for id_, contact in enumerate(contacts)
    )
    status = ClusterStatus("g", "leader", "m0", 1, 1, 1, 1, True, "ok", members=members)

    assert status.failure_tolerance == spare
    assert bool(_describe_unavailable_members(status, {})) == (max(contacts) == 9_000)


@pytest.mark.parametrize(
    ("automatic", "learner_contact_ms", "is_announced"),
    [("abcd", 9, True), ("abc", 9, False), (("a", "b", "d"), 9, False), ("abcd", 9_000, False)],
)
def test_status_announces_that_a_learner_can_replace_a_voter(
    automatic: str, learner_contact_ms: int, is_announced: bool
) -> None:
    members = (
        MemberStatus("a", "", "voter", 1, last_contact_ms=0),
        MemberStatus("b", "", "voter", 2, last_contact_ms=9),
        MemberStatus("c", "", "voter", 3, last_contact_ms=9_000),
        MemberStatus("d", "", "learner", 4, last_contact_ms=learner_contact_ms),
    )
    status = ClusterStatus("g", "leader", "a", 1, 1, 1, 1, True, "ok", members=members)

    described = _describe_unavailable_members(status, {}, set(automatic))

    assert ("until a learner takes the vote" in described) is is_announced


@pytest.mark.parametrize("role", ["voter", "learner"])
@pytest.mark.parametrize("stopped", [False, True])
def test_absent_member_gets_advice_whether_or_not_it_votes(
    role: Literal["voter", "learner"], stopped: bool
) -> None:
    members = [MemberStatus(name, "", "voter", ord(name), last_contact_ms=1) for name in "abc"]
    members.append(MemberStatus("d", "", role, 4, last_contact_ms=90_000, stopped=stopped))
    status = ClusterStatus("g", "leader", "a", 1, 1, 1, 1, True, "ok", members=tuple(members))

    described = _describe_unavailable_members(status, {})

    assert described.endswith("run `lb cluster remove d`")
    assert ("--wait exit with status 11" in described) is not stopped
    assert ("of its voters" in described) is (role == "voter")


@pytest.mark.parametrize(
    ("zones", "unlisted", "dead", "warnings"),
    [
        ("abc", "0", "", []),
        ("---", "", "", []),
        ("aabbc", "01", "", []),
        ("aab", "", "", ["the loss of zone a (m0, m1) would end the quorum; the voters need three zones"]),
        ("aaabc", "", "", ["the loss of zone a (m0, m1, m2) would"]),
        (
            "aabbc",
            "",
            "4",
            ["the loss of zone a (m0, m1) would end the quorum; restore", "the loss of zone b"],
        ),
        ("ab-", "", "", ["m2: voting without a zone"]),
        ("---", "12", "", ["m1, m2: not listed in cluster.members, but holding a majority"]),
    ],
)
def test_status_names_what_the_quorum_depends_on(
    zones: str, unlisted: str, dead: str, warnings: list[str]
) -> None:
    members = [
        MemberStatus(
            f"m{n}",
            "",
            "voter",
            n,
            last_contact_ms=9_000 if str(n) in dead else 1,
            zone=zone.strip("-"),
            listed=str(n) not in unlisted,
        )
        for n, zone in enumerate(zones)
    ]
    members.append(MemberStatus("spare", "", "learner", 9, listed=False))
    status = ClusterStatus("g", "leader", "m0", 1, 1, 1, 1, True, "ok", members=tuple(members))

    found = status.placement_warnings()

    assert len(found) == len(warnings)
    assert all(map(str.startswith, found, warnings)), found
    assert replace(status, store="etcd://10.0.0.9").placement_warnings() == []


def test_stopped_voter_counts_as_lost_at_once() -> None:
    members = tuple(
        MemberStatus(f"m{n}", "", "voter", n, last_contact_ms=1, stopped=n == 2) for n in range(3)
    )
    status = ClusterStatus("g", "leader", "m0", 1, 1, 1, 1, True, "ok", members=members)

    assert status.failure_tolerance == 0
    assert _describe_unavailable_members(status, {}).startswith(
        "m2: stopped, and the cluster can lose no more"
    )


def test_reachable_but_stuck_voter_counts_as_lost() -> None:
    members = tuple(MemberStatus(f"m{n}", "", "voter", n, last_contact_ms=1) for n in range(3))
    status = ClusterStatus("g", "leader", "m0", 1, 1, 1, 1, True, "ok", members=members)
    assert status.failure_tolerance == 1
    stuck = replace(status, stuck={"m1": "takes no part"})
    assert stuck.failure_tolerance == 0
    assert _describe_unavailable_members(stuck, {}) == "m1 takes no part"
    stopped = replace(status.members[1], last_contact_ms=9_000, stopped=True)
    described = _describe_unavailable_members(replace(status, members=(stopped, *status.members[2:])), {})
    assert described.startswith("m1: stopped, and")


def test_learner_is_safe_to_stop_if_there_is_a_quorum(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    cluster.members.clear()
    cluster.add_fake_member("b")
    cluster.add_fake_member("a", voter=False)

    assert admin_api.get("/v1/cluster/ok-to-stop").plain["ok"] is True


# --- Operations -------------------------------------------------------------------------------


def test_members_are_added_and_removed(admin_api: AdminHarness) -> None:
    member = "/v1/cluster/members/d"

    added = admin_api.ask("PUT", member, {"address": "10.0.0.4:9901"})
    removed = admin_api.ask("DELETE", f"{member}?force=true")

    assert (added.status, removed.status) == (200, 200)
    assert admin_api.instance.cluster.called == [("add", "d", "10.0.0.4:9901", "a"), ("remove", "d", True)]


def test_leadership_is_transferred(admin_api: AdminHarness) -> None:
    assert admin_api.ask("POST", "/v1/cluster/transfer-leader", {"to": "c"}).plain == {"leader": "c"}
    assert admin_api.ask("POST", "/v1/cluster/transfer-leader").plain == {"leader": "b"}
    assert admin_api.instance.cluster.called == [("transfer", "c"), ("transfer", None)]


def test_bootstrap_and_recovery_are_forwarded(admin_api: AdminHarness) -> None:
    assert admin_api.ask("POST", "/v1/cluster/bootstrap", {}).status == 200
    assert admin_api.ask("POST", "/v1/cluster/recover", {"lost": ["b", "c"]}).status == 200
    assert admin_api.instance.cluster.called == [("found",), ("recover", ("b", "c"))]


def test_recovery_without_lost_members_is_rejected(admin_api: AdminHarness) -> None:
    """Regression: each call created a new cluster and left the old log behind."""
    assert admin_api.ask("POST", "/v1/cluster/recover", {"lost": []}).code == "bad-request"
    assert admin_api.instance.cluster.called == []


def test_recovery_is_allowed_over_the_unix_socket(tmp_path: Path) -> None:
    with admin_harness_in(tmp_path, unix=True) as admin_api:
        assert admin_api.ask("POST", "/v1/cluster/recover", {"lost": ["b"]}).status == 200


def test_recovery_is_allowed_only_from_the_local_machine(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_group, "is_local", lambda _: False)

    response = admin_api.ask("POST", "/v1/cluster/recover", {"lost": ["b"]})

    assert (response.status, response.code) == (403, "forbidden")
    assert admin_api.instance.cluster.called == []


@pytest.mark.parametrize(
    ("remote", "local"),
    [("127.0.0.1", True), ("::1", True), ("127.9.9.9", True), ("10.0.0.1", False), ("", False)],
)
def test_local_callers_are_recognized(remote: str, local: bool) -> None:
    class Request:
        transport = None

        def __init__(self) -> None:
            self.remote = remote

    assert admin_group.is_local(Request()) is local  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("method", "path", "body", "message"),
    [
        ("PUT", "/v1/cluster/members/d", {}, "address"),
        ("PUT", "/v1/cluster/members/d", {"address": 9901}, "address"),
        ("PUT", "/v1/cluster/members/d", {"address": "10.0.0.4"}, "no port"),
        ("PUT", "/v1/cluster/members/d", {"address": "unix:/x"}, "address"),
        ("PUT", "/v1/cluster/members/d", {"address": "10.0.0.4:1", "x": 1}, "x"),
        ("PUT", "/v1/cluster/members/d%20e", {"address": "10.0.0.4:1"}, "not a valid member name"),
        ("PUT", f"/v1/cluster/members/{'d' * 64}", {"address": "10.0.0.4:1"}, "not a valid member name"),
        ("DELETE", "/v1/cluster/members/d?force=maybe", None, "force"),
        ("POST", "/v1/cluster/transfer-leader", {"to": 3}, "member"),
        ("POST", "/v1/cluster/transfer-leader", {"too": "b"}, "too"),
        ("POST", "/v1/cluster/bootstrap", {"now": True}, "now"),
        ("POST", "/v1/cluster/recover", {}, "lost"),
        ("POST", "/v1/cluster/recover", {"lost": "b,c"}, "lost"),
        ("POST", "/v1/cluster/recover", {"lost": [1]}, "not a valid member name"),
        ("POST", "/v1/cluster/recover", {"lost": ["b"] * 1_001}, "lost"),
        ("POST", "/v1/cluster/restore", {}, "backup"),
        ("POST", "/v1/cluster/restore", {"id": 1, "revision": 1, "upstreams": []}, "backup"),
        ("POST", f"{FIRST}/renew", {"ttl": "9s"}, "ttl"),
    ],
)
def test_invalid_request_is_not_forwarded(
    admin_api: AdminHarness, method: str, path: str, body: object, message: str
) -> None:
    response = admin_api.ask(method, path, body)

    assert (response.status, response.code) == (400, "bad-request")
    assert message in response.plain["detail"]
    assert admin_api.instance.cluster.called == []
    assert admin_api.instance.store.registry.revision == 2


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (RefusedError("not-found", "no member d"), 404, "not-found"),
        (RefusedError("conflict", "the only voter"), 409, "conflict"),
        (RefusedError("name-taken", "last seen 1 s ago"), 409, "name-taken"),
        (NoQuorum("nobody leads"), 503, "no-quorum"),
        (UnknownOutcome("sent"), 504, "unknown-outcome"),
    ],
)
def test_cluster_rejection_keeps_its_error_code(
    admin_api: AdminHarness, error: RefusedError, status: int, code: str
) -> None:
    admin_api.instance.cluster.error = error

    for method, path in (("DELETE", "/v1/cluster/members/d"), ("POST", "/v1/cluster/transfer-leader")):
        response = admin_api.ask(method, path)

        assert (response.status, response.code) == (status, code)
        assert response.headers.get("Retry-After") == ("1" if status == 503 else None)


def test_unresponsive_cluster_times_out(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_group, "ACTION_TIMEOUT_S", 0.05)
    admin_api.instance.cluster.hangs = True

    assert admin_api.ask("POST", "/v1/cluster/transfer-leader").code == "unknown-outcome"


# --- Backup and restore -----------------------------------------------------------------------


def test_backup_is_restored_in_one_revision(trusted: AdminHarness) -> None:
    backup = trusted.get("/v1/cluster/backup")
    assert 'filename="registry-2.json"' in backup.headers["Content-Disposition"]
    trusted.ask("PATCH", FIRST, {"weight": 7})
    trusted.ask("PUT", f"{APP}/backends/127.0.0.1:9009")

    response = trusted.ask("POST", "/v1/cluster/restore?note=oops", backup.plain)

    assert response.status == 200
    assert response.plain["revision"] > 1_000_000
    shown = trusted.get(APP).plain["backends"]
    assert [(each["address"], each["weight"]) for each in shown] == [
        ("127.0.0.1:9001", 1),
        ("127.0.0.1:9002", 1),
    ]
    proposed = trusted.instance.memory_store.proposed[-1]
    assert isinstance(proposed, Restore)
    assert proposed.by.note == "oops"


def test_a_backup_may_be_larger_than_other_bodies(
    trusted: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = trusted.get("/v1/cluster/backup").body
    padded = backup[:-1] + b" " * BODY_BYTES_MAX + b"}"
    typed: dict[str, Any] = {"Content_Type": "application/json"}

    assert trusted.ask("POST", "/v1/cluster/restore", data=padded, **typed).status == 200
    assert trusted.ask("POST", "/v1/cluster/transfer-leader", data=padded, **typed).code == "too-large"
    monkeypatch.setattr(admin_group, "RESTORE_BYTES_MAX", len(backup))
    response = trusted.ask("POST", "/v1/cluster/restore", data=padded, **typed)
    assert (response.status, response.code) == (413, "too-large")


@pytest.mark.parametrize("data", [b"not json", b"[1]", b"[" * 100_000, b'{"id":'])
def test_a_restore_that_is_not_json_changes_nothing(admin_api: AdminHarness, data: bytes) -> None:
    typed: dict[str, Any] = {"Content_Type": "application/json"}

    assert admin_api.ask("POST", "/v1/cluster/restore", data=data, **typed).code == "bad-request"
    assert admin_api.instance.memory_store.proposed[-1].kind == "apply-file"


# --- Bad input --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "data", "status", "code"),
    [
        (FIRST, b"{not json", 400, "bad-request"),
        (FIRST, b"{}" + b" " * BODY_BYTES_MAX, 413, "too-large"),
        (FIRST, b'{"weight": -1}', 400, "invalid"),
        ("/v1/upstreams/nope/backends/127.0.0.1:1", b"{}", 404, "not-found"),
        (f"{APP}/backends/nowhere:at:all", b"{}", 400, "bad-request"),
        (f"{APP}/backends/10.0.0.1", b"{}", 400, "invalid"),
    ],
)
def test_bad_input_changes_nothing(
    admin_api: AdminHarness, path: str, data: bytes, status: int, code: str
) -> None:
    response = admin_api.ask("PUT", path, data=data, Content_Type="application/json")

    assert (response.status, response.code) == (status, code)
    assert admin_api.instance.store.registry.revision == 2


def test_a_body_that_never_ends_is_cut_off(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_group, "RESTORE_BODY_TIMEOUT_S", 0.05)
    head = (
        b"POST /v1/cluster/restore HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n"
        b"Content-Type: application/json\r\n\r\n{"
    )

    with socket.create_connection(("127.0.0.1", admin_api.port), timeout=10) as client:
        client.sendall(head)
        response = client.recv(65536)

    assert response.startswith(b"HTTP/1.1 408")
    assert json.loads(response.partition(b"\r\n\r\n")[2])["code"] == "request-timeout"
