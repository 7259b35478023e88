"""The list of active alarms, with their start times. This module does no I/O."""

from collections import Counter
from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.alarms.fair_order import in_fair_order
from lb.telemetry.alarm_kinds import ALARMS, GLITCH_S, SEVERITIES, TRANSITION_S, Severity, upstream_of

SUBJECTS_MAX: Final = 2_000  # Alarms of one name. The oldest of each upstream are kept.
LISTED_MAX: Final = 50  # Alarms of one name in a response, or in the log lines of one refresh.


class Finding(NamedTuple):
    """
    A problem that a check has found.

    Attributes:
        name: A key of `ALARMS`.
        subject: What has the problem, such as an instance, or a backend as `UPSTREAM/KEY`.
        text: The description for the status and the log. It is never sent in a notification.
        detail: A phrase for notifications. It must not quote a client, a backend, an error or a file.
        delay_s: Replaces the kind's delay, if it is longer.
        lowered_to: Replaces the kind's severity. See `lb.alarms.severity`.
        notes: Further lines for `lb status`.
        common_text: The description without its subject. Findings with the same one are listed together.
        deadline: The Unix time at which clients begin to suffer. The earliest is listed first.
    """

    name: str
    subject: str
    text: str
    detail: str = ""
    delay_s: float = 0.0
    lowered_to: Severity | None = None
    notes: tuple[str, ...] = ()
    common_text: str = ""
    deadline: float = inf

    @property
    def severity(self) -> Severity:
        """How urgent the problem is."""
        return self.lowered_to or ALARMS[self.name].severity

    @property
    def upstream(self) -> str:
        """The upstream that has the problem, or ""."""
        return upstream_of(self.name, self.subject)


class ActiveAlarm(NamedTuple):
    """A finding, and when it was first made: `since` is Unix time, and `started` is monotonic time."""

    finding: Finding
    since: float
    started: float

    def should_log(self, now: float) -> bool:
        """Return whether to log it by now. Some alarms appear briefly in every start or election."""
        return ALARMS[self.finding.name].delay_s <= GLITCH_S or now - self.started >= TRANSITION_S

    def should_notify(self, now: float) -> bool:
        """Return whether it has lasted long enough for a notification."""
        return now - self.started >= max(ALARMS[self.finding.name].delay_s, self.finding.delay_s)

    def to_dict(self) -> api.Alarm:
        """Return the alarm in the admin API's JSON format."""
        kind = ALARMS[self.finding.name]
        return {
            "alarm": self.finding.name,
            "severity": self.finding.severity,
            "subject": self.finding.subject,
            "since": round(self.since, 3),
            "text": self.finding.text,
            "view": kind.view,
        }


ActiveAlarms = dict[tuple[str, str], ActiveAlarm]  # By name and subject.


def update_alarms(known: ActiveAlarms, findings: Iterable[Finding], now: float, wall: float) -> ActiveAlarms:
    """Return the alarms for `findings`, the most severe first. Those in `known` keep their start time."""
    known_first = sorted(findings, key=lambda each: (each.name, each.subject) not in known)
    ordered = in_fair_order(known_first, lambda each: (each.name, each.subject))
    alarms: ActiveAlarms = {}
    counts = Counter[str]()
    for finding in sorted(ordered, key=lambda each: SEVERITIES.index(each.severity)):
        key = finding.name, finding.subject
        if same := alarms.get(key):
            text = f"{same.finding.text}; {finding.text}"
            alarms[key] = same._replace(finding=finding._replace(text=text))
        elif counts[finding.name] < SUBJECTS_MAX:
            counts[finding.name] += 1
            before = known.get(key)
            alarms[key] = before._replace(finding=finding) if before else ActiveAlarm(finding, wall, now)
    return alarms


def first_of_each_name(alarms: Iterable[ActiveAlarm]) -> list[ActiveAlarm]:
    """Return the first `LISTED_MAX` alarms of each name."""
    counts = Counter[str]()
    listed = []
    for each in alarms:
        counts[each.finding.name] += 1
        if counts[each.finding.name] <= LISTED_MAX:
            listed.append(each)
    return listed
