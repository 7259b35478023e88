"""What the messages about an upstream claim, from requests on three members, on a simulated clock."""

import re
from collections.abc import Iterator, Sequence
from itertools import count, cycle

import pytest

from alarms.simulated_site import ERROR, MISSING, OK, REFUSED, Request, Result, finish
from lb.admin.stats.backend_status import BackendStatus
from lb.alarms.active import ActiveAlarms, update_alarms
from lb.alarms.impact import UpstreamState
from lb.alarms.messages import build_message
from lb.alarms.outage import Checks
from lb.alarms.outbox import DOWN, Outbox, ReportedAlarm
from lb.alarms.upstream_watch import Symptoms, UpstreamWatch, upstream_findings
from lb.proxy.records.result_sampler import ResultSampler

PAGES = ("/", "/cart", "/about", "/search", "/orders")
REDIRECT = Result(302)
REJECTED = Result(503, "queue_timeout", 1)
USABLE = BackendStatus(True, "", "healthy", False, None, 0, 0, None, 0.0)
UNHEALTHY = USABLE._replace(usable=False, health="unhealthy")
RESOLVED = "[resolved] upstream-down: shop works again"


class Member:
    """One member's detectors and alarms for the upstream `shop`."""

    def __init__(self, checks: Checks = "passing") -> None:
        self.checks = checks
        self.has_checks = checks != "none"
        self.holds_address = False
        self.watch = UpstreamWatch(lambda _: self.checks)
        self.sampler = ResultSampler()
        self._alarms: ActiveAlarms = {}

    def report(self, now: float, included: Sequence[str]) -> Iterator[ReportedAlarm]:
        self.watch.update(self.sampler.take(), {"shop"}, now)
        symptoms = self.watch.symptoms.get("shop", Symptoms())
        backends = [UNHEALTHY if self.checks == "failing" else USABLE]
        findings = list(upstream_findings("shop", backends, symptoms, is_panic=False))
        self._alarms = update_alarms(
            self._alarms, self.watch.postpone_backend_alarms(findings, now), now, now
        )
        for (name, _), each in self._alarms.items():
            is_due = each.should_notify(now) and self.watch.may_notify(each.finding, included)
            is_confirmed = name == DOWN and symptoms.is_down
            yield ReportedAlarm(name, "shop", each.finding.detail, each.since, is_due, "", is_confirmed)

    def state(self, now: float) -> UpstreamState:
        return self.watch.state(
            "shop", self.checks, now, has_checks=self.has_checks, expects_clients=self.holds_address
        )


class Cluster:
    """The members a, b and c, on each of which the site has responded with `usual` for a minute."""

    def __init__(self, checks: Checks = "passing", usual: Result = OK) -> None:
        self.members = {name: Member(checks) for name in "abc"}
        self.closed: list[str] = []
        self.included: list[str] = []
        self._outbox = Outbox()
        self._clock = count(2, 2)
        self._pages = cycle(PAGES)
        assert self.run(60, a=[usual], b=[usual], c=[usual]) == []

    def set_checks(self, checks: Checks, names: str = "abc") -> None:
        for name in names:
            self.members[name].checks = checks

    def run(self, seconds: int, **traffic: list[Result]) -> list[str]:
        """Give members requests with these results every two seconds. Return the lines that are sent."""
        lines = []
        for _ in range(seconds // 2):
            now = next(self._clock)
            for name, results in traffic.items():
                for each in results:
                    finish(self.members[name].sampler, Request(now, str(now % 7), next(self._pages), each))
            self._exchange(now)
            if message := self._outbox.next_message(now):
                self._outbox.on_delivered(message, now)
                lines += build_message(message, "a", "id")["text"].splitlines()
        return lines

    def _exchange(self, now: float) -> None:
        reports = {name: list(each.report(now, self.included)) for name, each in self.members.items()}
        states = {name: each.state(now) for name, each in self.members.items()}
        self._outbox.observe(reports, (), now, now, {"shop": states})
        notice = self._outbox.notices.get((DOWN, "shop"))
        worked_at = now - min(each.worked_s for each in states.values())
        for each in self.members.values():
            each.watch.note_maintenance(self.closed, now)
            each.watch.cluster_outages = {"shop": worked_at} if notice and notice.state == "started" else {}


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def broken(cluster: Cluster) -> Cluster:
    """Return a cluster that has announced two minutes of failing pages on a, while the checks pass."""
    [line] = cluster.run(120, a=[ERROR])
    assert line.startswith("[critical] upstream-down: shop is down: "), "an idle member may be affected too"
    return cluster


def test_message_counts_the_requests_of_all_members(cluster: Cluster) -> None:
    [line] = cluster.run(60, a=[ERROR], b=[ERROR], c=[ERROR])

    assert "In the last minute, 57 of 90 requests failed." in line


@pytest.mark.parametrize(
    ("holds_address", "requests", "severity"),
    [(False, [], "warning"), (True, [], "critical"), (False, [REFUSED], "critical")],
)
def test_outage_on_some_members_is_critical_only_if_they_have_clients(
    cluster: Cluster, holds_address: bool, requests: list[Result], severity: str
) -> None:
    cluster.set_checks("failing", "bc")
    cluster.members["c"].holds_address = holds_address

    [line] = cluster.run(200, c=requests)

    assert line.startswith(f"[{severity}] upstream-down: shop is down on b and c: ")


def test_working_pages_elsewhere_narrow_an_outage_that_the_checks_miss(cluster: Cluster) -> None:
    [line] = cluster.run(200, a=[OK], c=[ERROR])

    assert line.startswith("[critical] upstream-down: shop is down on c: ")


def test_member_whose_checks_are_about_to_fail_is_not_spared(cluster: Cluster) -> None:
    cluster.set_checks("undecided")
    cluster.set_checks("failing", "c")

    assert cluster.run(20)[0].startswith("[critical] upstream-down: shop is down: ")


def test_messages_follow_the_clients_and_the_fault(cluster: Cluster) -> None:
    cluster.set_checks("failing", "c")
    lines = cluster.run(20, a=[OK]) + cluster.run(20, c=[REFUSED]) + cluster.run(140, a=[OK])
    lines += cluster.run(20, c=[REFUSED])
    cluster.set_checks("failing")
    lines += cluster.run(20)

    assert ["".join(each.replace(" upstream-down", "").split(":")[:2]) for each in lines] == [
        *["[warning] shop is down on c", "[critical] shop is down on c"] * 2,
        "[critical] shop is down",
    ]


def test_backend_that_is_down_for_one_member_names_it() -> None:
    outbox, alarm = Outbox(), ReportedAlarm("backend-down", "shop/one", "", 0)

    outbox.observe({"a": [], "c": [alarm]}, (), 0, 0, {"shop": dict.fromkeys("ac", UpstreamState())})

    assert "Accord has seen this on c." in build_message(outbox.next_message(9), "a", "id")["text"]


@pytest.mark.parametrize("member", "ab")
@pytest.mark.parametrize("response", [REDIRECT, MISSING], ids=["redirect", "missing"])
@pytest.mark.parametrize("restarted", ["nothing", "application", "Accord"])
def test_only_a_working_page_resolves_an_outage_of_pages(
    broken: Cluster, member: str, response: Result, restarted: str
) -> None:
    if restarted == "application":
        broken.set_checks("failing")
        assert broken.run(20, a=[REFUSED]) == []
        broken.set_checks("passing")
    elif restarted == "Accord":
        broken.members["a"] = Member()
        broken.members["a"].watch.announced.append("shop")
    assert broken.run(300, **{member: [response]}) == []

    [line] = broken.run(2, **{member: [OK]}) + broken.run(30)

    assert line.startswith(RESOLVED)


def test_duration_starts_with_the_first_failure(broken: Cluster) -> None:
    assert broken.run(30, a=[OK]) == [f"{RESOLVED}, after 2 min."]


@pytest.mark.parametrize("requests", [[], [ERROR], [REFUSED]], ids=["idle", "errors", "refused"])
def test_outage_that_checks_revealed_ends_with_them(cluster: Cluster, requests: list[Result]) -> None:
    cluster.set_checks("failing")
    assert len(cluster.run(120, a=requests)) == 1

    cluster.set_checks("passing")

    assert cluster.run(30) == [f"{RESOLVED}, after 2 min."]


@pytest.mark.parametrize(("usual", "fault"), [(OK, REFUSED), (REDIRECT, ERROR)], ids=["refused", "no pages"])
def test_redirect_resolves_an_outage_that_no_page_revealed(usual: Result, fault: Result) -> None:
    cluster = Cluster("none", usual)
    assert len(cluster.run(120, a=[fault])) == 1

    assert cluster.run(30, a=[REDIRECT])[0].startswith(RESOLVED)


@pytest.mark.parametrize("fault", [ERROR, REFUSED], ids=["errors", "refused"])
def test_silence_ends_an_outage_without_claiming_recovery(fault: Result) -> None:
    cluster = Cluster("none")
    cluster.run(120, a=[fault])
    assert cluster.run(3590) == []

    [line] = cluster.run(30)

    assert line.startswith("[ended] upstream-down: shop may still be down")


@pytest.mark.parametrize("checks", ["passing", "failing"])
@pytest.mark.parametrize("is_repaired", [False, True])
def test_maintenance_sends_only_what_still_fails_afterwards(
    cluster: Cluster, checks: Checks, is_repaired: bool
) -> None:
    cluster.closed = ["shop"]
    cluster.set_checks(checks)
    assert cluster.run(120, a=[ERROR]) == []
    cluster.closed = []
    assert cluster.run(10) == []
    if is_repaired:
        cluster.set_checks("passing")

    assert len(cluster.run(60, a=[] if is_repaired else [ERROR])) == (not is_repaired)


def test_repair_during_maintenance_is_announced_afterwards(broken: Cluster) -> None:
    broken.closed = ["shop"]
    assert broken.run(600, a=[OK]) == []

    broken.closed = []

    assert broken.run(30) == [f"{RESOLVED}, after 2 min."]


@pytest.mark.parametrize(
    ("served", "rejected", "seconds", "is_included", "is_sent"),
    [
        (10, 6, 80, False, True),
        (2, 1, 80, False, True),
        (14, 6, 200, False, False),
        (5, 20, 40, False, False),
        (14, 6, 40, True, True),
    ],
)
def test_overload_is_sent_once_a_third_is_rejected_for_a_minute(
    cluster: Cluster, served: int, rejected: int, seconds: int, is_included: bool, is_sent: bool
) -> None:
    cluster.included = ["upstream-overloaded"] * is_included

    lines = cluster.run(seconds, a=[OK] * served + [REJECTED] * rejected) + cluster.run(60, a=[OK])

    assert len(lines) == 2 * is_sent
    assert not lines or re.match(r"\[warning\] upstream-overloaded: .* \d+ of \d+ requests failed", lines[0])


def test_outage_with_a_full_queue_is_not_also_sent_as_an_overload(cluster: Cluster) -> None:
    lines = cluster.run(200, a=[REJECTED] * 6) + cluster.run(60, a=[OK] * 6)

    assert [each.split()[1] for each in lines] == ["upstream-down:"] * 2


def severities(name: str, *rounds: dict[str, UpstreamState]) -> list[str]:
    """Return the severities that are sent while only c reports an alarm, and the members have these views."""
    outbox, sent = Outbox(), []
    for now, states in zip(count(0, 10), rounds):
        outbox.observe({"c": [ReportedAlarm(name, "shop", "", 0)]}, (), now, now, {"shop": states})
        message = outbox.next_message(now + 9)
        outbox.on_delivered(message, now + 9)
        sent += [each["severity"] for each in build_message(message, "a", "id")["events"]]
    return sent


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("no-primary", ["warning", "critical"]),
        ("primary-disputed", ["warning", "critical"]),
        ("two-primaries", ["critical"]),
    ],
)
def test_lost_primary_is_a_warning_until_the_member_has_clients(name: str, expected: list[str]) -> None:
    idle = dict.fromkeys("ac", UpstreamState())

    assert severities(name, idle, idle | {"c": UpstreamState(expects_clients=True)}) == expected


def test_missed_poll_does_not_make_a_warning_critical() -> None:
    standby = {"c": UpstreamState(checks="failing")}

    assert severities(DOWN, standby | {"a": UpstreamState()}, standby) == ["warning"]


def test_warning_becomes_critical_when_all_idle_members_are_affected(cluster: Cluster) -> None:
    cluster.set_checks("failing", "c")
    assert cluster.run(20)[0].startswith("[warning]")

    cluster.set_checks("failing")

    assert cluster.run(20)[0].startswith("[critical] upstream-down: shop is down: ")


@pytest.mark.parametrize(("requests", "seconds", "start"), [([OK], 30, RESOLVED), ([], 3600, "[ended]")])
def test_forcing_a_backend_up_is_no_recovery(
    cluster: Cluster, requests: list[Result], seconds: int, start: str
) -> None:
    cluster.set_checks("failing")
    assert len(cluster.run(20)) == 1
    cluster.set_checks("undecided")  # The backend is usable, but its last check has failed.
    assert cluster.run(60) == []

    [line] = cluster.run(seconds, a=requests)

    assert line.startswith(start)


@pytest.mark.parametrize(
    ("requests", "start"),
    [([OK], RESOLVED), ([], "[ended] upstream-down: shop may still be down: its health check was removed")],
)
def test_removing_a_failing_check_is_no_recovery(
    cluster: Cluster, requests: list[Result], start: str
) -> None:
    cluster.set_checks("failing")
    assert len(cluster.run(20)) == 1
    for each in cluster.members.values():
        each.checks, each.has_checks = "none", False
    assert cluster.run(50) == []

    [line] = cluster.run(30, a=requests)

    assert line.startswith(start)


def test_outage_continues_without_its_check_while_requests_fail(cluster: Cluster) -> None:
    cluster.set_checks("failing")
    assert len(cluster.run(20)) == 1

    for each in cluster.members.values():
        each.checks, each.has_checks = "none", False

    assert cluster.run(300, a=[ERROR]) == []


def test_returning_backend_resolves_the_outage_of_an_upstream_without_checks() -> None:
    cluster = Cluster("none")
    cluster.set_checks("failing")  # No backend is in service.
    assert len(cluster.run(20)) == 1

    cluster.set_checks("none")

    assert cluster.run(20)[0].startswith(RESOLVED)
