"""
The evidence that an endpoint is broken, which all workers collect in its shared record.

A failed connection is the endpoint's fault, whatever the request. Any other failure may be the request's
fault, so a run of them makes an endpoint an outlier only if all of this holds:

- The balancer distributed the requests. A client can aim its pinned ones, which only lead to a probe.
- Other endpoints, the witnesses, have served requests that started during the run.
- The run is too long to be chance, given how often the witnesses fail.
- The endpoint has failed spot checks, which are requests that the balancer had given to a witness. A
  client that alternates a broken and a working page otherwise sends all failures to one of two endpoints.

A client that knows these rules can still meet them, so an outlier is ejected only after a confirmation that
no client can influence: a probe or, if that shows nothing, `RandomChecks`.

The workers use no lock, so a race can lose one count. Times are monotonic, in seconds.
"""

from collections.abc import Sequence
from math import ceil, log
from typing import TYPE_CHECKING, Final

from lb.balance.load_figures import EVIDENCE
from lb.balance.record_table import Words

if TYPE_CHECKING:
    import random

# The words of an endpoint's record. A success resets those before `SUCCEEDED_AT`.
FAILURES: Final = EVIDENCE  # The consecutive failures of distributed requests.
CONNECT_FAILURES: Final = EVIDENCE + 1
UNEXPLAINED: Final = EVIDENCE + 2  # The failures that only a probe can explain, since the last probe.
SINCE: Final = EVIDENCE + 3  # When the first request of `FAILURES` started.
CHECKED_AT: Final = EVIDENCE + 4  # When the latest spot check started.
FAILED_CHECK_AT: Final = EVIDENCE + 5  # When the latest failed one started.
FAILED_CHECKS: Final = EVIDENCE + 6
SCORE: Final = EVIDENCE + 7  # That of the `RandomChecks`, or 0 before they start.
ALL_FAILURES: Final = EVIDENCE + 8  # The consecutive failures of any kind, including pinned requests.
SUCCEEDED_AT: Final = EVIDENCE + 9  # When the latest successful request started.
FAILURE_RATE: Final = EVIDENCE + 10  # An estimate that rises faster than it falls, to cover sudden bursts.

RATE_RISE: Final = 1 / 4
RATE_FALL: Final = 1 / 16
RATE_MIN: Final = 0.01
RATE_MAX: Final = 0.999
STANDS_OUT_FACTOR: Final = 4.0  # With less, a burst for a page that fails everywhere would cause retries.
CHANCE: Final = 1e-4  # A run of failures is significant if it is less likely than this.
CHECKS_MIN: Final = 2
EARLY_CHECKS: Final = 3  # Spot checks start this many failures early, as a balancer may avoid the suspect.
CHECK_OVERDUE_S: Final = 2.0  # If other requests time out, a spot check has failed after this time.
CHECK_LOST_S: Final = 30.0  # A spot check without a result is repeated after this time.
RANDOM_CHECK_SHARE: Final = 1 / 4
SCORE_CLEARED: Final = 1.0
SCORE_START: Final = 11.0
SCORE_CONFIRMED: Final = 21.0
DRAWS_MAX: Final = 256  # The draws that a worker remembers for an upstream.


def record_success(endpoint: Words, started: float) -> None:
    """End an endpoint's run of failures. `started` is when the successful attempt started."""
    endpoint[SUCCEEDED_AT] = max(endpoint[SUCCEEDED_AT], started)
    rate: float = endpoint[FAILURE_RATE]
    if rate:
        for word in range(FAILURES, SUCCEEDED_AT):
            endpoint[word] = 0.0
        endpoint[FAILURE_RATE] = rate * (1 - RATE_FALL) if rate > RATE_MIN else 0.0


def reset_evidence(endpoint: Words, now: float) -> None:
    """Forget the past of an endpoint that has recovered."""
    for word in range(FAILURES, FAILURE_RATE + 1):
        endpoint[word] = 0.0
    endpoint[SUCCEEDED_AT] = now  # A probe that has hung since before the ejection must not renew it.


def count(endpoint: Words, word: int) -> int:
    """Add one to `ALL_FAILURES`, `CONNECT_FAILURES` or `UNEXPLAINED`, and return the result."""
    endpoint[word] += 1.0
    endpoint[FAILURE_RATE] = max(RATE_MIN, endpoint[FAILURE_RATE])  # `record_success` looks only at this.
    return int(endpoint[word])


def record_failure(endpoint: Words, started: float) -> int:
    """Count the failure of a distributed request that began at `started`. Return the length of the run."""
    if not endpoint[FAILURES]:
        endpoint[SINCE] = max(started, endpoint[SUCCEEDED_AT])
    if started == endpoint[CHECKED_AT]:
        endpoint[FAILED_CHECK_AT] = started
        endpoint[FAILED_CHECKS] += 1.0
    endpoint[FAILURES] += 1.0
    raise_failure_rate(endpoint)
    return int(endpoint[FAILURES])


def raise_failure_rate(endpoint: Words) -> None:
    """Include the failure of a distributed request in `FAILURE_RATE`."""
    endpoint[FAILURE_RATE] += RATE_RISE * (1 - endpoint[FAILURE_RATE])


def fails_more(endpoint: Words, others: Sequence[float]) -> bool:
    """Whether an endpoint has recently failed far more than is usual. `others` has ascending rates."""
    rate: float = endpoint[FAILURE_RATE]
    return len(others) > 0 and rate > RATE_MIN + STANDS_OUT_FACTOR * others[(len(others) - 1) // 2]


def significant_run(failure_rate: float, errors: int) -> int:
    """Return the consecutive failures, at least `errors`, that are not chance at this usual failure rate."""
    if failure_rate <= RATE_MIN:
        return errors
    rate = min(failure_rate, RATE_MAX)
    # The second division adds a margin, because a small error in a high rate changes the result greatly.
    return max(errors, ceil(log(CHANCE) / log(rate) / (1 - rate)))


def _has_enough_checks(suspect: Words, needed: int, errors: int) -> bool:
    """If the witnesses fail too, `needed` exceeds `errors`, and a failed spot check proves less."""
    return int(suspect[FAILED_CHECKS]) >= CHECKS_MIN + (needed - errors) // 2


def is_spot_check_due(suspect: Words, witness: Words, errors: int, now: float, rng: random.Random) -> bool:
    """Whether `suspect` should get a request in place of `witness`. If it does, set its `CHECKED_AT`."""
    failures, checked_at = int(suspect[FAILURES]), suspect[CHECKED_AT]
    is_pending = checked_at > suspect[FAILED_CHECK_AT] and now < checked_at + CHECK_LOST_S
    if is_pending or witness[SUCCEEDED_AT] <= max(checked_at, suspect[SINCE]):
        return False
    if witness[FAILURE_RATE] and rng.random() < 0.5:
        return False  # In a regular pattern of requests, the checks must not take only the failing ones.
    needed = significant_run(witness[FAILURE_RATE], errors)
    if failures >= needed:
        return not _has_enough_checks(suspect, needed, errors)
    return bool(checked_at) or failures >= max(2, (needed + errors) // 2 - EARLY_CHECKS)


def is_outlier(suspect: Words, peers: Sequence[Words], errors: int, now: float, *, timed_out: bool) -> bool:
    """
    Whether an endpoint's run of failures suggests that it is broken.

    Args:
        peers: Other endpoints that get the same kind of requests.
        errors: The setting `outlier.errors`.
        timed_out: The latest failure was a timeout. To wait for that of the spot check would take as long.
    """
    rates = [each[FAILURE_RATE] for each in peers if each[SUCCEEDED_AT] > suspect[SINCE]]
    if not rates:
        return False
    needed = significant_run(sum(rates, 0.0) / len(rates), errors)
    is_check_overdue: bool = timed_out and 0 < suspect[CHECKED_AT] < now - CHECK_OVERDUE_S
    return int(suspect[FAILURES]) >= needed and (
        is_check_overdue or _has_enough_checks(suspect, needed, errors)
    )


class RandomChecks:
    """
    Confirms an outlier with real requests, for faults that a probe cannot reproduce.

    Each request in the draw either goes to the suspect, or stays with its witness. A failure adds a point to
    the suspect's score in the first case, and removes one in the second, which is three times as likely.
    However a client orders requests that fail everywhere, the score therefore rises by ten points with a
    probability of at most 3 ** -10 (the gambler's ruin; Feller, "An Introduction to Probability Theory",
    volume 1, XIV.2).
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._suspects: dict[float, Words] = {}  # By the start time of the request that was drawn.

    def is_draw_due(self, suspect: Words, witness: Words, now: float) -> bool:
        """Whether a request that the balancer has given to `witness` should take part."""
        checked_at = suspect[CHECKED_AT]
        is_pending = checked_at > suspect[FAILED_CHECK_AT] and now < checked_at + CHECK_OVERDUE_S
        if is_pending or witness[FAILURES] or witness[SUCCEEDED_AT] <= checked_at:
            return False
        return _is_undecided(suspect) and now not in self._suspects

    def draw(self, suspect: Words, started: float) -> bool:
        """Return whether the request that starts at exactly `started` goes to the suspect."""
        if len(self._suspects) >= DRAWS_MAX:
            del self._suspects[next(iter(self._suspects))]
        self._suspects[started] = suspect
        return self._rng.random() < RANDOM_CHECK_SHARE

    def record_failure(self, endpoint: Words, started: float) -> None:
        """Score a request that has failed on `endpoint`, if it took part."""
        suspect = self._suspects.pop(started, None)
        if suspect is not None and _is_undecided(suspect):
            suspect[SCORE] += 1.0 if endpoint is suspect else -1.0


def _is_undecided(suspect: Words) -> bool:
    score: float = suspect[SCORE]
    return SCORE_CLEARED < score < SCORE_CONFIRMED
