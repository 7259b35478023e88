"""Turns what the clients and the backends saw into figures, and compares those with the targets."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from balancing.outage_rows.backends import POOL, STANDBY, Arrivals
from balancing.outage_rows.clients import Visit
from balancing.outage_rows.configs import ACCORD_SUBJECTS
from balancing.outage_rows.rows import FAILED_SUM_MAX, TAKEN_SUM_MAX, Harm, Loss, Row

# Service is back once the delayed requests have their responses, and all requests of the next
# `STABLE_S` succeed within `PROMPT_S` each.
STABLE_S = 2.0
PROMPT_S = 1.5


class Recording(NamedTuple):
    """What happened at one site. Times are in seconds, on the monotonic clock."""

    visits: Sequence[Visit]
    arrivals: Arrivals
    fault_at: float
    repaired_at: float


@dataclass(frozen=True)
class Score:
    """The result of one row for one subject."""

    row: Row
    subject: str
    figures: Loss | Harm
    visits: Sequence[Visit]  # Those that had not ended when the fault began.
    posts_twice: int  # The POSTs that reached backends more than once.
    probes: Counter[str]  # By the role of the backend.
    was_healthy: bool  # Whether the pool served every request before the fault.

    @property
    def failed_by_method(self) -> Counter[str]:
        """The requests that did not get status 200."""
        return Counter(each.method for each in self.visits if each.status != 200)

    @property
    def is_missed(self) -> bool:
        """Whether Accord exceeded a target of the row, or repeated a POST. The peers have no targets."""
        target = self.row.target
        is_over = target is not None and any(
            figure > limit for figure, limit in zip(self.figures, target, strict=True)
        )
        return self.subject in ACCORD_SUBJECTS and (is_over or self.posts_twice > 0)


class Sums(NamedTuple):
    """The totals of one subject."""

    failed: int  # In the outages that have a target.
    taken: int  # In the harm rows.
    posts_twice: int  # In all rows.


SUM_TARGETS = Sums(FAILED_SUM_MAX, TAKEN_SUM_MAX, 0)


def score(row: Row, subject: str, recording: Recording) -> Score:
    """Score one row for one subject."""
    visits, arrivals, fault_at, repaired_at = recording
    before = [each for each in visits if each.ended < fault_at]
    after = sorted(each for each in visits if each.ended >= fault_at)
    figures: Loss | Harm
    if row.is_harm:
        figures = Harm(arrivals.at_standby, sum(_is_taken(row, each) for each in after))
    else:
        pool_back_at = max([repaired_at, *(each.began for each in after if each.body == STANDBY)])
        figures = Loss(
            failed=sum(each.status != 200 for each in after),
            service_back_s=round(_service_back_at(after, fault_at) - fault_at, 1),
            pool_back_s=round(pool_back_at - repaired_at, 1),
        )
    posts_twice = sum(count > 1 for count in arrivals.posts.values())
    was_healthy = all(each.is_served_by_pool for each in before)
    return Score(row, subject, figures, after, posts_twice, arrivals.probes, was_healthy)


def _is_taken(row: Row, visit: Visit) -> bool:
    return visit.body != POOL if row.expects_errors else not visit.is_served_by_pool


def _service_back_at(visits: Sequence[Visit], fault_at: float) -> float:
    """Return when the first interruption ended. `visits` are in the order in which they began."""
    back_at = fault_at
    for visit in visits:
        if visit.began >= back_at + STABLE_S:
            break
        if visit.status != 200:
            back_at = max(back_at, visit.began)
        elif visit.seconds > PROMPT_S:
            back_at = max(back_at, visit.ended)
    return back_at


def sums(scores: Sequence[Score], subject: str) -> Sums:
    """Add up the scores of one subject."""
    own = [each for each in scores if each.subject == subject]
    targeted = [each.figures for each in own if each.row.target is not None]
    return Sums(
        failed=sum(each.failed for each in targeted if isinstance(each, Loss)),
        taken=sum(each.taken for each in targeted if isinstance(each, Harm)),
        posts_twice=sum(each.posts_twice for each in own),
    )


def missed_sums(scores: Sequence[Score]) -> list[str]:
    """Return a description of each of Accord's sums that exceeds its target."""
    names = ("failed requests", "requests taken from a working pool", "POSTs that arrived twice")
    return [
        f"`{subject}` has {total} {name}, and the target is at most {limit}"
        for subject in ACCORD_SUBJECTS
        for name, total, limit in zip(names, sums(scores, subject), SUM_TARGETS, strict=True)
        if total > limit
    ]


def exit_status(scores: Sequence[Score], *, was_busy: bool) -> int:
    """Return 0 if Accord meets all targets, 1 if it misses one, and 2 if the run allows no verdict."""
    if doubts(scores, was_busy=was_busy):
        return 2
    return 1 if any(each.is_missed for each in scores) or missed_sums(scores) else 0


def doubts(scores: Sequence[Score], *, was_busy: bool) -> list[str]:
    """Return the reasons for which the run allows no verdict."""
    reasons = []
    if was_busy:
        reasons.append("this machine is too busy for the clients or for Accord, so use a lower --together")
    if not all(each.was_healthy for each in scores if each.subject in ACCORD_SUBJECTS):
        reasons.append("a pool behind Accord did not serve every request before its fault (marked with ?)")
    return reasons
