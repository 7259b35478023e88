"""Combines the alarms of all members into the list that the clients print. This module does no I/O."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from lb.admin import api_types as api
from lb.alarms.active import LISTED_MAX, ActiveAlarm, Finding, first_of_each_name
from lb.alarms.cluster_checks import CLUSTER, missing_member_findings
from lb.cluster.log.status import ClusterStatus
from lb.support.grouped_messages import labelled_lines
from lb.telemetry.alarm_kinds import ALARMS, SEVERITIES, WARNING, AlarmKind

DEGRADED: Final = "cluster-degraded"
# The kind of `DEGRADED`, which is not an alarm, and of the alarms of a later release.
OTHER_KIND: Final = AlarmKind(WARNING, "cluster", summary="", effect="", command="lb cluster status")
OUTAGES: Final = "upstream-down", "no-primary"  # They come before the other problems of their severity.
OF_REQUESTS: Final = "requests-failed", "requests-queued"


class _Sighting(NamedTuple):
    """An alarm of `instance`, or a finding that is no instance's alarm, if that is empty."""

    finding: Finding
    instance: str = ""
    since: float | None = None

    @property
    def kind(self) -> AlarmKind:
        return ALARMS.get(self.finding.name, OTHER_KIND)

    @property
    def identity(self) -> tuple[str, ...]:
        """What the sightings of one problem have in common."""
        name, subject, text, *_ = finding = self.finding
        if self.kind.has_figures:
            return name, finding.severity, subject, ""
        if finding.common_text or subject == self.instance:
            return name, finding.severity, "", finding.common_text or text
        return name, finding.severity, subject, text


def list_problems(
    own_name: str, alarms: Sequence[ActiveAlarm], of_traffic: Iterable[Finding], cluster: ClusterStatus
) -> api.ProblemLists:
    """
    Return the problems of the cluster, the worst first, and the published lists that overlap with them.

    Args:
        alarms: This instance's alarms. Those of the other members come from their last status reports.
        of_traffic: The findings in the traffic of the instances that the client has selected.
    """
    own = [_Sighting(each.finding, own_name, round(each.since, 3)) for each in alarms]
    reported = list(_reported_alarms(cluster))
    missing = map(_Sighting, missing_member_findings(cluster))
    known = {each.finding.subject for each in (*own, *reported) if each.kind.view == "upstreams"}
    # An alarm about a backend knows more than the figures do. Otherwise they come first, so that their text
    # is used, which covers all selected instances.
    measured = [
        _Sighting(each)
        for each in of_traffic
        if not (each.name == "backend-degraded" and each.subject in known)
    ]
    groups: dict[tuple[str, ...], list[_Sighting]] = {}
    for each in sorted((*measured, *own, *reported, *missing), key=_rank):
        groups.setdefault(each.identity, []).append(each)
    problems = _limited([_merge(group, own_name) for group in groups.values()])
    if cluster.degradation:
        _add_degradation(problems, cluster.degradation, own_name)
    return {
        "problems": problems,
        "alarms": [each.to_dict() for each in first_of_each_name(alarms)],
        "member_problems": _member_lines(reported, cluster),
    }


def _reported_alarms(cluster: ClusterStatus) -> Iterator[_Sighting]:
    for member in cluster.members:
        starts = cluster.alarm_starts.get(member.name, {})
        for name, texts in cluster.alarm_subjects.get(member.name, {}).items():
            severity = ALARMS.get(name, OTHER_KIND).severity
            for subject, text in texts.items():
                finding = Finding(name, subject, text, lowered_to=severity)
                yield _Sighting(finding, member.name, starts.get(name, {}).get(subject))


def _rank(sighting: _Sighting) -> tuple[int, bool, float]:
    finding = sighting.finding
    return SEVERITIES.index(finding.severity), finding.name not in OUTAGES, finding.deadline


def _merge(group: Sequence[_Sighting], own_name: str) -> api.ActiveProblem:
    first = group[0]
    name, _, text, *_ = first.finding
    instances = sorted({each.instance for each in group} - {""})
    subjects = sorted({each.finding.subject for each in group})
    is_elsewhere = bool(instances) and own_name not in instances
    if first.finding.common_text and len(subjects) > 1:
        text = f"{', '.join(subjects)}: {first.finding.common_text}"
    # Without a name, a text about requests would seem to describe the selected instances.
    elif set(instances) - {own_name} or (name in OF_REQUESTS and first.instance):
        text = f"{', '.join(instances)}: {text}"
    return {
        "kind": name,
        "severity": first.finding.severity,
        "subjects": subjects,
        "instances": instances,
        "since": min((each.since for each in group if each.since is not None), default=None),
        "text": text,
        "notes": list(first.finding.notes),
        "view": "cluster" if is_elsewhere and first.kind.view == "instance" else first.kind.view,
    }


def _limited(problems: Sequence[api.ActiveProblem]) -> list[api.ActiveProblem]:
    """Keep `LISTED_MAX` problems of each kind and set of instances. The last of them counts the rest."""
    totals = Counter((each["kind"], *each["instances"]) for each in problems)
    counts = Counter[tuple[str, ...]]()
    listed = []
    for each in problems:
        key = each["kind"], *each["instances"]
        counts[key] += 1
        if counts[key] <= LISTED_MAX:
            listed.append(each)
        if counts[key] == LISTED_MAX < totals[key]:
            each["notes"].append(f"and {totals[key] - LISTED_MAX:,} more of this kind")
    return listed


def _add_degradation(problems: list[api.ActiveProblem], text: str, own_name: str) -> None:
    """Explain an absent member's effect on the cluster. The text can also have causes that raise no alarm."""
    for each in problems:
        if each["kind"] in ("member-down", "member-stopped"):
            each["notes"].append(text)
            return
    problems.append(_merge([_Sighting(Finding(DEGRADED, CLUSTER, text, lowered_to=WARNING))], own_name))
    problems.sort(key=lambda each: SEVERITIES.index(each["severity"]))


def _member_lines(reported: Iterable[_Sighting], cluster: ClusterStatus) -> list[str]:
    """Return the first text of each member's alarms of one name. Equal ones share a line."""
    first: dict[tuple[str, str], tuple[str, str]] = {}
    for each in reported:
        first.setdefault((each.instance, each.finding.name), (each.instance, each.finding.text))
    return labelled_lines([*first.values(), *cluster.non_members.items()])
