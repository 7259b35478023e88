"""
Builds the JSON body of a notification. This module does no I/O.

A message consists of the catalogue's sentences, names that the operator chose, and numbers. An alarm's own
text is left out, because it can quote a config file, a backend's response or a client's address.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from html import escape
from typing import Final, TypedDict
from urllib.parse import quote

import orjson

from lb.alarms.fair_order import in_fair_order
from lb.alarms.impact import Impact
from lb.alarms.outbox import ABSENCES, DOWN, NO_QUORUM, OVERLOADED, Notice, ReportedAlarm
from lb.cluster.log.state_machine import AppliedEntry
from lb.registry.deploys import Deploy, DeployStage
from lb.support.duration import format_duration_in_prose
from lb.support.sanitize import sanitize
from lb.telemetry.alarm_kinds import ALARMS, INFO, SEVERITIES, WARNING, AlarmKind

EVENTS_LISTED_MAX: Final = 100
SUBJECTS_NAMED_MAX: Final = 5  # In the line of text about one alarm name.
RECENT_S: Final = 600.0  # An older event is not news when notifications are turned on, or a member returns.
ROLLBACK: Final = "deploy-rolled-back"
DEMOTION: Final = "voter-demoted"
TEST: Final = "test"
KINDS: Final = {
    **ALARMS,
    ROLLBACK: AlarmKind(
        WARNING,
        "upstreams",
        "The deploy of upstream {upstream} was rolled back",
        "The old backends serve all clients again",
        "lb deploy {upstream} --follow",
    ),
    DEMOTION: AlarmKind(
        INFO,
        "cluster",
        "Member {subject} was unavailable for a minute, and is now a learner",
        "No other member has taken its vote yet",
        "lb cluster status",
    ),
    TEST: AlarmKind(
        INFO,
        "instance",
        "This is a test message from {subject}",
        "Accord will report its alarms here",
        "lb status",
    ),
}
# A member with a newer version may leave a notice about an alarm that this version does not know.
UNKNOWN_KIND: Final = AlarmKind(
    WARNING, "cluster", "{subject} has a problem", "Another member has the details", "lb status"
)


class NotifiedEvent(TypedDict):
    """One entry of a message; see docs/reference/alarms.md."""

    alarm: str
    state: str
    resolved: bool
    severity: str
    subject: str
    since: float
    instances: list[str]
    summary: str
    effect: str
    command: str


class WebhookBody(TypedDict):
    """A message; see docs/reference/alarms.md."""

    text: str
    instance: str
    cluster: str
    count: int
    events: list[NotifiedEvent]


def build_message(notices: Sequence[Notice], instance: str, cluster: str) -> WebhookBody:
    """Return the message that `instance` sends. Its text has one line for each kind of event."""
    notices = sorted(
        notices, key=lambda each: not (each.alarm.lead or each.alarm.moves)
    )  # A line has only its first summary.
    notices = in_fair_order(notices, lambda each: (each.alarm.name + each.state, each.alarm.subject))
    events = sorted(
        map(_event, notices), key=lambda each: (each["state"] == "ended", SEVERITIES.index(each["severity"]))
    )
    groups: dict[tuple[str, str, str, bool], list[NotifiedEvent]] = {}
    for each in events:
        groups.setdefault((each["alarm"], each["state"], each["severity"], each["resolved"]), []).append(each)
    return {
        # Chat services read angle brackets as mentions and links.
        "text": "\n".join(escape(sanitize(_line(each)), quote=False) for each in groups.values()),
        "instance": instance,
        "cluster": cluster,
        "count": len(events),
        "events": events[:EVENTS_LISTED_MAX],
    }


def shorten(body: WebhookBody, bytes_max: int) -> WebhookBody:
    """Return a message whose JSON fits `bytes_max`, by dropping events and then the end of the text."""
    short = body.copy()
    text = body["text"]
    while (excess := len(orjson.dumps(short)) - bytes_max) > 0 and (short["events"] or text):
        if short["events"]:
            short["events"] = short["events"][:-1]
        else:
            text = text.rpartition("\n")[0] or text[:-excess].rpartition(" ")[0]
            short["text"] = f"{text}\nThis message was shortened. Run `lb status` for the rest."
    return short


def rollback_notices(
    deploys: Mapping[str, Deploy], in_maintenance: Container[str], wall: float
) -> Iterator[Notice]:
    """Yield a notice for each recent rollback. All members derive the same ones from the registry."""
    for upstream, deploy in deploys.items():
        at = deploy.changed.at
        if deploy.stage is DeployStage.ROLLED_BACK and wall - at < RECENT_S:
            cause = deploy.reason.partition(":")[0]  # The rest can quote the responses to health checks.
            if deploy.results and (new := deploy.results[-1].new).failures:
                cause += f"; {new.failures:,} of {new.requests:,} requests failed on the new version"
            alarm = ReportedAlarm(ROLLBACK, f"{upstream}/{deploy.id}", cause, at)
            yield Notice(alarm, "occurred", at, is_done=upstream in in_maintenance)


def demotion_notices(
    applied: Iterable[AppliedEntry], failure_tolerance: Callable[[], int], wall: float
) -> Iterator[Notice]:
    """
    Yield a notice for each recent demotion of an absent voter. All members derive them from the log.

    The promotion of its replacement yields a later notice, which normally supersedes the first one before
    that is sent. A planned move yields none.

    Args:
        failure_tolerance: Returns how many voters can fail now.
    """
    for each in applied:
        if each.absent_voter and each.member_change in ("demote", "promote"):
            if each.replayed or wall - each.at >= RECENT_S:
                continue
            effect = (
                _describe_replacement(each, failure_tolerance()) if each.member_change == "promote" else ""
            )
            yield Notice(ReportedAlarm(DEMOTION, each.absent_voter, effect, each.at), "occurred", each.at)


def _describe_replacement(promotion: AppliedEntry, tolerance: int) -> str:
    member = _without_markup(promotion.member)
    taken = (
        "has returned and votes again" if promotion.member == promotion.absent_voter else "has taken its vote"
    )
    failures = {0: "no further failure", 1: "one failure again"}.get(tolerance, f"{tolerance} failures again")
    return f"{member} {taken}, and the cluster tolerates {failures}"


def _event(notice: Notice) -> NotifiedEvent:
    alarm = notice.alarm
    kind = KINDS.get(alarm.name, UNKNOWN_KIND)
    subject = _without_markup(alarm.subject)
    names = {"subject": subject, "upstream": subject.partition("/")[0]}
    summary, effect = kind.summary.format_map(names), kind.effect
    if alarm.name == DEMOTION:
        effect = alarm.detail or effect
    elif alarm.detail:
        summary = f"{subject} {alarm.detail}" if kind.has_own_summary else f"{summary}: {alarm.detail}"
    return {
        "alarm": alarm.name,
        "state": notice.state,
        "resolved": notice.state == "ended" and notice.ending == "resolved",
        "severity": WARNING if notice.is_harmless else kind.severity,
        "subject": alarm.subject,
        "since": round(alarm.since, 3),
        "instances": list((notice.impact and notice.impact.members) or notice.instances),
        "summary": (_describe_end if notice.state == "ended" else _describe_start)(notice, summary),
        "effect": effect,
        "command": kind.command.format_map(names),
    }


def _describe_start(notice: Notice, summary: str) -> str:
    alarm, impact = notice.alarm, notice.impact or Impact()
    if impact.members and alarm.name == DOWN:
        problem, colon, cause = summary.partition(":")
        summary = f"{problem}{_on_members(notice)}{colon}{cause}"
    sentences = [alarm.lead, alarm.moves, summary]
    if impact.members and alarm.name != DOWN:
        sentences.append(f"Accord has seen this{_on_members(notice)}")
    if notice.is_harmless:
        sentences.append("No requests are failing there, and other members can reach the backends")
    elif impact.failed and alarm.name in (DOWN, OVERLOADED):
        where = " there" if impact.members else ""
        sentences.append(
            f"In the last minute, {impact.failed:,} of {impact.requests:,} requests failed{where}"
        )
    return ". ".join(filter(None, sentences))


def _describe_end(notice: Notice, summary: str) -> str:
    alarm, duration = notice.alarm, format_duration_in_prose(notice.lasted_s)
    subject = _without_markup(alarm.subject)
    if notice.ending == "removed":
        upstream = _without_markup(alarm.upstream)
        removal = f"{upstream} was removed from the config, {duration} after the problem began"
        return f"Member {subject} was removed" if alarm.name in ABSENCES else removal
    if notice.ending == "unchecked":
        change = (
            "it was drained, removed or overridden" if notice.is_withdrawn else "its health check was removed"
        )
        return f"{subject} may still be down: {change} {duration} after it began to fail"
    if notice.ending == "silent":
        return (
            f"{subject} may still be down, {duration} after it began to fail: for an hour, no request has"
            " shown whether it works"
        )
    if alarm.name == DOWN:
        state = "is no longer at risk" if alarm.is_only_risk else "works again"
        return f"{subject} {state}{_on_members(notice) if notice.is_harmless else ''}, after {duration}"
    if alarm.name == NO_QUORUM:
        return f"{subject} was cut off from the cluster" + (
            f" for {notice.lasted_s:,.0f} s" if notice.lasted_s else ""
        )
    return summary


def _on_members(notice: Notice) -> str:
    *others, last = map(_without_markup, notice.impact.members if notice.impact else ())
    return f" on {', '.join(others)} and {last}" if others else f" on {last}"


def _without_markup(subject: str) -> str:
    """Percent-encode mentions and Markdown, which a token could put into the path of a Unix socket."""
    return quote(subject, safe="/:[]*+%", errors="replace")


def _abridge(texts: Sequence[str], separator: str) -> str:
    more = len(texts) - SUBJECTS_NAMED_MAX
    return separator.join(texts[:SUBJECTS_NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")


def _line(events: Sequence[NotifiedEvent]) -> str:
    first = events[0]
    subjects = _abridge([_without_markup(each["subject"]) for each in events], ", ")
    if first["state"] == "ended" and (first["alarm"] in (NO_QUORUM, DOWN) or not first["resolved"]):
        summaries = _abridge(list(dict.fromkeys(each["summary"] for each in events)), "; ")
        return f"[{'resolved' if first['resolved'] else 'ended'}] {first['alarm']}: {summaries}."
    if first["state"] == "ended":
        return f"[resolved] The alarm {first['alarm']} has ended for {subjects}."
    others = f" In all, {len(events):,} are affected: {subjects}." if len(events) > 1 else ""
    where = f" on {first['instances'][0]}" if first["instances"] else ""
    problem = f"[{first['severity']}] {first['alarm']}: {first['summary']}.{others}"
    return f"{problem} {first['effect']}. Run `{first['command']}`{where}."
