"""
Chooses the primary of an upstream that sends all connections to one backend.

`choose_primary` is the rule. `Arbiter` applies it on the cluster's leader, and `LocalChoice` determines
what one instance does with the result. Endpoints are identified by their address, and "" means none.
Times are monotonic seconds. See docs/guides/databases.md.
"""

# Not compiled: only the controller runs it.

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import field
from math import inf
from typing import Final, NamedTuple, Protocol

from lb.model import FOLLOW
from lb.support.fast_dataclass import dataclass

REPORT_INTERVAL_S: Final = 0.5  # The interval of reports, and of lease renewals.
REPORT_TTL_S: Final = 1.5  # The leader ignores an older report.
LEASE_S: Final = 5.0  # This is also the longest wait for an acknowledgement.

Rank = tuple[bool, int, str]  # Whether it is a backup, its negated weight, and its key. The lowest wins.


class PrimaryRecord(Protocol):
    """The agreed primary. While it is not `open`, instances only close their other connections."""

    @property
    def endpoint(self) -> str: ...

    @property
    def epoch(self) -> int: ...

    @property
    def open(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class View:
    """
    One member's view of an upstream. It is part of the peer protocol.

    Attributes:
        mode: The member's `primary` setting.
        stop: Whether it has `without_quorum = "stop"`.
        passing: The active endpoints that pass their health check.
        pending: The active endpoints that have no result yet.
        acked: The epoch for which it has closed its connections to all other endpoints.
        alone: The endpoint that it chose without a quorum, until it follows the record again.
    """

    mode: str
    stop: bool = False
    passing: dict[str, Rank] = field(default_factory=dict)
    pending: tuple[str, ...] = ()
    acked: int = 0
    alone: str = ""


def candidates(views: Sequence[View]) -> list[str]:
    """Return the endpoints that pass for more than half of the views, best first."""
    votes = Counter(endpoint for view in views for endpoint in view.passing)
    return sorted(
        (endpoint for endpoint, count in votes.items() if 2 * count > len(views)),
        key=lambda endpoint: (
            -votes[endpoint],
            min(view.passing[endpoint] for view in views if endpoint in view.passing),
            endpoint,
        ),
    )


def choose_primary(current: str, views: Sequence[View]) -> str:
    """Return the primary that follows `current`, given at least one view."""
    passing = candidates(views)
    for endpoint in passing:
        # Otherwise, the return of a quorum would undo a failover that most instances have made.
        if 2 * sum(view.alone == endpoint for view in views) > len(views):
            return endpoint
    possible = Counter(endpoint for view in views for endpoint in {*view.passing, *view.pending})
    if 2 * possible[current] >= len(views):
        return current
    if any(2 * count > len(views) and endpoint not in passing for endpoint, count in possible.items()):
        return ""  # A pending check may reveal a better backend, or a second claimant.
    if len(passing) > 1 and any(view.mode == FOLLOW for view in views):
        return ""
    return passing[0] if passing else ""


class Members(NamedTuple):
    """The IDs of all members and of the voters, and how many voters must report for a decision."""

    all: Collection[int]
    voters: Collection[int]
    quorum: int


class Switch(NamedTuple):
    """A decision to replace the record of `epoch`, which is 0 if there is no record."""

    upstream: str
    epoch: int
    endpoint: str


class Open(NamedTuple):
    """A decision to allow connections to the primary of `epoch`."""

    upstream: str
    epoch: int


class Forget(NamedTuple):
    """A decision to remove a record that no member uses."""

    upstream: str
    epoch: int


Decision = Switch | Open | Forget


class Arbiter:
    """Collects the members' reports and makes the decisions of one leader, for one term."""

    def __init__(self, now: float) -> None:
        self._elected_at = now
        self._reports: dict[int, tuple[float, Mapping[str, View]]] = {}
        self._closed_since: dict[str, tuple[int, float]] = {}  # When each closed epoch was first seen.

    def on_report(self, member: int, views: Mapping[str, View], now: float) -> None:
        """Store a member's views, by upstream."""
        self._reports[member] = now, views

    def views_of(self, upstream: str, members: Members, now: float) -> list[View]:
        """Return the views that count: the reporting voters', or the learners' if no voter has one."""
        views = {id_: each[upstream] for id_, each in self._fresh_reports(now).items() if upstream in each}
        return [view for id_, view in views.items() if id_ in members.voters] or list(views.values())

    def decide(
        self, records: Mapping[str, PrimaryRecord], members: Members, now: float
    ) -> Iterator[Decision]:
        """Yield the changes to commit, at most one for each upstream."""
        self._reports = {id_: each for id_, each in self._reports.items() if id_ in members.all}
        fresh = self._fresh_reports(now)
        reporting = sum(id_ in members.voters for id_ in fresh)
        # With an external store, one report is a quorum, but the others need time to find a new leader.
        is_settled = 2 * reporting > len(members.voters) or now >= self._elected_at + REPORT_TTL_S
        can_decide = reporting >= members.quorum and is_settled
        for name in sorted({*records, *(name for views in fresh.values() for name in views)}):
            record, views = records.get(name), self.views_of(name, members, now)
            current, epoch = (record.endpoint, record.epoch) if record else ("", 0)
            wanted = choose_primary(current, views) if views and can_decide else current
            if record is None or wanted != current:
                # A first record also makes the members report that do not have this upstream.
                yield Switch(name, epoch, wanted)
            elif not views and len(fresh) == len(members.all):
                self._closed_since.pop(name, None)
                yield Forget(name, epoch)
            elif current and not record.open and self._may_open(name, epoch, members, now):
                yield Open(name, epoch)

    def _fresh_reports(self, now: float) -> dict[int, Mapping[str, View]]:
        return {id_: views for id_, (at, views) in self._reports.items() if now - at <= REPORT_TTL_S}

    def _may_open(self, upstream: str, epoch: int, members: Members, now: float) -> bool:
        """Whether every member has closed its other connections, or has been awaited for long enough."""
        if self._closed_since.get(upstream, (0, 0.0))[0] != epoch:
            self._closed_since[upstream] = epoch, now
        if now >= self._closed_since[upstream][1] + LEASE_S:
            return True  # Every lease that was granted before the commit has expired.
        known = [views[upstream] for _, views in self._reports.values() if upstream in views]
        awaits_silent = not known or any(view.stop for view in known)
        for id_ in members.all:
            heard_at, views = self._reports.get(id_, (self._elected_at, None))
            is_silent = now - heard_at > REPORT_TTL_S
            if views is not None and upstream in views:
                is_done = views[upstream].acked == epoch
            else:
                is_done = views is not None and not is_silent  # It does not have this upstream.
            if not is_done and (awaits_silent or not is_silent):
                return False
        return True


class Target(NamedTuple):
    """The only endpoint that may have connections, and whether new ones may be made."""

    endpoint: str = ""
    open: bool = False


class LocalChoice:
    """
    One instance's primary for one upstream: the agreed one, or its own choice without a lease.

    Attributes:
        alone: The instance's own choice, or None while it follows the record.
    """

    def __init__(self, now: float, target: Target, *, alone: bool = False) -> None:
        """Start with `target`, which a previous controller may have left, until there is a lease."""
        self.target = target
        self.alone = target.endpoint if alone else None
        self._waits_until = -inf if alone else now + LEASE_S
        self._unleased_at = now  # The last time that the instance had no lease.
        self._unleased_epoch = inf  # The record's epoch at that time.

    def update(self, record: PrimaryRecord | None, view: View, lease_until: float, now: float) -> Target:
        """Return the target, given the local copy of the record and this instance's own view."""
        agreed, epoch = (record.endpoint, record.epoch) if record else ("", 0)
        if now < lease_until:
            self._waits_until = -inf
            # The leader first gets the chance to adopt this instance's choice.
            is_overruled = epoch > self._unleased_epoch or now > self._unleased_at + REPORT_TTL_S
            if self.alone == agreed or is_overruled:
                self.alone = None
            self.target = Target(agreed, record is not None and record.open and self.alone is None)
        elif now < self._waits_until:
            # A controller that has just started cannot have a lease yet. It keeps its predecessor's
            # target for the length of one lease, so that a restart alone does not switch the primary.
            return self.target
        elif view.stop:
            self.alone, self.target = None, Target()
        else:
            own = View(view.mode, passing=view.passing, pending=view.pending)
            self.alone = choose_primary(agreed if self.alone is None else self.alone, [own])
            self.target = Target(self.alone, bool(self.alone))
            self._unleased_at, self._unleased_epoch = now, epoch
        return self.target
