"""The `Balancer` base class, and helpers that several algorithms share."""

from collections.abc import Container, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

from lb.support.mypyc import mypyc_attr

if TYPE_CHECKING:
    import random

COMPARED_MAX: Final = 16  # The candidates whose load is compared for one request.


class Candidate(Protocol):
    """
    An endpoint (one address of a backend) that a `Balancer` can select.

    When an upstream's backends change, Accord creates a new balancer, but reuses the `Candidate` objects
    of the endpoints that remain. A candidate's `key` and `address` never change, and together identify
    the endpoint.
    """

    key: str
    address: str
    weight: int
    backup: bool
    latency: float  # seconds; 0 until there is a sample; maintained by `PeakEwma`

    @property
    def in_flight(self) -> int:
        """
        The requests, streams and connections that all workers of the instance have open to the endpoint.

        Recent errors count too, or an endpoint that fails at once would look idle.
        """


@mypyc_attr(allow_interpreted_subclasses=True)  # Plugins subclass it.
class Balancer[C: Candidate]:
    """
    The base class of load balancing algorithms. A balancer selects one `Candidate` for each request,
    according to the candidates' weights.

    Backup backends have a separate balancer, which is used if no regular backend is available.
    Candidates with weight 0 are never selected.
    """

    __slots__ = ("_backup_balancer",)

    counts: ClassVar[bool] = False
    """If True, Accord calls `on_request_start` and `on_request_end` for each request."""

    observes: ClassVar[bool] = False
    """If True, Accord calls `observe` with the measured latency of each request."""

    def __init__(
        self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None = None
    ) -> None:
        primaries = [one for one in candidates if one.weight > 0 and not one.backup]
        backups = [one for one in candidates if one.weight > 0 and one.backup]
        self._backup_balancer: Balancer[C] | None = None
        if primaries and backups:
            self._backup_balancer = type(self)(backups, rng, before and before._backup_balancer)
        # A typed call would fail in the compiled build if a plugin's method returned a value.
        untyped: Any = self
        untyped.set_candidates(primaries or backups, rng, before)

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        """
        Receive the candidates from which `pick` must select.

        `before` is the balancer that this object replaces, or None.
        """
        raise NotImplementedError

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        """
        Select a candidate for a request, skipping those in `tried`. Return None if no candidate is left.
        """
        raise NotImplementedError

    def on_request_start(self, candidate: C) -> None:
        """Called when a request starts in this worker, after the candidate's `in_flight` has risen."""

    def on_request_end(self, candidate: C) -> None:
        """Called when a request ends in this worker, after the candidate's `in_flight` has fallen."""

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        """Called with the latency of a request to `candidate`, in seconds."""

    def _first_untried_or_backup(
        self, candidates: Sequence[C], start: int, tried: Container[C], key: bytes, now: float
    ) -> C | None:
        """
        Return the first candidate from index `start`, wrapping around, that is not in `tried`, or a backup.

        This examines at most len(tried) + 1 candidates.
        """
        for offset in range(len(candidates)):
            candidate = candidates[(start + offset) % len(candidates)]
            if candidate not in tried:
                return candidate
        return None if self._backup_balancer is None else self._backup_balancer.pick(tried, key, now)


def is_empty(tried: Any) -> bool:
    """Whether the argument `tried` of `pick` is known to be empty. A `Container` need not have a length."""
    return not tried


def candidate_id[C: Candidate](candidate: C) -> tuple[str, str]:
    """Return the identity of a candidate, which is stable when the balancer is rebuilt."""
    return candidate.key, candidate.address


def cumulative_weight_fractions[C: Candidate](candidates: Sequence[C]) -> list[float]:
    """Return the cumulative weights, normalised to end at 1, for weighted draws by bisection."""
    total = sum(candidate.weight for candidate in candidates)
    edges = [reached / total for reached in accumulate(one.weight for one in candidates)]
    assert not edges or edges[-1] == 1.0, "internal error: the balancer's weight ranges have a gap"
    return edges
