"""The controller lists each problem of the cluster once, and `lb status` prints that list."""

from dataclasses import replace

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from harness.fake_admin import fake_admin
from lb.alarms.active import LISTED_MAX, ActiveAlarm, Finding
from lb.alarms.cluster_checks import cluster_findings
from lb.alarms.problem_list import list_problems
from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.model import Health

pytestmark = pytest.mark.core

MEMBERS = tuple(MemberStatus(name, "", "voter", id_, live=True) for id_, name in enumerate("abc"))
HEALTHY = ClusterStatus("id", "leader", "a", 1, 1, 1, 1, True, "ok", members=MEMBERS)


def lists(own=(), traffic=(), **fields):
    """Return the lists of member `a`, whose alarms started at the time 5."""
    cluster = replace(HEALTHY, **fields)
    findings = [*(Finding(*each) for each in own), *cluster_findings(cluster, "a")]
    alarms = [ActiveAlarm(each, 5.0, 0.0) for each in findings]
    return list_problems("a", alarms, [Finding(*each) for each in traffic], cluster)


def texts(*args, **fields):
    return [each["text"] for each in lists(*args, **fields)["problems"]]


@pytest.mark.parametrize(
    ("name", "subjects", "reports", "expected"),
    [
        ("disk-full", "abc", "xxx", ["a, b, c: x"]),
        ("reload-failed", "abc", "xyy", ["x", "b, c: y"]),
        ("plugin-disabled", "ppp", "xxx", ["a, b, c: x"]),
        ("plugin-disabled", "ppq", "xxy", ["a, b: x", "c: y"]),
        ("upstream-down", "uuu", "xyz", ["a, b, c: x"]),  # Only the figures differ.
        ("primary-disputed", "uuu", "xxy", ["a, b: x", "c: y"]),  # The causes differ.
    ],
)
def test_problem_that_several_members_report_is_listed_once(name, subjects, reports, expected):
    own, *others = zip(subjects, reports, strict=True)
    reported = {member: {name: dict([each])} for member, each in zip("bc", others, strict=True)}

    assert texts([(name, *own)], alarm_subjects=reported) == expected


def test_published_lists_keep_each_members_view():
    reported = {name: {"no-primary": {"db": "no db", "kv": "no kv"}} for name in "bc"}

    found = lists([("no-primary", "db", "no db")], alarm_subjects=reported, non_members={"d": "start it"})

    assert [each["text"] for each in found["problems"]] == ["a, b, c: no db", "b, c: no kv", "d: start it"]
    assert [each["text"] for each in found["alarms"]] == ["no db", "d: start it"]
    assert found["member_problems"] == ["b, c: no db", "d: start it"]


def test_members_of_other_releases_are_included():
    """The previous release reports no start, and a later one may have new alarms."""
    reported = {"b": {"log-stale": {"b": "old"}}, "c": {"unheard-of": {"c": "new"}}}

    found = lists(alarm_subjects=reported, alarm_starts={"c": {"unheard-of": {"c": 3.0}}})["problems"]

    assert [(each["text"], each["severity"], each["since"], each["view"]) for each in found] == [
        ("b: old", "warning", None, "cluster"),
        ("c: new", "warning", 3.0, "cluster"),
    ]


def test_outage_elsewhere_is_not_merged_with_a_harmless_one_here():
    own = [("disk-full", "a", "full"), ("upstream-down", "u", "only here", "", 0.0, "warning")]

    assert texts(own, alarm_subjects={"b": {"upstream-down": {"u": "down"}}}) == [
        "b: down",
        "full",
        "only here",
    ]


def test_absent_members_share_a_line_with_their_effect():
    absent = [MemberStatus(name, "", "learner", 9) for name in "de"]

    [problem] = lists(members=(*MEMBERS, *absent), degradation="deploys fail")["problems"]

    assert problem["text"] == "d, e: these members do not respond; see `lb cluster status`"
    assert (problem["subjects"], problem["notes"]) == (["d", "e"], ["deploys fail"])


def test_cluster_problems_without_an_alarm_are_listed():
    found = lists(is_contacting=True, non_members=dict.fromkeys("de", "start it"), degradation="a link fails")

    assert [each["text"] for each in found["problems"]] == ["d, e: start it", "a link fails"]
    assert found["alarms"] == []


@pytest.mark.parametrize(
    ("own", "traffic", "expected"),
    [
        ([("requests-failed", "a", "1 failed")], [("requests-failed", "a", "3 failed")], ["3 failed"]),
        ([("requests-failed", "a", "1 failed")], [], ["a: 1 failed"]),  # Another instance is selected.
        ([], [("requests-queued", "u", "full")], ["full"]),
        ([("backend-down", "u/x", "refused")], [("backend-degraded", "u/x", "fails")], ["refused"]),
        ([("backend-down", "u/x", "refused")], [("backend-degraded", "u/y", "fails")], ["fails", "refused"]),
    ],
)
def test_selected_traffic_adds_only_what_the_alarms_lack(own, traffic, expected):
    assert texts(own, traffic) == expected


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            {"state": "forming", "revision": 0},
            "not in a cluster yet: routing with the backends in the config",
        ),
        ({"state": "forming"}, "not joined to the cluster: routing with the LAST KNOWN backends"),
        ({"state": "no-quorum", "age_s": 75.0}, "LAST KNOWN backends, last confirmed 1m 15s ago"),
        ({"state": "ok"}, "NO QUORUM"),
        ({"state": "removed"}, "REMOVED"),
        ({"state": "damaged"}, "WRITE-AHEAD LOG IS DAMAGED"),
        ({"state": "halted"}, "STOPPED APPLYING CLUSTER CHANGES"),
    ],
)
def test_lost_quorum_says_how_requests_are_routed(fields, message):
    [problem] = lists(quorum=False, **fields)["problems"]

    assert message in problem["notes"][0]


def report(admin_api: AdminHarness, monkeypatch, **fields):
    status = replace(admin_api.instance.status(), **fields)
    monkeypatch.setattr(admin_api.instance, "status", lambda: status)


def test_status_words_each_problem_once(admin_api: AdminHarness, monkeypatch):
    report(
        admin_api, monkeypatch, error="line one\nline two", on_disk="invalid: typo", needs_restart=("k.ey",)
    )
    admin_api.instance.why_unready = "still starting"
    admin_api.instance.cluster.more = {"clock_skew": "a minute apart", "detail": "a minute apart"}
    admin_api.set_health("app", "127.0.0.1:9002", Health.UNHEALTHY, "no route")

    shown = run("status", admin_api=admin_api).stdout

    for words in ("line one", "line two", "typo", "k.ey", "still starting", "a minute apart", "no route"):
        assert shown.count(words) == 1, shown


def test_many_certificate_failures_do_not_hide_an_urgent_one(admin_api: AdminHarness, monkeypatch):
    def certificate(name, expires=None):
        fields = {"source": "acme", "names": [name], "problem": f"{name}: refused", "error": "refused"}
        return fields | {"state": "valid" if expires else "failed", "expires": expires}

    failed = [certificate(f"{n}.example") for n in range(299)]
    report(admin_api, monkeypatch, certificates=[*failed, certificate("shop.example", 7.0)])

    lines = run("status", admin_api=admin_api).stdout.splitlines()

    shown = [line for line in lines if line.startswith("  certificate")]
    assert (shown[0], len(shown)) == ("  certificate shop.example: refused", LISTED_MAX)
    assert lines[-1] == "  and 250 more of this kind"


def test_status_of_the_previous_release_shows_its_problems(admin_api: AdminHarness, monkeypatch):
    """After a failed upgrade, the installed `lb` is newer than the running instance."""
    report(admin_api, monkeypatch, upgrade={"state": "failed", "error": "no module", "at": 1})
    status = admin_api.get("/v1/status").plain | {"member_problems": ["b: its disk is full"]}
    del status["problems"]
    status["alarms"].append(status["alarms"][0] | {"alarm": "requests-failed", "text": "1 request failed"})
    status["traffic"]["failures"] = "3 requests failed"
    with fake_admin() as fake:
        fake.respond("GET /v1/status", status)
        fake.respond("GET /v1/upstreams", {"upstreams": []})
        result = run("status", LB_ADMIN=fake.address)

    assert result.exit_code == 1
    assert result.stdout.splitlines()[-4:] == [
        "alarm      upgrade-failed (critical): the last upgrade failed: no module",
        "  fix the cause or reinstall the running version, and then run `lb upgrade` again",
        "problem    b: its disk is full",
        "problem    3 requests failed",
    ]
