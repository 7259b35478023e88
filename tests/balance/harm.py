"""
Search for situations in which the defaults do worse than round robin without ejection.

    PYTHONPATH=tests:bench python -m balance.harm --count 2000

The exit status is 1 if more than 4 % of the situations show harm, or more than 0.6 % severe harm.
"""

import argparse
import gc
import sys
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from balancing.model import Figures

from balance.simulated_proxy import DEFAULTS, PLAIN, simulate
from balance.situations import Situation, generate, generate_outage

FAILED_POINTS_MAX = 1.0
P99_FACTOR_MAX = 1.25
SEVERE_POINTS = 5.0
SEVERE_P99_FACTOR = 2.0
HARMED_SHARE_MAX = 0.04
SEVERE_SHARE_MAX = 0.006
SEED_GROUPS = ((1,), (2, 3), (4, 5, 6))  # Harm is confirmed if the mean still shows it after each group.
COMPARED = ("failed", "all_failed", "p99")


class Comparison(NamedTuple):
    """The mean figures of the defaults, and of round robin without ejection."""

    ours: Figures
    plain: Figures

    @property
    def harm(self) -> str:
        """The kind of harm, or "" if there is none."""
        additional = [self.ours[name] - self.plain[name] for name in ("failed", "all_failed")]
        if max(additional) > FAILED_POINTS_MAX:
            return "more failures"
        if self.ours["p99"] <= P99_FACTOR_MAX * self.plain["p99"]:
            return ""
        # The pages that round robin fails need no capacity, and have no latency.
        return "slower with fewer failures" if additional[0] < -FAILED_POINTS_MAX else "slower"

    @property
    def is_severe(self) -> bool:
        """Whether far more requests fail, or the pages are far slower for no gain."""
        if any(self.ours[name] - self.plain[name] > SEVERE_POINTS for name in ("failed", "all_failed")):
            return True
        return self.harm == "slower" and self.ours["p99"] > SEVERE_P99_FACTOR * self.plain["p99"]

    def __str__(self) -> str:
        return ", ".join(f"{name} {self.ours[name]:.1f} against {self.plain[name]:.1f}" for name in COMPARED)


def mean_figures(runs: Sequence[Figures]) -> Figures:
    return {name: fmean(each[name] for each in runs) for name in runs[0]}


def compare(situation: Situation) -> Comparison:
    """Run a situation with both configs, and with further seeds for as long as it shows harm."""
    ours: list[Figures] = []
    plain: list[Figures] = []
    for seeds in SEED_GROUPS:
        for seed in seeds:
            requests = situation.requests(seed)
            for runs, policy in ((ours, DEFAULTS), (plain, PLAIN)):
                runs.append(
                    simulate(situation.row, requests, policy, situation.workers, situation.seconds, seed)
                )
        if not Comparison(mean_figures(ours), mean_figures(plain)).harm:
            break
    return Comparison(mean_figures(ours), mean_figures(plain))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--first", type=int, default=0, help="the number of the first situation")
    parser.add_argument("--count", type=int, default=2000, help="how many situations to run")
    parser.add_argument("--outages", action="store_true", help="use the situations of `balance.recovery`")
    options = parser.parse_args()
    gc.freeze()  # Collections would otherwise scan the imported modules again and again.
    harms: Counter[str] = Counter()
    gains = severe = 0
    for number in range(options.first, options.first + options.count):
        situation = generate_outage(number) if options.outages else generate(number)
        comparison = compare(situation)
        if comparison.harm:
            harms[comparison.harm] += 1
            severe += comparison.is_severe
            print(f"{number}: {comparison.harm}: {comparison}\n    {situation}", flush=True)
        else:
            gains += bool(Comparison(comparison.plain, comparison.ours).harm)
    print(f"{harms.total()} of {options.count} situations show harm, {severe} of them severe: {dict(harms)}")
    print(f"In {gains} others, round robin is worse by the same measure, without confirmation.")
    return int(harms.total() > HARMED_SHARE_MAX * options.count or severe > SEVERE_SHARE_MAX * options.count)


if __name__ == "__main__":
    sys.exit(main())
