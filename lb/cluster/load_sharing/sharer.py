"""
Decides which reports to send, and passes those of other members on to the workers.

This module does no I/O. Every `now` argument is this machine's monotonic time in seconds.
"""

from collections.abc import Collection, Mapping, Sequence
from math import exp, inf
from typing import Final, NamedTuple

from lb.balance import load_figures as figures
from lb.cluster.load_sharing.reports import (
    LoadReport,
    decode_report,
    encode_report,
    encode_upstreams,
)
from lb.cluster.load_sharing.survey import DURATION_MIN_S, BusyUpstream
from lb.cluster.load_sharing.weighing import Hint, remote_loads, remote_means

ANNOUNCE_S: Final = 1.0  # The interval of reports to a member that has no traffic for the same upstreams.
FORGET_S: Final = 2.5  # A member that has been silent for this long has no traffic.
# The interval of all other reports follows the duration of the requests, within these limits.
REPORTS_PER_DURATION: Final = 8
INTERVAL_MIN_S: Final = 0.033
INTERVAL_S_MAX: Final = 0.1
# Each shared upstream and endpoint adds to the minimum, so that the CPU time stays about the same.
UPSTREAM_S: Final = 0.0008
ENDPOINT_S: Final = 0.00025
# These totals for all receivers take precedence, and bound the CPU time in a large cluster.
REPORTS_PER_S_MAX: Final = 200
COUNTS_PER_S_MAX: Final = 30_000
# For a single small upstream, reports take effect as they arrive. Otherwise, they wait for the next tick.
PROMPT_ENDPOINTS_MAX: Final = 24
WRITES_PER_INTERVAL_MAX: Final = 4
# A count has no effect after the sum of these, even if the controller stops.
AGE_S_MAX: Final = 0.6
WRITE_LIFETIME_S_MAX: Final = 0.35
MEAN_S: Final = 1.0  # The time constant of the mean counts, with which zones are compared.

_Means = dict[int, dict[int, float]]  # The moving averages of one member's counts, by upstream and endpoint.


class _Received(NamedTuple):
    report: LoadReport
    at: float
    means: _Means

    def age_s(self, now: float) -> float:
        """Estimate the age of the counts. It is infinite if they may be older than `AGE_S_MAX`."""
        echo = self.report.echo
        if not echo or not now - AGE_S_MAX < echo <= self.at:
            return inf
        return now - (echo + self.at) / 2  # The report was made between these two times.


class LoadSharer:
    """
    One member's side of load sharing. Call `tick` every `interval_s`.

    Attributes:
        upstreams: The result of the latest survey, which the caller renews every `ANNOUNCE_S`.
    """

    def __init__(self) -> None:
        self.upstreams: Sequence[BusyUpstream] = ()
        self.interval_s = ANNOUNCE_S
        self._received: dict[int, _Received] = {}
        self._shared: Sequence[BusyUpstream] = ()  # Those for which another member has traffic too.
        self._announced_at = self._ticked_at = self._written_at = -inf
        self._used_until: dict[int, float] = {}

    def members_in_use(self, now: float) -> list[int]:
        """Return the members whose counts the workers are using."""
        return [member for member, until in self._used_until.items() if now < until]

    def receive(self, member: int, data: bytes, now: float) -> None:
        """Use a member's report. Raise MalformedReportError, and change nothing, if it is malformed."""
        report = decode_report(data)
        self._received[member] = _Received(report, now, self._update_means(member, report, now))
        if now - self._ticked_at >= ANNOUNCE_S:
            return  # After a long pause of this process, the records may belong to other endpoints.
        is_due = now - self._written_at >= self.interval_s / WRITES_PER_INTERVAL_MAX
        if is_due and len(self._shared) == 1 and len(self._shared[0].endpoints) <= PROMPT_ENDPOINTS_MAX:
            self._write_loads(now)

    def _update_means(self, member: int, report: LoadReport, now: float) -> _Means:
        """Return a member's means after its `report`, for the upstreams that prefer zones."""
        last = self._received.get(member)
        means: _Means = {}
        for upstream in self._shared:
            if (
                last is None
                or upstream.id not in report.upstreams
                or not upstream.words[figures.PREFERS_ZONE]
            ):
                continue
            counts, kept = report.upstreams[upstream.id], exp((last.at - now) / MEAN_S)
            before = last.means.get(upstream.id, counts)
            means[upstream.id] = {
                id_: kept * before.get(id_, 0) + (1 - kept) * counts.get(id_, 0) for id_ in upstream.endpoints
            }
        return means

    def tick(self, members: Collection[int], now: float) -> dict[int, bytes]:
        """Return the reports to send, by member ID. `members` are those that are connected."""
        self._received = {
            member: each
            for member, each in self._received.items()
            if member in members and now - each.at < FORGET_S
        }
        own = {each.id for each in self.upstreams}
        common = {member: own.intersection(each.report.upstreams) for member, each in self._received.items()}
        partners = [member for member, ids in common.items() if ids]
        shared_ids: set[int] = set().union(*common.values())
        self._shared = [each for each in self.upstreams if each.id in shared_ids]
        self.interval_s = report_interval_s(self._shared, len(partners))
        if self._written_at <= self._ticked_at:
            self._write_loads(now)
        self._ticked_at = now
        receivers: Collection[int] = partners
        if own and now - self._announced_at > ANNOUNCE_S - INTERVAL_MIN_S:  # A timer can be slightly early.
            receivers, self._announced_at = members, now
        body = encode_upstreams(
            {each.id: each.counts(now) if each.id in shared_ids else {} for each in self.upstreams}
        )
        return {member: encode_report(now, self._echo(member, now), body) for member in receivers}

    def _echo(self, member: int, now: float) -> float:
        last = self._received.get(member)
        return 0.0 if last is None else last.report.sent_at + (now - last.at)

    def _write_loads(self, now: float) -> None:
        self._written_at = now
        reports = [(member, each, each.age_s(now)) for member, each in self._received.items()]
        used_until = {}
        for upstream in self._shared:
            hints, means = {}, {}
            is_brief = upstream.duration_s < DURATION_MIN_S
            for member, (report, _, member_means), age_s in reports:
                if not is_brief and age_s < upstream.duration_s and upstream.id in report.upstreams:
                    hints[member] = Hint(report.upstreams[upstream.id], age_s / upstream.duration_s)
                if age_s < inf and upstream.id in member_means:
                    means[member] = member_means[upstream.id]
            used_until.update(dict.fromkeys((*hints, *means), now + WRITE_LIFETIME_S_MAX))
            _write_upstream(upstream, hints, means, now)
        self._used_until = used_until


def _write_upstream(
    upstream: BusyUpstream, hints: Mapping[int, Hint], means: Mapping[int, Mapping[int, float]], now: float
) -> None:
    """Give the workers the other members' counts and their means, both of which are by member."""
    endpoints = upstream.endpoints if hints or means else {}
    errors = {id_: figures.error_load(words, now) for id_, words in endpoints.items()}
    if hints:
        for id_, load in remote_loads(list(hints.values()), errors).items():
            endpoints[id_][figures.REMOTE] = load
    if means:
        for id_, load in remote_means(means, hints, errors).items():
            endpoints[id_][figures.REMOTE_MEAN] = load
    # The means leave out what the counts cover, so an endpoint would look idle if those expired first.
    lifetime_s = WRITE_LIFETIME_S_MAX if means else min(WRITE_LIFETIME_S_MAX, upstream.duration_s / 2)
    upstream.words[figures.REMOTE_UNTIL] = now + lifetime_s if hints else 0.0
    upstream.words[figures.REMOTE_MEAN_UNTIL] = now + WRITE_LIFETIME_S_MAX if means else 0.0


def report_interval_s(shared: Sequence[BusyUpstream], receivers: int) -> float:
    """Return the interval at which this many members get the counts of these upstreams."""
    if not shared:
        return ANNOUNCE_S
    # Of shorter requests, only the mean is used.
    durations = [each.duration_s for each in shared if each.duration_s >= DURATION_MIN_S]
    useful_s = min(INTERVAL_S_MAX, min(durations, default=inf) / REPORTS_PER_DURATION)
    counts = sum(len(each.endpoints) for each in shared)
    minimum_s = INTERVAL_MIN_S + len(shared) * UPSTREAM_S + counts * ENDPOINT_S
    return max(minimum_s, useful_s, receivers / REPORTS_PER_S_MAX, receivers * counts / COUNTS_PER_S_MAX)
