"""
Decides what to notify, and when. This module does no I/O.

The outbox holds the latest notice about each problem, and whether it was delivered. The members merge their
outboxes, so that any of them can continue where another has stopped. They do not use the cluster log for
this, because notifications matter most when it has no quorum or no disk space.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from math import inf
from typing import Final, Literal

import orjson

from lb.alarms.fair_order import in_fair_order
from lb.alarms.impact import (
    Ending,
    Impact,
    MemberStates,
    UpstreamState,
    outage_ending,
    outage_impact,
    reported_impact,
)
from lb.alarms.outage import SILENCE_S
from lb.support.fast_dataclass import dataclass
from lb.telemetry.alarm_kinds import ALARMS, CRITICAL, upstream_of

NO_QUORUM: Final = "no-quorum"
DOWN: Final = "upstream-down"
# These are only warnings while they are confined to members without clients.
OUTAGES: Final = (DOWN, "no-primary", "primary-disputed")
ABSENCES: Final = ("member-down", "member-stopped")  # The removal of the member ends these.
OVERLOADED: Final = "upstream-overloaded"
AT_RISK: Final = "is at risk"  # Starts the detail of `upstream-down` while requests can still succeed.
NOTICES_MAX: Final = 8_000
NOTICES_BYTES_MAX: Final = 2 << 20  # They must fit into one message between members.
RETAIN_S: Final = 3_600.0  # How long a notice is retried, and how long a problem's end is remembered.
RELAPSE_S: Final = 900.0  # An alarm that returns within this time is flapping.
END_DELAYS_S: Final = (5.0, 60.0, 900.0)  # How long an alarm must stay away, by its number of relapses.
# If a member that reported an outage is away, its clients' requests need this long to time out on another.
MOVED_OUTAGE_S: Final = 90.0
UNCHECKED_S: Final = 60.0  # The wait for a page after a failing check is removed. TCP upstreams have none.
EASED_S: Final = 30.0  # An outage must spare all clients for this long before it is reported as a warning.
# A message waits until no notice has been added for `GROUP_S`, but at most for `GROUP_MAX_S`.
GROUP_S: Final = 3.0
GROUP_MAX_S: Final = 15.0
RETRY_DELAYS_S: Final = (2.0, 5.0, 10.0, 20.0, 30.0, 60.0)  # The last one repeats.
HANDOVER_FAILURES: Final = 3  # After this many failed attempts in a row, another member tries too.
# After this many messages within `BURST_S`, further ones with the same `_news_of` are `THROTTLED_S` apart.
BURST_MESSAGES_MAX: Final = 20
BURST_S: Final = 3_600.0
THROTTLED_S: Final = 180.0


@dataclass(frozen=True, slots=True)
class ReportedAlarm:
    """
    A member's alarm, as in `Finding`.

    Attributes:
        is_due: It has lasted long enough to be notified.
        lead: A sentence that precedes the summary, such as the effect on a virtual address.
        is_confirmed: Failed requests, and not only health checks, show that the upstream is down.
        moves: A sentence about the virtual addresses that have left the member during this outage.
    """

    name: str
    subject: str
    detail: str
    since: float
    is_due: bool = True
    lead: str = ""
    is_confirmed: bool = False
    moves: str = ""

    @property
    def is_only_risk(self) -> bool:
        """Whether this warns of an outage that has not begun."""
        return self.detail.startswith(AT_RISK)

    @property
    def upstream(self) -> str:
        """The upstream that has the problem, or ""."""
        return upstream_of(self.name, self.subject)

    @property
    def key(self) -> tuple[str, str]:
        """The identity of the problem, which is the same on all members."""
        kind = ALARMS.get(self.name)
        return (kind.topic if kind else "") or self.name, self.subject


@dataclass(frozen=True, slots=True)
class Notice:
    """
    The start or end of a problem, or a single event, at the Unix time `at`.

    Attributes:
        instances: The members that have reported the problem.
        is_done: It was delivered, or Accord has given up.
        lasted_s: The duration of a problem that has ended, or 0 if it is unknown.
        needs_page: Only a working page resolves this outage.
        had_checks: The upstream had a health check when this outage began.
        is_withdrawn: The alarm has ended because its backend was taken out of service, or overridden. Older
            members reject a new `ending`, so it is "unchecked".
    """

    alarm: ReportedAlarm
    state: Literal["started", "ended", "occurred"]
    at: float
    instances: tuple[str, ...] = ()
    relapses: int = 0
    is_done: bool = False
    lasted_s: float = 0.0
    impact: Impact | None = None
    needs_page: bool = False
    had_checks: bool = False
    ending: Ending = "resolved"
    is_withdrawn: bool = False

    @property
    def is_harmless(self) -> bool:
        """Whether this is about an outage on members on which no client depends."""
        return self.alarm.name in OUTAGES and self.impact is not None and self.impact.is_harmless

    def supersedes(self, other: Notice | None) -> bool:
        """Return whether this is newer than another notice about the same problem."""
        return other is None or self._version() > other._version()

    def _version(self) -> tuple[float, bool, int, bool]:
        return self.at, self.is_done, len(self.instances), self.needs_page


class Outbox:
    """The notices, and the timers of the member that sends them. `now` is monotonic, `wall` is Unix time."""

    def __init__(self) -> None:
        self.notices: dict[tuple[str, str], Notice] = {}
        self._absent_since: dict[tuple[str, str], float] = {}
        self._eased_since: dict[tuple[str, str], float] = {}
        self._first_added = inf
        self._last_added = -inf
        self._not_before = -inf
        self._throttled_until = -inf
        self._failures = 0
        self._sent_at: deque[float] = deque(maxlen=BURST_MESSAGES_MAX)
        self._news_sent_at: dict[tuple[str, str, str], float] = {}

    @property
    def is_stuck(self) -> bool:
        """Whether notices are waiting because this member's attempts keep failing."""
        return self._failures >= HANDOVER_FAILURES and not all(each.is_done for each in self.notices.values())

    def was_delivered(self, notice: Notice, wall: float) -> bool:
        """Return whether any member has delivered this notice, or a later one about its problem."""
        latest = self.notices.get(notice.alarm.key)
        return latest is not None and latest.is_done and wall - latest.at < RETAIN_S

    def merge(self, notices: Iterable[Notice]) -> None:
        """Adopt those of `notices` that are news."""
        has_changed = False
        for each in notices:
            if each.supersedes(self.notices.get(each.alarm.key)):
                self.notices[each.alarm.key] = each
                self._absent_since.pop(each.alarm.key, None)
                has_changed = True
        if has_changed:
            self.notices = {each.alarm.key: each for each in _within_limits(self.notices.values())}

    def observe(
        self,
        reports: Mapping[str, Sequence[ReportedAlarm]],
        uncertain: Container[str],
        now: float,
        wall: float,
        upstreams: Mapping[str, MemberStates] | None = None,
        *,
        is_out_of_service: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """
        Add notices for the problems that have started or ended.

        Args:
            reports: The alarms of each member that responded.
            uncertain: The members that did not respond, or have only just started. A problem does not end
                while all members that have reported it are uncertain, unless a page on another can end it.
            upstreams: The members' views of the upstreams that have a problem.
            is_out_of_service: Tells that about a backend, given as `UPSTREAM/KEY`.
        """
        upstreams = upstreams or {}
        seen: dict[tuple[str, str], dict[str, ReportedAlarm]] = {}
        for member, reported in reports.items():
            for alarm in reported:
                seen.setdefault(alarm.key, {})[member] = alarm
        self._absent_since = {
            key: self._absent_since.get(key, now)
            for key, notice in self.notices.items()
            if notice.state == "started"
            and key not in seen
            and (notice.needs_page or any(each not in uncertain for each in notice.instances))
        }
        self._eased_since = {
            key: self._eased_since.get(key, now)
            for key, alarms in seen.items()
            if key[0] in OUTAGES and outage_impact(alarms, upstreams.get(key[1], {})).is_harmless
        }
        changes = []
        for key, alarms in seen.items():
            states = upstreams.get(next(iter(alarms.values())).upstream, {})
            if changed := self._start(key, alarms, states, now, wall):
                changes.append(changed)
        for key, since in self._absent_since.items():
            notice = self.notices[key]
            states = upstreams.get(notice.alarm.upstream, {})
            if ending := _ending(notice, states, uncertain, now - since):
                if ending == "resolved" and _is_withdrawn(notice, states, is_out_of_service):
                    notice, ending = replace(notice, is_withdrawn=True), "unchecked"
                at = _time_after(notice, wall)
                lasted_s = max(0.0, wall - (now - since) - notice.alarm.since)
                changes.append(
                    replace(notice, state="ended", at=at, is_done=False, lasted_s=lasted_s, ending=ending)
                )
        self.merge(changes)
        if any(each.at >= wall and each.alarm.key in self.notices for each in changes):
            self._first_added = min(self._first_added, now)
            self._last_added = now

    def end_absences_of_removed(self, members: Container[str], wall: float) -> None:
        """
        End the reported absence of each member that is no longer among `members`.

        If the config still lists it, `member-missing` would otherwise continue the problem without a message.
        """
        self.merge(
            [
                replace(each, state="ended", at=_time_after(each, wall), is_done=False, ending="removed")
                for each in self.notices.values()
                if each.state == "started"
                and each.alarm.name in ABSENCES
                and each.alarm.subject not in members
            ]
        )

    def withdraw(self, alarm: ReportedAlarm, member: str) -> None:
        """Forget an undelivered start that only `member` has reported. `observe` may add it again."""
        notice = self.notices.get(alarm.key)
        if notice and notice.state == "started" and not notice.is_done and notice.instances == (member,):
            del self.notices[alarm.key]

    def stand_by(self) -> None:
        """Stop the timers, because another member observes the alarms."""
        self._absent_since = {}
        self._eased_since = {}
        self._first_added = inf

    def next_message(self, now: float) -> list[Notice]:
        """Return the notices to send now, if any. Report the result with `on_delivered` or `on_failed`."""
        is_collecting = now < min(self._last_added + GROUP_S, self._first_added + GROUP_MAX_S)
        if is_collecting or now < self._not_before:
            return []
        self._first_added = inf
        waiting = [each for each in self.notices.values() if not each.is_done]
        # A stream of failing backends must not delay the news of a dead member.
        is_more_of_the_same = all(
            now - self._news_sent_at.get(_news_of(each), -inf) < BURST_S for each in waiting
        )
        return [] if is_more_of_the_same and now < self._throttled_until else waiting

    def on_delivered(self, notices: Sequence[Notice], now: float) -> None:
        """Record that the receiver has accepted a message."""
        self.merge(replace(each, is_done=True) for each in notices)
        self._failures = 0
        self._sent_at.append(now)
        recent = {news: at for news, at in self._news_sent_at.items() if now - at < BURST_S}
        self._news_sent_at = recent | {_news_of(each): now for each in notices}
        if len(self._sent_at) == BURST_MESSAGES_MAX and now - self._sent_at[0] < BURST_S:
            self._throttled_until = now + THROTTLED_S

    def on_failed(self, now: float) -> None:
        """Postpone the next attempt, which will include any newer notices."""
        self._not_before = now + RETRY_DELAYS_S[min(self._failures, len(RETRY_DELAYS_S) - 1)]
        self._failures += 1

    def expire(self, wall: float) -> int:
        """Forget the old notices, except about lasting problems. Return how many were never delivered."""
        old = {key: each for key, each in self.notices.items() if wall - each.at > RETAIN_S}
        for key, each in old.items():
            if each.state != "started":
                del self.notices[key]
            elif not each.is_done:
                self.notices[key] = replace(each, is_done=True)
        return sum(not each.is_done for each in old.values())

    def _start(
        self,
        key: tuple[str, str],
        alarms: Mapping[str, ReportedAlarm],
        states: MemberStates,
        now: float,
        wall: float,
    ) -> Notice | None:
        """Return the new version of the notice about a current problem, or None if it needs none."""
        known = self.notices.get(key)
        if known is not None and known.state == "started":
            needs_page = known.needs_page or _needs_page(known.alarm, states)
            instances = tuple(sorted({*known.instances, *alarms}))
            notice = replace(known, instances=instances, needs_page=needs_page)
            if known.alarm.name in OUTAGES:
                notice = _revise_outage(notice, alarms, states, now - self._eased_since.get(key, now), wall)
            return None if notice == known else notice
        due = [each for each in alarms.values() if each.is_due]
        if not due:
            return None
        first = replace(min(due, key=lambda each: each.since), moves=_moves(due))
        relapses = 0
        if known is not None and known.alarm.name == first.name and wall - known.at < RELAPSE_S:
            relapses = known.relapses + 1
        notice = Notice(first, "started", _time_after(known, wall), tuple(sorted(alarms)), relapses)
        if not states:
            return notice
        if first.name not in OUTAGES:
            return replace(notice, impact=reported_impact(alarms, states))
        # The outage began with its first failure, which precedes the alarm.
        first = replace(first, since=min(first.since, *(wall - each.down_s for each in states.values())))
        return replace(
            notice,
            alarm=first,
            impact=outage_impact(alarms, states),
            needs_page=_needs_page(first, states),
            had_checks=any(each.has_checks for name, each in states.items() if name in alarms),
        )


def _moves(alarms: Iterable[ReportedAlarm]) -> str:
    return ", ".join(sorted({each.moves for each in alarms if each.moves}))


def _needs_page(alarm: ReportedAlarm, states: MemberStates) -> bool:
    return alarm.name == DOWN and any(each.needs_page for each in states.values())


def _revise_outage(
    notice: Notice, alarms: Mapping[str, ReportedAlarm], states: MemberStates, eased_s: float, wall: float
) -> Notice:
    """Return a notice to send if the last message has become untrue, and otherwise `notice`."""
    due = [each for each in alarms.values() if each.is_due]
    if not due:
        return notice
    worst = max(due, key=lambda each: (not each.is_only_risk, each.is_confirmed))
    impact, relapses = outage_impact(alarms, states), notice.relapses
    named = set(notice.impact.members if notice.impact else ())
    if notice.is_harmless:
        # The spared members may merely have missed a poll, so their absence is not enough.
        has_spread = (
            bool(states) and not named.issuperset(alarms) and not reported_impact(alarms, states).members
        )
        is_untrue = has_spread or any(
            each.has_affected_clients for name, each in states.items() if name in alarms
        )
        relapses += 1
    elif impact.is_harmless:
        is_untrue = eased_s >= max(EASED_S, _end_delay(notice, ()))
    else:
        has_spread = bool(named and states) and not impact.members and not named.issuperset(alarms)
        is_untrue = has_spread or (
            notice.alarm.is_only_risk and worst.is_confirmed and not worst.is_only_risk
        )
    moves = _moves(due) or notice.alarm.moves
    if not is_untrue and (notice.alarm.moves or not moves):  # Only the first move causes a message.
        return notice
    worst = replace(worst, moves=moves)
    if worst.is_only_risk == notice.alarm.is_only_risk:
        worst = replace(worst, since=notice.alarm.since)
    return replace(
        notice, alarm=worst, at=_time_after(notice, wall), relapses=relapses, is_done=False, impact=impact
    )


def _ending(
    notice: Notice, states: MemberStates, uncertain: Container[str], absent_s: float
) -> Ending | None:
    """Return how a problem that no member has reported for `absent_s` has ended, or None to wait."""
    if notice.alarm.name == NO_QUORUM and not notice.is_done:
        return "resolved"  # A member that has returned should not first announce that it is cut off.
    if absent_s < _end_delay(notice, uncertain) or any(each.in_maintenance for each in states.values()):
        return None
    witnesses = [each for name, each in states.items() if name in notice.instances] or states.values()
    if witnesses and not any(each.is_configured for each in witnesses):
        return "removed"
    if notice.alarm.name == DOWN and witnesses and not notice.needs_page:
        # An override, a new backend, a removed check or `notify.exclude` only ends the reports.
        has_worked = any(each.worked_s <= absent_s for each in states.values())
        has_passed = any(each.passes_checks for each in witnesses if each.has_checks or not notice.had_checks)
        if not has_worked and not has_passed:
            return _ending_without_evidence(notice, witnesses, absent_s)
    if states and (notice.needs_page or notice.alarm.is_confirmed):
        return outage_ending(states.values(), absent_s, needs_page=notice.needs_page)
    return "resolved"


def _is_withdrawn(notice: Notice, states: MemberStates, is_out_of_service: Callable[[str], bool]) -> bool:
    """Return whether an alarm concerns a backend that Accord no longer judges, so it may still be broken."""
    topic, subject = notice.alarm.key
    key = subject.partition("/")[2]
    is_forced = any(key in each.forced for name, each in states.items() if name in notice.instances)
    return topic == "backend" and (is_forced or is_out_of_service(subject))


def _ending_without_evidence(
    notice: Notice, witnesses: Iterable[UpstreamState], absent_s: float
) -> Ending | None:
    if notice.had_checks and not any(each.has_checks for each in witnesses):
        return "unchecked" if absent_s >= UNCHECKED_S else None
    return "silent" if absent_s >= SILENCE_S else None


def _end_delay(notice: Notice, uncertain: Container[str]) -> float:
    delay_s = END_DELAYS_S[min(notice.relapses, len(END_DELAYS_S) - 1)]
    may_have_moved = notice.alarm.is_confirmed and any(each in uncertain for each in notice.instances)
    return max(delay_s, MOVED_OUTAGE_S) if may_have_moved else delay_s


def _news_of(notice: Notice) -> tuple[str, str, str]:
    """
    Return what the notices that are throttled together have in common.

    A token can take its own upstream down at will, which must not delay the news of another's outage.
    """
    alarm = notice.alarm
    kind = ALARMS.get(alarm.name)
    return alarm.name, notice.state, alarm.subject if kind and kind.severity == CRITICAL else ""


def _within_limits(notices: Iterable[Notice]) -> list[Notice]:
    """Return those that fit. The oldest are kept, or the problems that do not fit would be sent again."""
    ordered = sorted(notices, key=lambda each: (each.state != "started", each.at, each.alarm.key))
    ordered = in_fair_order(ordered, lambda each: each.alarm.key)[:NOTICES_MAX]
    sizes = accumulate(len(orjson.dumps((each.alarm, each.instances, each.impact))) for each in ordered)
    return [each for each, size in zip(ordered, sizes, strict=True) if size <= NOTICES_BYTES_MAX]


def _time_after(previous: Notice | None, wall: float) -> float:
    """Return the time for the next notice, which must be later even if another member's clock is ahead."""
    return wall if previous is None else max(wall, previous.at + 0.001)
