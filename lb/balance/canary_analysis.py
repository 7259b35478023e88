"""
Canary analysis: decides whether the new version of a deploy is worse than the old one.

Clients hash into `GROUPS` groups, and a step sends the first `new_groups` of them to the new version.
Requests are not independent of each other, but the hash assigns clients to groups at random. Each group
therefore has one vote, whatever its volume, so that one bad client cannot fail a good release.
If there are too few groups for statistics, each is compared with its own results on the old version.
"""

# Not compiled: it runs once for each step of a deploy.

from collections.abc import Sequence
from dataclasses import field
from enum import StrEnum
from functools import lru_cache
from itertools import compress
from math import comb
from typing import Final, NamedTuple

from lb.support.fast_dataclass import dataclass

GROUPS: Final = 256
RANKS_MAX: Final = 64  # How many of the worst groups are examined.
SIGNIFICANCE: Final = 0.0003
FAILURE_MARGIN: Final = 0.005  # The new version's failure rate must be higher by at least this much.
SLOW_MARGIN: Final = 0.05  # Likewise for the rate of slow responses.
REJECTED_MARGIN: Final = 0.5  # Likewise for 4xx responses, of which clients normally cause some.
BROKEN_GROUPS_MIN: Final = 2
BROKEN_FAILURES_MIN: Final = 5
FEW_CLIENTS_REQUESTS_MIN: Final = 20  # The requests that decide if no client succeeds on the new version.
FINAL_FAILURES_MIN: Final = 2  # The failures that decide instead, once no more requests can be awaited.
CONCLUSIVE_GROUPS_MIN: Final = 5  # With fewer active groups, finding no fault means little.
# Multiplying by an odd number near GROUPS divided by the golden ratio interleaves the versions evenly.
TIE_BREAKER: Final = 159


class Analysis(StrEnum):
    """What the requests of a step show about the new version."""

    PASSED = "passed"
    INCONCLUSIVE = "inconclusive"  # No fault was found, but there was too little traffic.
    UNVERIFIED = "unverified"  # No fault was found, but no client succeeded on the new version.
    BROKEN = "broken"
    FAILING = "failing"
    REJECTING = "rejecting"
    SLOW = "slow"

    @property
    def requires_rollback(self) -> bool:
        """Whether the new version is at fault."""
        return self not in (Analysis.PASSED, Analysis.INCONCLUSIVE, Analysis.UNVERIFIED)


class Tally(NamedTuple):
    """First attempts, those that failed, and those that succeeded. The others got a 4xx status."""

    requests: int = 0
    failures: int = 0
    successes: int = 0

    def is_worse_than(self, before: Tally) -> bool:
        """Whether most requests fail, or most do not succeed, and at more than twice the rate of `before`."""
        return any(
            2 * bad > self.requests and bad * before.requests > 2 * bad_before * self.requests
            for bad, bad_before in (
                (self.failures, before.failures),
                (self.requests - self.successes, before.requests - before.successes),
            )
        )


NO_REQUESTS: Final = Tally()


def _zeros() -> list[int]:
    return [0] * GROUPS


@dataclass(slots=True)
class StepCounts:
    """
    The counters of one step. Each list has one item per group.

    Attributes:
        requests, failures: First attempts, and those of them that failed.
        rejected: First attempts that did not fail, but got a 4xx status.
        timed, slow: Successful responses in the second half of the step, and those of them that were
            slow. The first half is left out, because new backends start with cold caches.
        earlier_requests, earlier_failures, earlier_successes: The counts of the latest earlier step in
            which the group used the old version.
    """

    requests: list[int] = field(default_factory=_zeros)
    failures: list[int] = field(default_factory=_zeros)
    rejected: list[int] = field(default_factory=_zeros)
    timed: list[int] = field(default_factory=_zeros)
    slow: list[int] = field(default_factory=_zeros)
    earlier_requests: list[int] = field(default_factory=_zeros)
    earlier_failures: list[int] = field(default_factory=_zeros)
    earlier_successes: list[int] = field(default_factory=_zeros)

    def current(self, group: int) -> Tally:
        """Return a group's results in this step."""
        requests, failures = self.requests[group], self.failures[group]
        return Tally(requests, failures, requests - failures - self.rejected[group])

    def earlier(self, group: int) -> Tally:
        """Return a group's earlier results on the old version."""
        return Tally(
            self.earlier_requests[group], self.earlier_failures[group], self.earlier_successes[group]
        )

    def lacks_existing_traffic(self, stayed: int) -> bool:
        """
        Whether most of the traffic has not reached the new version in the 100% step.

        `stayed` is the number of requests that the old version has served in that step. Groups count as
        well as requests, so that one busy client cannot stand in for the others.
        """
        known = list(compress(self.requests, self.earlier_successes))
        return stayed > sum(self.requests) or (stayed > 0 and 2 * known.count(0) >= len(known) > 0)

    def for_next_step(self, new_groups: int) -> StepCounts:
        """Return the initial counters of the next step. `new_groups` is that of the step that ends."""
        after = StepCounts(
            earlier_requests=self.earlier_requests.copy(),
            earlier_failures=self.earlier_failures.copy(),
            earlier_successes=self.earlier_successes.copy(),
        )
        for group in range(new_groups, GROUPS):
            if self.requests[group]:
                after.earlier_requests[group] = self.requests[group]
                after.earlier_failures[group] = self.failures[group]
                after.earlier_successes[group] = self.current(group).successes
        return after


def groups_for_percentage(percentage: int) -> int:
    """Return the number of groups that use the new version in a step of this percentage."""
    return round(percentage * GROUPS / 100)


def slow_threshold(baseline_p90_s: float) -> float:
    """Return the time to first byte above which a response is slow. Both times are in seconds."""
    return 1.5 * baseline_p90_s + 0.010


def analyze(
    counts: StepCounts,
    new_groups: int,
    *,
    is_step_over: bool,
    is_final: bool = False,
    by_request: bool = False,
    old: Tally = NO_REQUESTS,
    has_lost_results: bool = False,
) -> Analysis:
    """
    Compare the versions by the counters of the current step.

    Args:
        new_groups: The groups below this number use the new version.
        is_step_over: The step time has passed. Only then is latency compared.
        is_final: The last step cannot wait for further requests.
        by_request: Groups are drawn for each request, so a group's earlier results mean nothing.
        old: The old version's totals in the earlier steps, for groups without results of their own.
        has_lost_results: A worker started during the deploy, so some groups' earlier results may be missing.
    """
    # Groups that are active now, and that mostly succeeded on the old version.
    proven = [
        group
        for group in range(0 if by_request else GROUPS)
        if counts.requests[group] and 2 * counts.earlier_failures[group] < counts.earlier_requests[group]
    ]
    clients = _Clients(
        counts, old, by_request=by_request, is_final=is_final, has_lost_results=has_lost_results
    )
    if _is_broken(counts, proven, new_groups) or (new_groups == GROUPS and clients.have_mostly_got_worse()):
        return Analysis.BROKEN
    sampled = proven
    if new_groups < GROUPS:
        if _is_worse(counts.failures, counts.requests, new_groups, FAILURE_MARGIN):
            return Analysis.FAILING
        if _is_worse(counts.rejected, counts.requests, new_groups, REJECTED_MARGIN):
            return Analysis.REJECTING
        if is_step_over and _is_worse(counts.slow, counts.timed, new_groups, SLOW_MARGIN):
            return Analysis.SLOW
        sampled = [group for group in range(new_groups) if counts.requests[group]]
    if not any(map(clients.succeeds, compress(range(new_groups), counts.requests))):
        is_broken = clients.show_fault(new_groups, is_step_over=is_step_over, is_final=is_final)
        return Analysis.BROKEN if is_broken else Analysis.UNVERIFIED
    return Analysis.PASSED if len(sampled) >= CONCLUSIVE_GROUPS_MIN else Analysis.INCONCLUSIVE


class _Clients:
    """Compares each group with its own results on the old version. See `analyze` for the arguments."""

    def __init__(
        self, counts: StepCounts, old: Tally, *, by_request: bool, is_final: bool, has_lost_results: bool
    ) -> None:
        self._counts = counts
        self._by_request = by_request
        # Scanners cause 4xx responses on any site, so a small sample must not make them suspicious.
        # They cannot be told from real clients if groups are drawn for each request, or if new workers have
        # lost the groups' results. The sample then decides, once no more requests can be awaited.
        knows_real_clients = not (by_request or has_lost_results) and any(counts.earlier_successes)
        excuses_4xx = old.requests < FEW_CLIENTS_REQUESTS_MIN and (knows_real_clients or not is_final)
        # Failures are suspicious even without a sample.
        self._typical = Tally(old.requests or 1, old.failures, 0 if excuses_4xx else old.successes)

    def succeeds(self, group: int) -> bool:
        """Whether a group has successful requests in this step, and nothing suggests a fault."""
        requests, failures, successes = self._counts.current(group)
        return successes > 0 and 2 * failures <= requests and not self._got_worse(group)

    def have_mostly_got_worse(self) -> bool:
        """
        Whether at least three quarters of the active groups that succeeded earlier no longer do.

        The last step has no old version to compare 4xx responses with, and a client that uses only a
        working path, such as a monitor, must not hide that the others are rejected.
        """
        requests = self._counts.requests
        known = [group for group in compress(range(GROUPS), requests) if self._earlier(group).successes]
        worse = list(filter(self._got_worse, known))
        return (
            len(worse) >= BROKEN_GROUPS_MIN
            and 4 * len(worse) >= 3 * len(known)
            and sum(requests[group] for group in worse) >= FEW_CLIENTS_REQUESTS_MIN
        )

    def show_fault(self, new_groups: int, *, is_step_over: bool, is_final: bool) -> bool:
        """
        Whether the new version is broken, given that no group succeeds on it.

        One failing client may itself be at fault, so other clients first get time to succeed.
        """
        requests, failures = self._counts.requests, self._counts.failures
        active = list(compress(range(GROUPS), requests))
        on_old = [group for group in active if group >= new_groups]
        if 10 * sum(map(self._got_worse, on_old)) > len(on_old):
            return False  # Both versions have an outage.
        worse = [group for group in active if group < new_groups and self._got_worse(group)]
        known = [group for group in worse if self._earlier(group).requests]
        succeeded = set(compress(range(GROUPS), self._counts.earlier_successes))
        awaits_others = not self._by_request and not succeeded.issubset(worse)
        if sum(requests[group] for group in known) >= FEW_CLIENTS_REQUESTS_MIN:
            if len(known) > 1:
                return True
            if new_groups == GROUPS:
                return is_step_over or not awaits_others
            return is_step_over and not awaits_others and not any(map(self.succeeds, on_old))
        if new_groups < GROUPS or not is_step_over or (awaits_others and not is_final):
            return False
        # All clients have had their chance, so those that the old version never saw count too.
        return sum(requests[group] for group in worse) >= FEW_CLIENTS_REQUESTS_MIN or (
            is_final
            and (
                sum(failures[group] for group in known) >= FINAL_FAILURES_MIN
                or sum(failures[group] for group in worse) >= BROKEN_FAILURES_MIN
            )
        )

    def _earlier(self, group: int) -> Tally:
        return NO_REQUESTS if self._by_request else self._counts.earlier(group)

    def _got_worse(self, group: int) -> bool:
        earlier = self._earlier(group)
        return self._counts.current(group).is_worse_than(earlier if earlier.requests else self._typical)


def _is_broken(counts: StepCounts, proven: Sequence[int], new_groups: int) -> bool:
    """Whether most of the `proven` groups on the new version fail, while those on the old one do not."""
    requests, failures = counts.requests, counts.failures
    moved = [group for group in proven if group < new_groups]
    stayed = [group for group in proven if group >= new_groups]
    failing = [group for group in moved if 2 * failures[group] > requests[group]]
    failing_on_old = sum(5 * failures[group] > requests[group] for group in stayed)
    return (
        len(failing) >= BROKEN_GROUPS_MIN
        and 2 * len(failing) > len(moved)
        and sum(failures[group] for group in failing) >= BROKEN_FAILURES_MIN
        and 10 * failing_on_old <= len(stayed)
    )


def _is_worse(bad: Sequence[int], total: Sequence[int], new_groups: int, margin: float) -> bool:
    """Whether the new version's rate of `bad` events is clearly higher, and not by chance."""
    rates = {group: bad[group] / total[group] for group in range(GROUPS) if total[group]}
    new = _mean([rate for group, rate in rates.items() if group < new_groups])
    old = _mean([rate for group, rate in rates.items() if group >= new_groups])
    if new < 2 * old or new < old + margin:
        return False
    worst_first = sorted(
        (-rate, group * TIE_BREAKER % GROUPS, group) for group, rate in rates.items() if rate
    )
    on_new = 0
    for rank, (_, _, group) in enumerate(worst_first[:RANKS_MAX], start=1):
        on_new += group < new_groups
        if _chance_of_at_least(on_new, rank, new_groups) < SIGNIFICANCE:
            return True
    return False


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0


@lru_cache(maxsize=2 * RANKS_MAX * RANKS_MAX)
def _chance_of_at_least(on_new: int, drawn: int, new_groups: int) -> float:
    """Return the hypergeometric probability that `on_new` or more of `drawn` random groups are new."""
    ways = sum(
        comb(new_groups, count) * comb(GROUPS - new_groups, drawn - count)
        for count in range(on_new, drawn + 1)
    )
    return ways / comb(GROUPS, drawn)
