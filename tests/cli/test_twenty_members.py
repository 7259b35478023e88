"""Reports about twenty members, two of them down, state each message once."""

from cli.test_cluster import group, member
from lb.alarms.messages import build_message
from lb.alarms.outbox import Notice, ReportedAlarm
from lb.cli.cluster.cluster_status import describe_cluster
from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.cluster.operations.operations import _describe_unavailable_members

NAMES = "abcdefghijklmnopqrst"
UP, DOWN = NAMES[:-2], NAMES[-2:]
RESTART = {"restart-needed": "a restart is needed to apply instance.workers"}


def listed(names: str) -> str:
    return ", ".join(names)


def cluster_status(stuck: dict[str, str]) -> ClusterStatus:
    members = tuple(
        MemberStatus(
            name, "", "voter" if name in "abc" else "learner", id_, alarms=RESTART if name in UP else {}
        )
        for id_, name in enumerate(NAMES, start=1)
    )
    return ClusterStatus("id", "leader", "a", 1, 1, 1, 1, True, "ok", members=members, stuck=stuck)


def test_cluster_status_states_each_message_once() -> None:
    members = [member(name, "voter" if name in "abc" else "learner", alarms=RESTART) for name in UP]
    members += [member(name, "learner", live=False, last_contact_ms=90_000) for name in DOWN]
    members[4] |= {"lag": 3}
    members[5] |= {"lag": 500, "alarms": {**RESTART, "workers-down": "1 of 2 workers are down"}}

    lines = describe_cluster(group(members=members, non_members=dict.fromkeys("uv", "it has not joined")))

    assert list(lines) == [
        "3 voters: the cluster can tolerate 1 failure",
        f"each of {listed(UP[3:])} is a learner: it replicates the log but does not vote",
        "f is 500 entries behind",
        "each of s, t has not responded for 1m 30s",
        f"{listed(UP)}: a restart is needed to apply instance.workers",
        "f: 1 of 2 workers are down",
        "u, v: it has not joined",
    ]


def test_stuck_members_share_a_sentence() -> None:
    status = cluster_status(dict.fromkeys("def", "cannot apply changes"))

    assert _describe_unavailable_members(status, {}) == "each of d, e, f cannot apply changes"


def test_notification_has_one_line_for_each_kind_of_problem() -> None:
    problems = [("member-down", name) for name in DOWN] + [("restart-needed", name) for name in UP]
    notices = [Notice(ReportedAlarm(*each, "", 1.0), "started", 1.0) for each in problems]

    down, restart = build_message(notices, "a", "id")["text"].splitlines()

    assert "In all, 2 are affected: s, t." in down
    assert "In all, 18 are affected: a, b, c, d, e and 13 more." in restart
