"""What Accord must achieve in the balancing benchmark."""

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from balancing.results import Results
from balancing.scenarios import CLUSTER_ROWS, ROWS

# The highest latencies, as multiples of the ideal, and the highest percentages of failed requests.
DEFAULT_LIMITS: dict[tuple[str, ...], dict[str, float]] = {
    ("equal", "weights", "limit", "poison", "polls", "streams"): {"p50": 1.15, "p99": 1.15},
    ("single", "quiet", "single-gunicorn", "single-php"): {"p50": 1.15, "p99": 1.3},
    ("sizes", "cold"): {"p50": 1.3, "p99": 1.5},
    ("slow", "slow-gunicorn", "slow-php"): {"p99": 2.5},
    ("stall",): {"p99": 3},
    ("hang", "limit500"): {"failed": 1.2},
    ("500",): {"failed": 0.3},
    ("tenth500",): {"failed": 0.6},
    ("404", "quiet503"): {"failed": 1.5},
    ("assetlimit",): {"failed": 0},
    ("restarts",): {"failed": 5},
    ("wrong",): {"failed": 22},
    ("overlap", "overlapws"): {"failed": 16},
    ("starved10",): {"failed": 1},
}
P99_MS_LIMITS = {"starved3": 2000}
# The highest multiples of the figures of round robin without ejection.
PLAIN_LIMITS = {
    "asset": {"p99": 1.1},
    "wrong4xx": {"failed": 1.025},  # That is one percentage point, as in the next row.
    "pages500few": {"failed": 1.05},
    "poison": {"attempts": 1.01},
    "outage": {"attempts": 1.01},
    "pollpile": {"p99": 1.5},
    "pollsjoin": {"p99": 1.25},
}
CLUSTER, CLUSTER_WITHOUT_SHARING = "accord@3x4", "accord:local@3x4"


class Target(NamedTuple):
    """A limit for the mean of a figure or, with a `baseline`, for its ratio to that contender's."""

    row: str
    contender: str
    figure: str
    limit: float
    baseline: str = ""

    def measured(self, results: Results) -> float | None:
        """Return the value to compare with the limit, or None if it has not been measured."""
        if not self.baseline:
            return results.mean(self.row, self.contender, self.figure)
        ours = results.values(self.row, self.contender, self.figure)
        theirs = results.values(self.row, self.baseline, self.figure)
        seeds = ours.keys() & theirs.keys()
        return sum(ours[seed] for seed in seeds) / sum(theirs[seed] for seed in seeds) if seeds else None


def targets(results: Results) -> Iterator[Target]:
    """Yield every target. Those for load sharing depend on the results without it."""
    for contender in ("accord", "accord@1x8"):
        for rows, limits in DEFAULT_LIMITS.items():
            for row in rows:
                for figure, limit in limits.items():
                    yield Target(row, contender, figure, limit, "" if figure == "failed" else "ideal")
    for row, limits in PLAIN_LIMITS.items():
        for figure, limit in limits.items():
            yield Target(row, "accord", figure, limit, "accord:plain")
    for row, limit in P99_MS_LIMITS.items():
        yield Target(row, "accord", "p99", limit)
    yield Target("single", "accord:least", "p50", 1.1, "haproxy:least")
    yield Target("single", "accord:least@1x8", "p50", 1.1, "haproxy:least")
    yield Target("hot", "accord:tuned", "p99", 1.2, "haproxy:tuned")
    yield Target("500", "accord:round_robin", "failed", 2)
    yield Target("poison", "accord:round_robin", "failed", 0)
    yield Target("single", CLUSTER, "p50", 0.8, "haproxy:tuned@3x4")
    yield Target("single", CLUSTER, "p50", 1.2, "accord")
    yield from _sharing_does_no_harm(results)


def _sharing_does_no_harm(results: Results) -> Iterator[Target]:
    """Yield the mean without load sharing, plus the range of its seeds, as the limit of each figure."""
    for row in ROWS | CLUSTER_ROWS:
        for figure in ("p50", "p99", "failed"):
            values = results.values(row, CLUSTER_WITHOUT_SHARING, figure).values()
            if len(values) > 1:
                yield Target(row, CLUSTER, figure, statistics.fmean(values) + max(values) - min(values))
